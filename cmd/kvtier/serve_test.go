package main

import (
	"bytes"
	"context"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
)

// runAsCommandEnv is the environment variable that makes the test binary act as kvtier.
const runAsCommandEnv = "KVTIER_TEST_COMMAND"

func TestMain(m *testing.M) {
	if os.Getenv(runAsCommandEnv) != "" {
		os.Exit(run(os.Args[1:], os.Stdout, os.Stderr))
	}

	// memberlist does not cancel its probe of a stopped node at shutdown. The probe times out within seconds.
	goleak.VerifyTestMain(m, goleak.IgnoreAnyFunction("github.com/hashicorp/memberlist.(*Memberlist).probeNode"))
}

// lockedBuffer collects a running command's output. firstWrite is closed on the first write.
type lockedBuffer struct {
	mu         sync.Mutex
	b          bytes.Buffer
	once       sync.Once
	firstWrite chan struct{}
}

func (l *lockedBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.once.Do(func() { close(l.firstWrite) })
	return l.b.Write(p)
}

func (l *lockedBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.b.String()
}

// startServe runs "serve" until the test ends and returns its socket.
func startServe(t *testing.T, args ...string) string {
	t.Helper()
	socket, _ := startServeWithLog(t, args...)
	return socket
}

// startServeWithLog is like startServe, but also returns the log.
func startServeWithLog(t *testing.T, args ...string) (socket string, log *lockedBuffer) {
	t.Helper()
	socket, _, log = startServeWithOutput(t, args...)
	return socket, log
}

// startServeWithOutput is like startServeWithLog, but also returns the ready line.
func startServeWithOutput(t *testing.T, args ...string) (socket, ready string, log *lockedBuffer) {
	t.Helper()
	dir := t.TempDir()
	socket = filepath.Join(dir, "k.sock")
	out := &lockedBuffer{firstWrite: make(chan struct{})}
	log = &lockedBuffer{firstWrite: make(chan struct{})}
	root := newRoot(out, log)
	baseArgs := []string{
		"serve",
		"--dir", filepath.Join(dir, "data"),
		"--socket", socket,
		"--ram", "16MiB",
		"--nvme", "32MiB",
		"--http-listen", "off",
	}
	root.SetArgs(append(baseArgs, args...))
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- root.ExecuteContext(ctx) }()
	t.Cleanup(func() {
		stop()
		if err := <-done; err != nil {
			t.Errorf("serve ended with %v\n%s", err, log)
		}
	})

	// The first output is the ready line.
	select {
	case <-out.firstWrite:
	case err := <-done:
		done <- nil // for the cleanup function
		t.Fatalf("serve did not start: %v\n%s", err, log)
	}

	if strings.Contains(out.String(), "disks=loading") {
		testutil.Eventually(t, "the disk is loaded",
			func() bool { return strings.Contains(log.String(), "disk is ready") })
	}
	return socket, out.String(), log
}

func TestServeAndInspect(t *testing.T) {
	socket := startServe(t)
	hash := storeBlock(t, socket)
	for _, c := range []struct{ args, want string }{
		{"status", "ready"},
		{"status -o json", `"clients"`},
		{"status", "0 dropped"},
		{"tiers", "data/nvme  ready"},
		{"tiers -o json", `"budgetBytes": "33554432"`},
		{"blocks list", hash[:16]},
		{"blocks list --tier ram --limit 1 -o json", `"TIER_RAM"`},
		{"blocks inspect --verify " + hash[:8], "kvtier-test"},
		{"blocks inspect " + hash, "policy"},
		{"blocks inspect --verify -o json " + hash, `"verdict": "ok"`},
	} {
		code, stdout, stderr := kvtier(t, append(strings.Fields(c.args), "--socket", socket)...)
		if code != exitOK || !strings.Contains(stdout, c.want) {
			t.Errorf("kvtier %s: exit %d, want %q in\n%s%s", c.args, code, c.want, stdout, stderr)
		}
		if strings.Contains(c.args, "json") && !json.Valid([]byte(stdout)) {
			t.Errorf("kvtier %s: not JSON:\n%s", c.args, stdout)
		}
	}

	if code, _, stderr := kvtier(t, "blocks", "inspect", "0123456789", "--socket", socket); code != exitFailed ||
		!strings.Contains(stderr, "not found") {
		t.Errorf("inspecting an absent block: exit %d, want a not-found failure: %s", code, stderr)
	}
}

// openClient returns a client with timeouts long enough for a busy machine.
func openClient(t *testing.T, socket string) *client.Client {
	t.Helper()
	c, err := client.Open(t.Context(), client.Config{
		Socket:       socket,
		Engine:       "test",
		StallTimeout: time.Minute,
		CallTimeout:  time.Minute,
		DialTimeout:  time.Minute,
	})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

// storeBlock stores one block and returns its hash.
func storeBlock(t *testing.T, socket string) string {
	t.Helper()
	_, hash := writeBlock(t, socket)
	return hash.String()
}

// writeBlock is like storeBlock, but also returns the namespace.
func writeBlock(t *testing.T, socket string) (paging.NamespaceID, paging.BlockHash) {
	t.Helper()
	c := openClient(t, socket)
	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: paging.Layout{
		Model:         "kvtier-test",
		KVDType:       "bfloat16",
		Attention:     "gqa",
		Layers:        1,
		EngineLayout:  "test",
		TP:            1,
		PP:            1,
		CP:            1,
		HashAlgorithm: "test",
		BlockTokens:   16,
		Parts:         []paging.Part{{Name: "kv", PageBytes: 5000, BlocksPerPage: 1}},
	}})
	if err != nil {
		t.Fatal(err)
	}

	hash := paging.BlockHash{0xab, 0xcd, 0xef, 0x01}
	out, err := c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: []paging.BlockHash{hash}},
		client.CommitOptions{}, func(_, _ int, dst []byte) error { clear(dst); return nil })
	if err != nil || out[0] != client.OutcomeCommitted {
		t.Fatalf("WriteBlocks = %v, %v; want the block committed", out, err)
	}
	return ns, hash
}

// The ready line reports the process ID and the port that was actually bound.
func TestReadyLine(t *testing.T) {
	var out lockedBuffer
	out.firstWrite = make(chan struct{})
	root := newRoot(&out, &bytes.Buffer{})
	dir := t.TempDir()
	root.SetArgs([]string{
		"serve",
		"-o", "json",
		"--nvme", "0",
		"--socket", filepath.Join(dir, "k.sock"),
		"--ram", "4MiB",
		"--listen", "127.0.0.1:0",
		"--http-listen", "off",
	})
	ctx, stop := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- root.ExecuteContext(ctx) }()
	<-out.firstWrite
	stop()
	if err := <-done; err != nil {
		t.Fatal(err)
	}

	var ready struct {
		State, Socket, Listen, Peers string
		PID                          int
	}

	err := json.Unmarshal([]byte(out.String()), &ready)
	addressesOK := !strings.HasSuffix(ready.Listen, ":0") && ready.Peers == "off"
	if err != nil || ready.State != "ready" || ready.PID != os.Getpid() || !addressesOK {
		t.Errorf("ready line %s (error %v): want state ready, this PID, a bound port and no peers", out.String(), err)
	}
}

func TestPrintConfigShowsOrigins(t *testing.T) {
	t.Setenv("KVTIER_FLUSH_AFTER", "7s")
	file := writeConfig(t, "nvme: 3GiB\ntenants:\n- name: a\n  uids: [1]\n  tokens:\n  - secret: 0123456789abcdef\n")
	code, stdout, stderr := kvtier(t, "serve", "--print-config", "--config", file, "--ram", "2GiB", "-o", "json")
	if code != exitOK {
		t.Fatal(stderr)
	}

	var got struct{ Settings []config.Field }
	if err := json.Unmarshal([]byte(stdout), &got); err != nil {
		t.Fatal(err)
	}

	want := map[string][2]string{
		"ram":         {"2GiB", "flag"},
		"nvme":        {"3GiB", "file"},
		"flush-after": {"7s", "env"},
		"log-level":   {"info", "default"},
		"staging":     {"64MiB", "default"},
	}

	for _, s := range got.Settings {
		if w, ok := want[s.Name]; ok && w != [2]string{s.Value, s.Origin} {
			t.Errorf("got setting %+v, want value and origin %v", s, w)
		}
		delete(want, s.Name)
	}

	if len(want) > 0 {
		t.Errorf("not printed: %v", want)
	}
	if strings.Contains(stdout, "0123456789abcdef") {
		t.Error("a secret was printed")
	}
}

func TestServeHelpListsCommonFlagsFirst(t *testing.T) {
	_, help, _ := kvtier(t, "serve", "--help")
	for _, s := range new(config.Config).Settings() {
		if n := strings.Count(help, "\n      --"+s.FlagName()+" "); n != 1 {
			t.Errorf("--%s is listed %d times", s.FlagName(), n)
		}
	}

	rest := help
	for _, want := range []string{"Common flags:", "--ram", "--config", "--output", "Cluster flags:", "--join"} {
		var found bool
		if _, rest, found = strings.Cut(rest, want); !found {
			t.Fatalf("%q is missing or out of order:\n%s", want, help)
		}
	}
}

func TestServeFailsPreflight(t *testing.T) {
	dir := t.TempDir()
	code, _, stderr := kvtier(t, "serve", "--dir", dir, "--socket", filepath.Join(dir, "k.sock"), "--ram", "900TiB")
	if code != exitUsage || !strings.Contains(stderr, "memory:") || !strings.Contains(stderr, "lower ram to") {
		t.Errorf("exit %d, want a usage error that suggests lowering ram: %s", code, stderr)
	}
	if entries, err := os.ReadDir(dir); err != nil || len(entries) > 0 {
		t.Errorf("files were created: %v, %v", entries, err)
	}
}

func TestStopDuringStartupIsClean(t *testing.T) {
	var out, log bytes.Buffer
	dir, root := t.TempDir(), newRoot(&out, &log)
	root.SetArgs([]string{
		"serve", "--dir", dir, "--socket", filepath.Join(dir, "k.sock"),
		"--ram", "16MiB", "--nvme", "32MiB", "--http-listen", "off",
	})
	ctx, stop := context.WithCancel(t.Context())
	stop()
	if err := root.ExecuteContext(ctx); err != nil || out.Len() > 0 {
		t.Errorf("serve printed %q and ended with %v\n%s", &out, err, &log)
	}
}

func TestTwoNodesOnOneDirectory(t *testing.T) {
	socket := startServe(t)
	dir := filepath.Join(filepath.Dir(socket), "data")
	code, _, stderr := kvtier(t, "serve", "--dir", dir, "--socket", socket+"2", "--fd-socket", socket+"3",
		"--ram", "16MiB", "--nvme", "32MiB", "--http-listen", "off")
	if code != exitFailed || !strings.Contains(stderr, dir+" is locked") || !strings.Contains(stderr, "(pid ") {
		t.Errorf("exit %d, want a failure that names the lock holder: %s", code, stderr)
	}
}

// writeConfig writes text to a temporary config file and returns its path.
func writeConfig(t *testing.T, text string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "kvtier.yaml")
	if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return file
}
