//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// abandonSession creates a conversation of 128k tokens as an engine does, but stores none of its pages.
func abandonSession(ctx context.Context, engine *client.Client, ns paging.NamespaceID, i int) error {
	hashes := make([]paging.BlockHash, 128<<10/16)
	random := rand.NewChaCha8([32]byte{byte(i), byte(i >> 8), byte(i >> 16)})
	for k := range hashes {
		_, _ = random.Read(hashes[k][:]) // never fails
	}

	s, err := engine.OpenSession(ctx, client.SessionOptions{
		Name:      fmt.Sprintf("chat-%06d", i),
		Namespace: ns,
		TTL:       new(time.Hour),
	})
	if err != nil {
		return err
	}
	defer s.Close()
	return errors.Join(s.Append(0, hashes), s.Wait(ctx))
}

// Plans and drains succeed with default flags on three nodes that are full of finished conversations. Run it with
// "make bench-abandoned".
func TestAbandonedSessions(t *testing.T) {
	count, err := strconv.Atoi(os.Getenv("KVTIER_ABANDONED"))
	if err != nil {
		t.Skip("set KVTIER_ABANDONED to the number of sessions")
	}

	ctx := t.Context()
	node := harness.NodeConfig{Program: daemonBinary(t), RAM: 128 << 20, Args: []string{"--http-listen", "off"}}
	fleet, err := harness.StartFleet(ctx, node, t.TempDir(), 3, false /* standalone */)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = fleet.Close(context.Background()) })
	if err := fleet.AwaitStable(ctx); err != nil {
		t.Fatal(err)
	}

	var engines []*client.Client
	var ns paging.NamespaceID
	for _, n := range fleet.Nodes {
		engine, err := workload.OpenClient(ctx,
			client.Config{Socket: n.Daemon.Socket(), Engine: "test", CallTimeout: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		defer engine.Close()

		if ns, err = engine.RegisterNamespace(ctx, workload.NewNamespace("model", 16, 16<<10)); err != nil {
			t.Fatal(err)
		}
		engines = append(engines, engine)
	}

	// measure runs a step that must succeed, and logs what it has cost the nodes.
	totals := func() (cpu time.Duration, hashes int64) {
		for _, n := range fleet.Nodes {
			used, cpuErr := harness.ProcessCPU(n.Daemon.PID())
			read, readErr := harness.SumCounters(ctx, n.Daemon.Socket(), "kvtier_sessions_store_read_hashes_total")
			if err := errors.Join(cpuErr, readErr); err != nil {
				t.Fatal(err)
			}
			cpu, hashes = cpu+used, hashes+read
		}
		return cpu, hashes
	}
	measure := func(name string, step func() ([]byte, error)) {
		cpuBefore, hashesBefore := totals()
		start := time.Now()
		output, err := step()
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		elapsed := time.Since(start)
		cpu, hashes := totals()
		t.Logf("%s: %.1f s, %.1f s of CPU, %d hashes read\n%s", name, elapsed.Seconds(),
			(cpu - cpuBefore).Seconds(), hashes-hashesBefore, output[max(0, len(output)-400):])
	}

	// Creating the sessions in the order of their names spares the stores most compactions.
	measure("create", func() ([]byte, error) {
		var created atomic.Int64
		return nil, harness.Parallel(12, count, func(int, int) error {
			i := int(created.Add(1))
			return abandonSession(ctx, engines[i%3], ns, i)
		})
	})

	// The sessions of the last minute still count as in use, and make up all that the first plan reads.
	for _, command := range []string{"rebalance plan", "rebalance plan --bytes 1", "drain n2", "rebalance plan"} {
		measure(command, func() ([]byte, error) {
			return fleet.Nodes[0].Daemon.RunCommand(ctx, strings.Fields(command)...)
		})
	}

	operator, err := admin.Open(client.Config{Socket: fleet.Nodes[0].Daemon.Socket(), CallTimeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	defer operator.Close()

	var owned [3]int
	for i := range owned {
		sessions, _, err := operator.Sessions(ctx, client.SessionFilter{Node: harness.NodeName(i)})
		if err != nil {
			t.Fatal(err)
		}
		owned[i] = len(sessions)
	}
	t.Logf("sessions per node after the drain: %v", owned)
	if owned[0]+owned[2] != count || min(owned[0], owned[2]) < count*2/5 {
		t.Errorf("want all %d sessions on n1 and n3, about half on each", count)
	}
}
