//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"testing"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/bench"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

func TestTransferWorkloads(t *testing.T) {
	skipIfShort(t)
	remoteTLS := func(ctx context.Context, cfg bench.TransferConfig) (*bench.TransferReport, error) {
		cfg.TLS, cfg.Connections = true, 3
		return bench.Remote(ctx, cfg)
	}

	for name, run := range map[string]func(context.Context, bench.TransferConfig) (*bench.TransferReport, error){
		"remote":     bench.Remote,
		"remote-tls": remoteTLS,
		"stream":     bench.Stream,
	} {
		t.Run(name, func(t *testing.T) {
			r, err := run(
				t.Context(),
				bench.TransferConfig{
					PageBytes: 64 << 10,
					Bytes:     16 << 20,
					Rounds:    2,
					Node:      harness.NodeConfig{Program: daemonBinary(t)},
					TempDir:   t.TempDir(),
				},
			)
			if err != nil {
				t.Fatal(err)
			}

			if err := r.Err(); err != nil {
				t.Error(err)
			}
			measured := r.BytesPerSecond > 0 && r.TCPVerifiedBytesPerSecond > 0 && r.RatioToTCP > 0 && r.CPURatio >= 0
			if r.Bytes != 32<<20 || !measured {
				t.Errorf("got %+v, want 32 MiB transferred and positive rates", r)
			}
			if l := r.LimitedTransfer; (l.LimitedRatioToIPerf3 > 0) == (l.LimitedNotMeasured != "") {
				t.Errorf("%+v: want either a result or a reason for skipping", l)
			}
		})
	}
}

func TestDiskWorkload(t *testing.T) {
	skipIfShort(t)
	r, err := bench.Disk(t.Context(), bench.TransferConfig{
		PageBytes: 32 << 10,
		Bytes:     16 << 20,
		Rounds:    2,
		Node:      harness.NodeConfig{Program: daemonBinary(t)},
		TempDir:   t.TempDir(),
	})
	if err != nil {
		t.Fatal(err)
	}
	if r.Err() != nil || r.BytesPerSecond <= 0 || r.RawBytesPerSecond <= 0 {
		t.Errorf("got %+v, want no wrong pages and positive rates", r)
	}
}

// A large remote fetch opens as many connections as --peer-connections allows.
func TestPeerConnectionsSetting(t *testing.T) {
	skipIfShort(t)
	const connections, pageBytes = 16, 8 << 20 // one request per page; requests rotate over connections
	ctx := t.Context()
	fleet, err := harness.StartFleet(ctx, harness.NodeConfig{
		Program: daemonBinary(t),
		RAM:     512 << 20,
		NVMe:    64 << 20,
		Args:    []string{"--http-listen", "off", "--peer-timeout", "20s", "--peer-connections", "16"},
	}, t.TempDir(), 2, false)
	if err != nil {
		t.Fatal(err)
	}
	defer fleet.Close(context.WithoutCancel(ctx))

	var clients [2]*client.Client
	var ns paging.NamespaceID
	for i, node := range fleet.Nodes {
		if err := harness.AwaitRAMAllocated(ctx, node.Daemon.Socket()); err != nil {
			t.Fatal(err)
		}
		if clients[i], err = workload.OpenClient(ctx, client.Config{Socket: node.Daemon.Socket()}); err != nil {
			t.Fatal(err)
		}
		defer clients[i].Close()

		if ns, err = clients[i].RegisterNamespace(ctx, workload.NewNamespace("wide", 16, pageBytes)); err != nil {
			t.Fatal(err)
		}
	}

	var hashes []paging.BlockHash
	for i := range uint64(connections) {
		hashes = append(hashes, workload.TraceBlock(i))
	}
	write := client.ReserveRequest{Namespace: ns, Hashes: hashes, Timeout: workload.ReserveTimeout}
	_, err = clients[0].WriteBlocks(ctx, write, client.CommitOptions{}, func(int, int, []byte) error { return nil })
	if err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the second node to fetch every page", func() bool {
		lease, err := clients[1].Fetch(ctx,
			client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: workload.FetchTimeout})
		return err == nil && lease.Release(ctx) == nil && lease.UsableBlocks == len(hashes)
	})

	testutil.Eventually(t, "all connections to the source to be open", func() bool {
		return countConnectionsTo(t, fleet.Nodes[0].Daemon.ReadyField("peers")) >= connections
	})
}

// countConnectionsTo counts the open TCP connections to an IPv4 address.
func countConnectionsTo(t *testing.T, address string) (count int) {
	t.Helper()
	fs, err := procfs.NewDefaultFS()
	if err != nil {
		t.Fatal(err)
	}
	sockets, err := fs.NetTCP() //nolint:staticcheck // deprecated as slow, which does not matter here
	if err != nil {
		t.Fatal(err)
	}

	for _, s := range sockets {
		if s.St == unix.BPF_TCP_ESTABLISHED && fmt.Sprintf("%v:%d", s.RemAddr, s.RemPort) == address {
			count++
		}
	}
	return count
}
