package baseline

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os/exec"
	"strconv"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
)

const iperfSeconds = "1" // second

// IPerfLoopback measures what iperf3 moves over loopback in a second, with the same
// congestion control; 0 where it is not installed.
func IPerfLoopback(ctx context.Context) (float64, error) {
	path, _ := exec.LookPath("iperf3") // an error is that there is none
	if path == "" {
		return 0, nil
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return 0, err
	}
	port := strconv.Itoa(l.Addr().(*net.TCPAddr).Port)
	l.Close()
	return runIPerf(ctx, "127.0.0.1", port, []string{path}, []string{path})
}

// IPerfOverLink is iperf from the first end of a link to the second.
func IPerfOverLink(ctx context.Context, l *harness.SlowLink) (float64, error) {
	at := func(i int) []string { return []string{"ip", "netns", "exec", l.Spaces[i], "iperf3"} }
	return runIPerf(ctx, l.Address(1), "5201", at(1), at(0)) // nobody else is there, so the port is free
}

func runIPerf(ctx context.Context, address, port string, receiver, sender []string) (float64, error) {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	receiver = append(receiver, "-s", "-1", "-B", address, "-p", port)
	sender = append(sender, "-c", address, "-p", port, "-t", iperfSeconds, "-l", "256K", "-C", congestion, "-J")
	server := exec.CommandContext(ctx, receiver[0], receiver[1:]...)
	if err := server.Start(); err != nil {
		return 0, fmt.Errorf("iperf3: %w", err)
	}
	defer server.Wait() //nolint:errcheck // ends with the client, or with ctx
	tick := time.NewTicker(50 * time.Millisecond)
	defer tick.Stop()
	for tries := 0; ; tries++ { // until it listens
		rate, err := parseIPerfRate(exec.CommandContext(ctx, sender[0], sender[1:]...).Output())
		if err == nil {
			return rate, nil
		}
		if tries == 20 || ctx.Err() != nil {
			cancel()
			return 0, fmt.Errorf("iperf3: %w", err)
		}
		<-tick.C
	}
}

// parseIPerfRate is the rate that iperf3 reports. One that cannot connect says so in its
// report, and not always by its exit code.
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
		err = fmt.Errorf("it reports no rate: %q", r.Error)
	}
	return r.End.Received.BitsPerSecond / 8, err
}
