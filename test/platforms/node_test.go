//go:build platforms

package platforms

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// This file holds the helpers of the tests that run in the guest.

const (
	program = "/kvtier"
	// timeout replaces the client's timeouts, which emulation would exceed.
	timeout = 2 * time.Minute
	// Neither size is a multiple of any kernel's page size above 4 KiB.
	pageBytes    = 68 << 10
	stagingBytes = 4_100_096
)

// requireGuest skips a test on the host.
func requireGuest(t *testing.T) {
	if os.Getenv("GUEST_TESTS") == "" {
		t.Skip("runs in the guest")
	}
}

// node is a daemon and an engine that is attached to it.
type node struct {
	*harness.Daemon
	client    *client.Client
	namespace paging.NamespaceID
}

// startNode starts a node that runs until the end of the test.
func startNode(t *testing.T, cfg harness.NodeConfig) *node {
	cfg.Program = program
	cfg.Args = append(cfg.Args, "--http-listen", "off")
	if cfg.Dir == "" {
		cfg.Dir = t.TempDir()
	}
	check(t, os.MkdirAll(cfg.Dir, 0o700))
	daemon, err := harness.StartDaemon(t.Context(), cfg)
	check(t, err)
	t.Cleanup(func() {
		check(t, daemon.Kill())
		if t.Failed() {
			t.Log(daemon.LogTail())
		}
	})

	c, err := client.Open(t.Context(), client.Config{
		Socket: daemon.Socket(), StagingBytes: stagingBytes, DevicePool: cfg.HBM > 0,
		DialTimeout: timeout, CallTimeout: timeout, StallTimeout: timeout,
	})
	check(t, err)
	t.Cleanup(func() { c.Close() })
	namespace, err := c.RegisterNamespace(t.Context(), workload.NewNamespace("platforms", 16, pageBytes))
	check(t, err)
	return &node{Daemon: daemon, client: c, namespace: namespace}
}

func (n *node) pageID(block int) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: n.namespace, Hash: workload.TraceBlock(uint64(block))}}
}

// store commits the block with the given number.
func (n *node) store(t *testing.T, block int, durable bool) {
	id := n.pageID(block)
	reservation, err := n.client.Reserve(
		t.Context(),
		client.ReserveRequest{
			Namespace: n.namespace,
			Hashes:    []paging.BlockHash{id.Hash},
			Timeout:   workload.ReserveTimeout,
		},
	)
	check(t, err)
	if reservation.Rows() != 1 {
		t.Fatalf("reserve block %d: %v", block, reservation.Outcomes)
	}

	workload.Content{}.Fill(reservation.Page(0, 0), id)
	outcomes, err := reservation.Commit(t.Context(), client.CommitOptions{Durable: durable})
	check(t, err)
	if outcomes[0] != client.OutcomeCommitted {
		t.Fatalf("commit block %d: %v", block, outcomes[0])
	}
}

// has reports whether the node serves a block. It fails the test if the bytes are wrong.
func (n *node) has(t *testing.T, block int, target client.Tier) bool {
	id := n.pageID(block)
	lease, err := n.client.Fetch(t.Context(), client.FetchRequest{
		Namespace: n.namespace, Hashes: []paging.BlockHash{id.Hash},
		TargetTier: target, Timeout: workload.FetchTimeout,
	})
	check(t, err)
	defer lease.ReleaseAsync()

	view, ok := lease.Page(0, 0)
	if !ok {
		return false
	}
	if at := (workload.Content{}).Check(view.Bytes(), id); at >= 0 {
		t.Errorf("wrong page: block %d differs at byte %d", block, at)
	}
	check(t, view.Close())
	return true
}

// roundTrip stores a few blocks and reads them back in place.
func (n *node) roundTrip(t *testing.T, target client.Tier) {
	for block := range 4 {
		n.store(t, block, false /* durable */)
		if !n.has(t, block, target) {
			t.Errorf("block %d is missing", block)
		}
	}
}

// memoryBytes returns a field of the daemon's smaps_rollup.
func (n *node) memoryBytes(t *testing.T, field string) int64 {
	_, value, _ := strings.Cut(readFile(t, fmt.Sprintf("/proc/%d/smaps_rollup", n.PID())), field+":")
	value, _, _ = strings.Cut(value, "kB")
	kib, err := strconv.ParseInt(strings.TrimSpace(value), 10, 64)
	check(t, err)
	return kib << 10
}

// finding is one result of "kvtier doctor".
type finding struct{ Check, Verdict, Found string }

// doctor returns the findings of "kvtier doctor" by check.
func doctor(t *testing.T, args ...string) map[string]finding {
	args = append([]string{"doctor", "--output", "json", "--dir", t.TempDir(), "--socket", "/tmp/doctor.sock"}, args...)
	out, runErr := exec.Command(program, args...).Output() // it also fails if a check does
	var report struct{ Checks []finding }
	if err := json.Unmarshal(out, &report); err != nil {
		t.Fatalf("doctor: %v, %v\n%s", runErr, err, out)
	}

	findings := map[string]finding{}
	for _, f := range report.Checks {
		findings[f.Check] = f
	}
	return findings
}

// want fails the test unless the finding has the given verdict and mentions text.
func (f finding) want(t *testing.T, verdict, text string) {
	t.Helper()
	if f.Verdict != verdict || !strings.Contains(f.Found, text) {
		t.Errorf("doctor: got %+v, want %s with %q", f, verdict, text)
	}
}

func readFile(t *testing.T, path string) string {
	text, err := os.ReadFile(path)
	check(t, err)
	return string(text)
}

// setKernelFile writes value to a file in /sys, and restore at the end of the test.
func setKernelFile(t *testing.T, path, value, restore string) {
	check(t, os.WriteFile(path, []byte(value), 0o600))
	t.Cleanup(func() { check(t, os.WriteFile(path, []byte(restore), 0o600)) })
}
