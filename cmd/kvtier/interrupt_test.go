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
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// childProcess is kvtier running in a subprocess.
type childProcess struct {
	t              *testing.T
	cmd            *exec.Cmd
	stdout, stderr *lockedBuffer
	exited         chan error // receives the result of cmd.Wait
}

// startChild runs this test binary as the kvtier command with args.
func startChild(t *testing.T, args ...string) *childProcess {
	t.Helper()
	newBuffer := func() *lockedBuffer { return &lockedBuffer{firstWrite: make(chan struct{})} }
	c := &childProcess{
		t:      t,
		cmd:    exec.CommandContext(t.Context(), os.Args[0], args...),
		stdout: newBuffer(),
		stderr: newBuffer(),
		exited: make(chan error, 1),
	}

	c.cmd.Env = append(os.Environ(), runAsCommandEnv+"=1")
	c.cmd.Stdout = c.stdout
	c.cmd.Stderr = c.stderr
	if err := c.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	go func() { c.exited <- c.cmd.Wait() }()
	return c
}

// interrupt sends SIGINT and returns the exit code and error output.
func (c *childProcess) interrupt() (code int, stderr string) {
	c.t.Helper()
	if err := c.cmd.Process.Signal(os.Interrupt); err != nil {
		c.t.Fatal(err)
	}

	select {
	case <-c.exited:
	case <-time.After(time.Minute):
		_ = c.cmd.Process.Kill()
		<-c.exited
		c.t.Fatalf("still running after SIGINT\n%s%s", c.stdout, c.stderr)
	}
	return c.cmd.ProcessState.ExitCode(), c.stderr.String()
}

// twoNodeCluster is a two-node cluster whose first node holds the session chat-42 and some sessionless
// blocks.
type twoNodeCluster struct {
	t      *testing.T
	socket string // the first node's socket
	admin  *admin.Client
}

// startTwoNodeCluster starts nodes n1 and n2, and stores 400 blocks on n1, of which 200 belong to
// chat-42.
func startTwoNodeCluster(t *testing.T) *twoNodeCluster {
	t.Helper()
	peers := []string{"--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0"}
	firstSocket := startServe(t, append(peers, "--bootstrap", "--name", "n1")...)
	adminClient, err := admin.Open(client.Config{Socket: firstSocket, CallTimeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() { _ = adminClient.Close() })
	nodes, err := adminClient.Nodes(t.Context())
	if err != nil || len(nodes) != 1 {
		t.Fatalf("Nodes = %v, %v; want one node", nodes, err)
	}

	startServe(t, append(peers, "--join", nodes[0].PeerAddress, "--name", "n2")...)
	testutil.Eventually(t, "both nodes are up", func() bool {
		nodes, err = adminClient.Nodes(t.Context())
		isUp := func(i int) bool { return nodes[i].State == "up" && nodes[i].Reachable }
		return err == nil && len(nodes) == 2 && isUp(0) && isUp(1)
	})

	// Store the blocks, and append the first half to the session.
	c := openClient(t, firstSocket)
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
	return &twoNodeCluster{t, firstSocket, adminClient}
}

// session returns the details of chat-42.
func (cluster *twoNodeCluster) session() *kvtierv1.GetSessionResponse {
	cluster.t.Helper()
	detail, err := cluster.admin.Session(cluster.t.Context(), "", "chat-42")
	if err != nil {
		cluster.t.Fatal(err)
	}
	return detail
}

// sessionState returns the state of chat-42.
func (cluster *twoNodeCluster) sessionState() string {
	return strings.ToLower(strings.TrimPrefix(cluster.session().Session.State.String(), "SESSION_STATE_"))
}

// nodeState returns the state of the named node.
func (cluster *twoNodeCluster) nodeState(name string) string {
	nodes, _ := cluster.admin.Nodes(cluster.t.Context())
	for _, n := range nodes {
		if n.Name == name {
			return n.State
		}
	}
	return ""
}

// saysOperationContinues reports whether stderr says that an operation outlives its command, without
// showing a raw context error. The wording depends on whether the node's confirmation arrived before
// the signal.
func saysOperationContinues(stderr, operation string) bool {
	message := regexp.MustCompile("interrupted: " + operation + " (continues|may have started) in the background")
	return message.MatchString(stderr) && !strings.Contains(stderr, "context")
}

// After Ctrl-C, a migration or drain continues, and the printed monitor and cancel commands work.
func TestInterruptedCommandsContinue(t *testing.T) {
	cluster := startTwoNodeCluster(t)

	// runSuggested runs the command that follows the given label in stderr.
	runSuggested := func(stderr, label string) (code int, out string) {
		t.Helper()
		_, command, found := strings.Cut(stderr, label)
		command, _, _ = strings.Cut(command, "\n")
		args, isKvtier := strings.CutPrefix(strings.TrimSpace(command), "kvtier ")
		if !found || !isKvtier {
			t.Fatalf("no %q in\n%s", label, stderr)
		}
		code, stdout, stderr := kvtier(t, append(strings.Fields(args), "--socket", cluster.socket)...)
		return code, stdout + stderr
	}

	// Interrupt a throttled migration, then monitor and cancel it as the message suggests.
	migrate := startChild(t, "migrate", "chat-42", "--to", "n2", "--max-bandwidth", "4KiB", "--socket", cluster.socket)
	testutil.Eventually(t, "the migration to start", func() bool { return cluster.sessionState() == "migrating" })
	code, stderr := migrate.interrupt()
	if code != exitFailed || !saysOperationContinues(stderr, "the migration of session chat-42") {
		t.Errorf("interrupted command: exit %d, want a failure that says the operation continues\n%s", code, stderr)
	}

	if code, out := runSuggested(stderr, "to monitor:"); code != exitOK || !strings.Contains(out, "migrating to n2") {
		t.Errorf("suggested monitor command: exit %d, want success and a running operation\n%s", code, out)
	}
	if code, out := runSuggested(stderr, "to cancel:"); code != exitOK {
		t.Errorf("suggested cancel command: exit %d, want success\n%s", code, out)
	}

	testutil.Eventually(t, "the migration to end", func() bool { return cluster.sessionState() == "active" })

	// Do the same with a drain.
	drain := startChild(t, "drain", "n1", "--max-bandwidth", "4KiB", "--socket", cluster.socket)
	testutil.Eventually(t, "the drain starts", func() bool { return cluster.nodeState("n1") == "draining" })
	code, stderr = drain.interrupt()
	if code != exitFailed || !saysOperationContinues(stderr, "the drain of n1") {
		t.Errorf("interrupted command: exit %d, want a failure that says the operation continues\n%s", code, stderr)
	}
	code, out := runSuggested(stderr, "to monitor:")
	if code != exitOK || !strings.Contains(out, "drain of n1, started by") || !strings.Contains(out, "running: ") {
		t.Errorf("suggested monitor command: exit %d, want success and a running operation\n%s", code, out)
	}

	// A second drain command attaches to the running drain.
	drainStderr := stderr
	secondDrain := startChild(t, "drain", "n1", "--socket", cluster.socket)
	testutil.Eventually(t, "the drain's plan is printed again",
		func() bool { return strings.Contains(secondDrain.stdout.String(), "plan:") })
	code, secondStderr := secondDrain.interrupt()
	if code != exitFailed || !saysOperationContinues(secondStderr, "the drain of n1") {
		t.Errorf("second drain: exit %d, want a failure that says the operation continues\n%s", code, secondStderr)
	}

	if code, out := runSuggested(stderr, "to cancel:"); code != exitOK {
		t.Errorf("suggested cancel command: exit %d, want success\n%s", code, out)
	}

	testutil.Eventually(t, "the node is back in service",
		func() bool { return cluster.nodeState("n1") == "up" && cluster.sessionState() == "active" })

	// Checking the status must not start another drain.
	code, out = runSuggested(drainStderr, "to monitor:")
	if code != exitOK || !strings.Contains(out, "cancelled: ") || cluster.nodeState("n1") != "up" {
		t.Errorf("drain --status: exit %d, node %s; want a cancelled drain and the node up\n%s",
			code, cluster.nodeState("n1"), out)
	}
}

// An operation runs to completion even if the command that started it is killed.
func TestKilledCommandsContinue(t *testing.T) {
	cluster := startTwoNodeCluster(t)
	kill := func(c *childProcess) {
		t.Helper()
		if err := c.cmd.Process.Kill(); err != nil {
			t.Fatal(err)
		}
		<-c.exited
	}

	migrate := startChild(t, "migrate", "chat-42", "--to", "n2", "--max-bandwidth", "4KiB", "--socket", cluster.socket)
	sentBytes := func() uint64 {
		if detail := cluster.session(); detail.Session.Migration != nil {
			return detail.Session.Migration.SentBytes
		}
		return 0
	}

	// Kill the migrate command. The node must keep sending pages.
	testutil.Eventually(t, "the migration to start", func() bool { return sentBytes() > 0 })
	kill(migrate)
	before := sentBytes()
	testutil.Eventually(t, "the migration continues", func() bool { return sentBytes() > before })
	if code, out, stderr := kvtier(t, "migrate", "chat-42", "--cancel", "--socket", cluster.socket); code != exitOK {
		t.Errorf("migrate --cancel: exit %d, want success\n%s%s", code, out, stderr)
	}

	testutil.Eventually(t, "the migration to end", func() bool { return cluster.sessionState() == "active" })

	// Kill the drain command. A second one raises the bandwidth limit and waits for the end.
	drain := startChild(t, "drain", "n1", "--max-bandwidth", "4KiB", "--socket", cluster.socket)
	testutil.Eventually(t, "the drain starts", func() bool { return cluster.nodeState("n1") == "draining" })
	kill(drain)
	code, out, stderr := kvtier(t, "drain", "n1", "--max-bandwidth", "1GiB", "--socket", cluster.socket)
	if code != exitOK ||
		!strings.Contains(out, "drain of n1: done") {
		t.Errorf("second drain command: exit %d, want a completed drain\n%s%s", code, out, stderr)
	}

	if n := cluster.nodeState("n1"); n != "drained" {
		t.Errorf("the node is %s after the drain, want drained", n)
	}
}
