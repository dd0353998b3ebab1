//go:build e2e

package main

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
)

// child is kvtier running in a subprocess.
type child struct {
	t           *testing.T
	cmd         *exec.Cmd
	out, errors *lockedBuffer
	ended       chan error
}

func startChild(t *testing.T, args ...string) *child {
	t.Helper()
	newBuffer := func() *lockedBuffer { return &lockedBuffer{first: make(chan struct{})} }
	c := &child{
		t:      t,
		cmd:    exec.CommandContext(t.Context(), os.Args[0], args...),
		out:    newBuffer(),
		errors: newBuffer(),
		ended:  make(chan error, 1),
	}

	c.cmd.Env = append(os.Environ(), asCommand+"=1")
	c.cmd.Stdout = c.out
	c.cmd.Stderr = c.errors
	if err := c.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { c.ended <- c.cmd.Wait() }()
	return c
}

// interrupt sends SIGINT and returns the exit code and error output.
func (c *child) interrupt() (code int, stderr string) {
	c.t.Helper()
	if err := c.cmd.Process.Signal(os.Interrupt); err != nil {
		c.t.Fatal(err)
	}

	select {
	case <-c.ended:
	case <-time.After(time.Minute):
		_ = c.cmd.Process.Kill()
		<-c.ended
		c.t.Fatalf("still running after SIGINT\n%s%s", c.out, c.errors)
	}
	return c.cmd.ProcessState.ExitCode(), c.errors.String()
}

// pair is a two-node cluster whose first node holds the session chat-42 and some sessionless
// blocks.
type pair struct {
	t     *testing.T
	first string // socket
	admin *admin.Client
}

func startPair(t *testing.T) *pair {
	t.Helper()
	peers := []string{"--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0"}
	first := startServe(t, append(peers, "--bootstrap", "--name", "n1")...)
	adminClient, err := admin.Open(client.Config{Socket: first, CallTimeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { _ = adminClient.Close() })
	nodes, err := adminClient.Nodes(t.Context())
	if err != nil || len(nodes) != 1 {
		t.Fatal(nodes, err)
	}

	startServe(t, append(peers, "--join", nodes[0].PeerAddress, "--name", "n2")...)
	testutil.Eventually(t, "both nodes are up", func() bool {
		nodes, err = adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up" &&
			nodes[0].Reachable &&
			nodes[1].Reachable
	})

	c := openClient(t, first)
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

	hashes := make([]paging.BlockHash, 400)
	for i := range hashes {
		hashes[i] = paging.BlockHash{byte(i), byte(1 + i>>8)}
	}

	_, err = c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes},
		client.CommitOptions{}, func(_, _ int, dst []byte) error { clear(dst); return nil })
	if err != nil {
		t.Fatal(err)
	}

	s, err := c.OpenSession(t.Context(), client.SessionOptions{Name: "chat-42", Namespace: ns})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	if err := s.Append(0, hashes[:200]); err != nil {
		t.Fatal(err)
	}
	if err := s.Wait(t.Context()); err != nil {
		t.Fatal(err)
	}
	return &pair{t, first, adminClient}
}

func (p *pair) session() *client.SessionDetail {
	p.t.Helper()
	x, err := p.admin.Session(p.t.Context(), "", "chat-42")
	if err != nil {
		p.t.Fatal(err)
	}
	return x
}

func (p *pair) state() string { return p.session().State }

// nodeState returns the state of the named node.
func (p *pair) nodeState(name string) string {
	nodes, _ := p.admin.Nodes(p.t.Context())
	for _, n := range nodes {
		if n.Name == name {
			return n.State
		}
	}
	return ""
}

// reportsBackground reports whether stderr says that an operation outlives its command. The wording
// depends on whether the node's confirmation arrived before the signal.
func reportsBackground(stderr, operation string) bool {
	message := regexp.MustCompile("interrupted: " + operation + " (continues|may have started) in the background")
	return message.MatchString(stderr) && !strings.Contains(stderr, "context")
}

// After Ctrl-C, a migration or drain continues, and the printed monitor and cancel commands work.
func TestInterruptedCommandsContinue(t *testing.T) {
	p := startPair(t)

	// runSuggested runs the command that follows the given label in stderr.
	runSuggested := func(stderr, label string) (code int, out string) {
		t.Helper()
		_, command, found := strings.Cut(stderr, label)
		command, _, _ = strings.Cut(command, "\n")
		args, isKvtier := strings.CutPrefix(strings.TrimSpace(command), "kvtier ")
		if !found || !isKvtier {
			t.Fatalf("no %q in\n%s", label, stderr)
		}
		code, stdout, stderr := kvtier(t, append(strings.Fields(args), "--socket", p.first)...)
		return code, stdout + stderr
	}

	move := startChild(t, "migrate", "chat-42", "--to", "n2", "--max-bandwidth", "4KiB", "--socket", p.first)
	testutil.Eventually(t, "the session moves", func() bool { return p.state() == "migrating" })
	code, stderr := move.interrupt()
	if code != exitFailed || !reportsBackground(stderr, "the migration of session chat-42") {
		t.Errorf("exit %d\n%s", code, stderr)
	}

	if code, out := runSuggested(stderr, "to monitor:"); code != exitOK || !strings.Contains(out, "migrating to n2") {
		t.Errorf("the operation stopped: exit %d\n%s", code, out)
	}
	if code, out := runSuggested(stderr, "to cancel:"); code != exitOK {
		t.Errorf("exit %d\n%s", code, out)
	}

	testutil.Eventually(t, "the migration ends", func() bool { return p.state() == "active" })

	drain := startChild(t, "drain", "n1", "--max-bandwidth", "4KiB", "--socket", p.first)
	testutil.Eventually(t, "the drain starts migrating", func() bool { return p.state() == "migrating" })
	code, stderr = drain.interrupt()
	if code != exitFailed || !reportsBackground(stderr, "the drain of n1") {
		t.Errorf("exit %d\n%s", code, stderr)
	}
	if code, out := runSuggested(stderr,
		"to monitor:"); code != exitOK || !strings.Contains(out, "drain of n1, started by") ||
		!strings.Contains(out, "running: ") {
		t.Errorf("the operation stopped: exit %d\n%s", code, out)
	}

	drainStderr := stderr
	again := startChild(t, "drain", "n1", "--socket", p.first)
	testutil.Eventually(t, "the drain's plan is printed again",
		func() bool { return strings.Contains(again.out.String(), "plan:") })
	if code, stderr := again.interrupt(); code != exitFailed || !reportsBackground(stderr, "the drain of n1") {
		t.Errorf("exit %d\n%s", code, stderr)
	}

	if code, out := runSuggested(stderr, "to cancel:"); code != exitOK {
		t.Errorf("exit %d\n%s", code, out)
	}

	testutil.Eventually(t, "the node is back in service",
		func() bool { return p.nodeState("n1") == "up" && p.state() == "active" })

	// Checking the status must not start another drain.
	if code, out := runSuggested(drainStderr, "to monitor:"); code != exitOK || !strings.Contains(out, "cancelled: ") ||
		p.nodeState("n1") != "up" {
		t.Errorf("exit %d, node %s\n%s", code, p.nodeState("n1"), out)
	}
}

// An operation runs to completion even if the command that started it is killed.
func TestKilledCommandsContinue(t *testing.T) {
	p := startPair(t)
	kill := func(c *child) {
		t.Helper()
		if err := c.cmd.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		<-c.ended
	}

	move := startChild(t, "migrate", "chat-42", "--to", "n2", "--max-bandwidth", "4KiB", "--socket", p.first)
	sent := func() uint64 {
		if x := p.session(); x.Move != nil {
			return x.Move.SentBytes
		}
		return 0
	}

	testutil.Eventually(t, "the session moves", func() bool { return sent() > 0 })
	kill(move)
	before := sent()
	testutil.Eventually(t, "the migration continues", func() bool { return sent() > before })
	if code, out, stderr := kvtier(t, "migrate", "chat-42", "--cancel", "--socket", p.first); code != exitOK {
		t.Errorf("exit %d\n%s%s", code, out, stderr)
	}

	testutil.Eventually(t, "the migration ends", func() bool { return p.state() == "active" })

	drain := startChild(t, "drain", "n1", "--max-bandwidth", "4KiB", "--socket", p.first)
	testutil.Eventually(t, "the drain starts migrating", func() bool { return p.state() == "migrating" })
	kill(drain)
	code, out, stderr := kvtier(t, "drain", "n1", "--max-bandwidth", "1GiB", "--socket", p.first)
	if code != exitOK ||
		!strings.Contains(out, "drain of n1: done") {
		t.Errorf("exit %d\n%s%s", code, out, stderr)
	}

	if n := p.nodeState("n1"); n != "left" {
		t.Errorf("the node is %s after the drain, want left", n)
	}
}
