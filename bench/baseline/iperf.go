package baseline

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"strconv"
	"time"

	"github.com/kvtier/kvtier/internal/loopback"
	"github.com/kvtier/kvtier/tools/harness"
)

// iperfSeconds is the duration of one iperf3 run.
const iperfSeconds = "1"

// IPerfLoopback returns iperf3's loopback throughput in bytes per second, or 0 if it is not
// installed.
func IPerfLoopback(ctx context.Context) (float64, error) {
	path, _ := exec.LookPath("iperf3")
	if path == "" {
		return 0, nil
	}
	reserved, err := loopback.Reserve()
	if err != nil {
		return 0, err
	}
	defer reserved.Close()

	port := strconv.Itoa(int(reserved.Address.Port()))
	return runIPerf(ctx, "127.0.0.1", port, []string{path}, []string{path})
}

// IPerfOverLink returns iperf3's throughput across l in bytes per second.
func IPerfOverLink(ctx context.Context, l *harness.SlowLink) (float64, error) {
	iperfOn := func(i int) []string { return []string{"ip", "netns", "exec", l.Namespaces[i], "iperf3"} }
	return runIPerf(ctx, l.Address(1), "5201", iperfOn(1), iperfOn(0)) // the port is free in a private namespace
}

// runIPerf starts an iperf3 server and client and returns their throughput in bytes per second.
// receiver and sender are the command lines that start iperf3 on each side.
func runIPerf(ctx context.Context, address, port string, receiver, sender []string) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()

	// The server exits after one test (-1), and the client prints its result as JSON (-J).
	receiver = append(receiver, "-s", "-1", "-B", address, "-p", port)
	sender = append(sender, "-c", address, "-p", port, "-t", iperfSeconds, "-l", "256K", "-C", congestionControl, "-J")
	server := exec.CommandContext(ctx, receiver[0], receiver[1:]...)
	if err := server.Start(); err != nil {
		return 0, fmt.Errorf("iperf3: %w", err)
	}
	defer server.Wait() //nolint:errcheck // ends with the client, or with ctx

	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()

	for tries := 0; ; tries++ { // retry until the server is listening
		rate, err := parseIPerfRate(exec.CommandContext(ctx, sender[0], sender[1:]...).Output())
		if err == nil {
			return rate, nil
		}
		if tries == 20 || ctx.Err() != nil {
			// Kill the server, or the deferred Wait would block until the timeout.
			cancel()
			return 0, fmt.Errorf("iperf3: %w", err)
		}
		<-tick.C
	}
}

// parseIPerfRate extracts bytes per second from iperf3's JSON output. iperf3 may report a
// connection error there and still exit with status 0.
func parseIPerfRate(output []byte, err error) (float64, error) {
	var r struct {
		Error string `json:"error"`
		End   struct {
			Received struct {
				BitsPerSecond float64 `json:"bits_per_second"`
			} `json:"sum_received"`
		} `json:"end"`
	}

	if err == nil {
		err = json.Unmarshal(output, &r)
	}
	if err == nil && (r.Error != "" || r.End.Received.BitsPerSecond <= 0) {
		err = fmt.Errorf("no throughput reported: %q", r.Error)
	}
	return r.End.Received.BitsPerSecond / 8, err
}
