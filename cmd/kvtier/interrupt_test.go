package main

import (
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// child is the program in a process of its own.
type child struct {
	t           *testing.T
	cmd         *exec.Cmd
	out, errors *lockedBuffer
	ended       chan error
}

func startChild(t *testing.T, args ...string) *child {
	t.Helper()
	printed := func() *lockedBuffer { return &lockedBuffer{first: make(chan struct{})} }
	c := &child{t: t, cmd: exec.CommandContext(t.Context(), os.Args[0], args...), out: printed(), errors: printed(), ended: make(chan error, 1)}
	c.cmd.Env = append(os.Environ(), asCommand+"=1")
	c.cmd.Stdout, c.cmd.Stderr = c.out, c.errors
	if err := c.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { c.ended <- c.cmd.Wait() }()
	return c
}

// interrupt is ctrl-C, and what the program says by that.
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
		c.t.Fatalf("it goes on after ctrl-C\n%s%s", c.out, c.errors)
	}
	return c.cmd.ProcessState.ExitCode(), c.errors.String()
}

// within waits for something that a node does.
func within(t *testing.T, what string, ok func() bool) {
	t.Helper()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for limit := time.After(time.Minute); !ok(); {
		select {
		case <-limit:
			t.Fatalf("not within a minute: %s", what)
		case <-tick.C:
		}
	}
}

// pair is two nodes, of which the first has a session, chat-42, and as many blocks of none.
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
	within(t, "both nodes are up", func() bool {
		nodes, err = adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up" && nodes[0].Reachable && nodes[1].Reachable
	})
	c := openClient(t, first)
	ns, err := c.RegisterNamespace(t.Context(), paging.Namespace{Layout: paging.Layout{
		Model: "kvtier-test", KVDType: "bfloat16", Attention: "gqa", Layers: 1, EngineLayout: "test", TP: 1, PP: 1, CP: 1,
		HashAlgorithm: "test", BlockTokens: 16, Parts: []paging.Part{{Name: "kv", PageBytes: 5000, BlocksPerPage: 1}},
	}})
	if err != nil {
		t.Fatal(err)
	}
	names := make([]paging.BlockHash, 400)
	for i := range names {
		names[i] = paging.BlockHash{byte(i), byte(1 + i>>8)}
	}
	if _, err := c.WriteBlocks(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: names}, client.CommitOptions{}, func(_, _ int, dst []byte) error { clear(dst); return nil }); err != nil {
		t.Fatal(err)
	}
	s, err := c.OpenSession(t.Context(), client.SessionOptions{Name: "chat-42", Namespace: ns})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if err := s.Append(0, names[:200]); err != nil {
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

// nodeState is how a node is, by its name.
func (p *pair) nodeState(name string) string {
	nodes, _ := p.admin.Nodes(p.t.Context())
	for _, n := range nodes {
		if n.Name == name {
			return n.State
		}
	}
	return ""
}

// Whoever presses ctrl-C while a session moves, or a node is drained, is told that it goes
// on, and how to watch and how to end it; it does go on, and what is told ends it.
func TestInterruptedCommandsGoOn(t *testing.T) {
	p := startPair(t)
	// told runs what a line of the message says, at the node.
	told := func(stderr, line string) (code int, out string) {
		t.Helper()
		_, command, found := strings.Cut(stderr, line)
		command, _, _ = strings.Cut(command, "\n")
		args, isOurs := strings.CutPrefix(strings.TrimSpace(command), "kvtier ")
		if !found || !isOurs {
			t.Fatalf("no %q in\n%s", line, stderr)
		}
		code, stdout, stderr := kvtier(t, append(strings.Fields(args), "--socket", p.first)...)
		return code, stdout + stderr
	}

	move := startChild(t, "migrate", "chat-42", "--to", "n2", "--max-bandwidth", "4KiB", "--socket", p.first)
	within(t, "the session moves", func() bool { return p.state() == "migrating" })
	code, stderr := move.interrupt()
	if code != exitFailed || !strings.Contains(stderr, "interrupted: the move of session chat-42 to n2 goes on in the background") || strings.Contains(stderr, "context") {
		t.Errorf("exit %d\n%s", code, stderr)
	}
	if code, out := told(stderr, "watch it:"); code != exitOK || !strings.Contains(out, "migrating to n2") {
		t.Errorf("it does not go on: exit %d\n%s", code, out)
	}
	if code, out := told(stderr, "end it:"); code != exitOK {
		t.Errorf("exit %d\n%s", code, out)
	}
	within(t, "the move has ended", func() bool { return p.state() == "active" })

	drain := startChild(t, "drain", "n1", "--max-bandwidth", "4KiB", "--socket", p.first)
	within(t, "the node is drained", func() bool { return p.state() == "migrating" })
	code, stderr = drain.interrupt()
	if code != exitFailed || !strings.Contains(stderr, "interrupted: the drain of n1 goes on in the background") || strings.Contains(stderr, "context") {
		t.Errorf("exit %d\n%s", code, stderr)
	}
	if code, out := told(stderr, "watch it:"); code != exitOK || !strings.Contains(out, "drain of n1, started by") || !strings.Contains(out, "running: ") {
		t.Errorf("it does not go on: exit %d\n%s", code, out)
	}
	watch := stderr
	again := startChild(t, "drain", "n1", "--socket", p.first)
	within(t, "the drain is told of again", func() bool { return strings.Contains(again.out.String(), "plan:") })
	if code, stderr := again.interrupt(); code != exitFailed || !strings.Contains(stderr, "goes on in the background") {
		t.Errorf("exit %d\n%s", code, stderr)
	}
	if code, out := told(stderr, "end it:"); code != exitOK {
		t.Errorf("exit %d\n%s", code, out)
	}
	within(t, "the node takes part again", func() bool { return p.nodeState("n1") == "up" && p.state() == "active" })
	// Who looks later begins no other drain by that.
	if code, out := told(watch, "watch it:"); code != exitOK || !strings.Contains(out, "cancelled: ") || p.nodeState("n1") != "up" {
		t.Errorf("exit %d, node %s\n%s", code, p.nodeState("n1"), out)
	}
}

// What a command began goes on to its end when its process is killed.
func TestKilledCommandsGoOn(t *testing.T) {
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
	within(t, "the session moves", func() bool { return sent() > 0 })
	kill(move)
	before := sent()
	within(t, "it goes on", func() bool { return sent() > before })
	if code, out, stderr := kvtier(t, "migrate", "chat-42", "--cancel", "--socket", p.first); code != exitOK {
		t.Errorf("exit %d\n%s%s", code, out, stderr)
	}
	within(t, "the move has ended", func() bool { return p.state() == "active" })

	drain := startChild(t, "drain", "n1", "--max-bandwidth", "4KiB", "--socket", p.first)
	within(t, "the node is drained", func() bool { return p.state() == "migrating" })
	kill(drain)
	if code, out, stderr := kvtier(t, "drain", "n1", "--max-bandwidth", "1GiB", "--socket", p.first); code != exitOK || !strings.Contains(out, "drain of n1: done") {
		t.Errorf("exit %d\n%s%s", code, out, stderr)
	}
	if n := p.nodeState("n1"); n != "left" {
		t.Errorf("the node is %s", n)
	}
}
