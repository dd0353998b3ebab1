//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// The finished conversations exceed each node's RAM of 32 MiB. The live ones grow to 18 MiB in all.
const (
	conversationPageBytes = 16 << 10
	firstTurnBlocks       = 96
	maxConversationBlocks = 192
	finishedConversations = 24 * rolloutNodes
	liveConversations     = 2 * rolloutNodes
	turnInterval          = 500 * time.Millisecond
)

// busyCluster is three full nodes without disks, whose conversations never close their sessions.
type busyCluster struct {
	*rolloutCluster
	engines  []*client.Client
	ns       paging.NamespaceID
	finished []*conversation
	live     []*conversation
	stopLoad func()

	oneOffBlocks atomic.Uint64
}

// conversation is a prompt that grows by a block with each turn. Only turns may be read during the load.
type conversation struct {
	id, node   int
	hashes     []paging.BlockHash // as of the last complete turn
	recomputed int                // blocks of earlier turns that have missed
	turns      atomic.Int64
}

func startBusyCluster(t *testing.T, subnet int, program string) *busyCluster {
	b := &busyCluster{rolloutCluster: startRolloutClusterOf(t, subnet, harness.NodeConfig{Program: program})}
	for i := range b.Nodes {
		engine, _ := b.connect(i)
		t.Cleanup(func() { _ = engine.Close() })
		ns, err := engine.RegisterNamespace(t.Context(), workload.NewNamespace("chat", 16, conversationPageBytes))
		b.must(err)
		b.engines, b.ns = append(b.engines, engine), ns
	}

	var all []*conversation
	for id := range finishedConversations + liveConversations {
		all = append(all, &conversation{id: id + 1, node: id % rolloutNodes})
		testutil.EventuallyWithin(t, repairTimeout, "a first turn", func() bool { return b.turn(all[id]) == nil })
	}
	b.finished, b.live = all[:finishedConversations], all[finishedConversations:]

	ctx, cancel := context.WithCancel(t.Context())
	var load sync.WaitGroup
	for _, c := range b.live {
		load.Go(func() {
			for ctx.Err() == nil {
				_ = b.turn(c) // fails while the session moves or its node restarts
				time.Sleep(turnInterval)
			}
		})
	}
	b.stopLoad = func() {
		cancel()
		load.Wait()
	}
	t.Cleanup(b.stopLoad)

	b.awaitTurns()
	b.expectCLIOn(0, cliSucceeds, "3 of 3 healthy", "health", "--wait")
	return b
}

// open opens a conversation's session, which must have all acknowledged blocks. If the session has moved, it
// fails, and the next call tries another node.
func (b *busyCluster) open(ctx context.Context, c *conversation) (*client.Session, error) {
	options := client.SessionOptions{Name: fmt.Sprint("chat-", c.id), Namespace: b.ns}
	session, err := b.engines[c.node].OpenSession(ctx, options)
	if errors.Is(err, paging.ErrMoved) {
		c.node = (c.node + 1) % rolloutNodes
	} else if err == nil && session.Info().Blocks < uint64(len(c.hashes)) {
		b.t.Errorf("%s has %d of its %d blocks", options.Name, session.Info().Blocks, len(c.hashes))
	}
	return session, err
}

// turn serves a request on the node that owns its session. It also writes a block that nobody will read.
func (b *busyCluster) turn(c *conversation) error {
	ctx, cancel := context.WithTimeout(b.t.Context(), workload.FetchTimeout)
	defer cancel()
	session, err := b.open(ctx, c)
	if err != nil {
		return err
	}
	defer session.Close()

	hashes := make([]paging.BlockHash, min(max(firstTurnBlocks, len(c.hashes)+1), maxConversationBlocks))
	for i := range hashes {
		hashes[i] = workload.TraceBlock(uint64(c.id<<32 | i))
	}
	hits, err := b.readPrefix(ctx, c.node, hashes)
	if err != nil {
		return err
	}
	if err := b.write(ctx, c.node, hashes, hits); err != nil {
		return err
	}
	c.recomputed += max(0, len(c.hashes)-hits)

	if err := errors.Join(session.Append(0, hashes), session.Wait(ctx)); err != nil {
		return err
	}
	c.hashes = hashes
	c.turns.Add(1)
	return b.write(ctx, c.node, []paging.BlockHash{workload.TraceBlock(b.oneOffBlocks.Add(1))}, 0 /* cached */)
}

func onlyPage(ns paging.NamespaceID, hash paging.BlockHash) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: ns, Hash: hash}}
}

// write stores the blocks of a prompt that follow its cached prefix.
func (b *busyCluster) write(ctx context.Context, node int, hashes []paging.BlockHash, cached int) error {
	if cached == len(hashes) {
		return nil
	}
	request := client.ReserveRequest{
		Namespace: b.ns, Hashes: hashes[cached:], FirstBlock: cached, Timeout: workload.ReserveTimeout,
		Parent: paging.ParentOf(paging.BlockHash{}, hashes, cached),
	}
	_, err := b.engines[node].WriteBlocks(ctx, request, client.CommitOptions{}, func(row, _ int, dst []byte) error {
		workload.Content{}.Fill(dst, onlyPage(b.ns, request.Hashes[row]))
		return nil
	})
	return err
}

// readPrefix returns how many blocks of a prompt hit. A wrong page fails the test.
func (b *busyCluster) readPrefix(ctx context.Context, node int, hashes []paging.BlockHash) (int, error) {
	lease, err := b.engines[node].Fetch(ctx,
		client.FetchRequest{Namespace: b.ns, Hashes: hashes, Timeout: workload.FetchTimeout})
	if err != nil {
		return 0, err
	}
	defer lease.ReleaseAsync()

	for row := range lease.UsableBlocks {
		if view, ok := lease.Page(row, 0); ok {
			mismatch := workload.Content{}.Check(view.Bytes(), onlyPage(b.ns, hashes[row]))
			if view.Close() == nil && mismatch >= 0 {
				b.t.Errorf("%s has served a wrong page", harness.NodeName(node))
			}
		}
	}
	return lease.UsableBlocks, nil
}

// awaitTurns waits until each live conversation has had several more turns.
func (b *busyCluster) awaitTurns() {
	for _, c := range b.live {
		want := c.turns.Load() + 2
		testutil.EventuallyWithin(b.t, repairTimeout, "further turns", func() bool { return c.turns.Load() >= want })
	}
}

// runLoop runs the upgrade runbook's loop for nodes without disks. It imitates the commands that need a server, and
// installs program.
func (b *busyCluster) runLoop(program string) {
	const firstLine = "kvtier drain $node &&"
	runbook, err := os.ReadFile("../../docs/runbooks/upgrade.md")
	loop := regexp.MustCompile(`(?s)do\s+(` + regexp.QuoteMeta(firstLine) + `.*?) \|\| break`).FindSubmatch(runbook)
	if loop == nil {
		b.t.Fatalf("the runbook has no loop that starts with %q: %v", firstLine, err)
	}
	replacer := strings.NewReplacer("&&", "", "--context prod --address $node:7440", "")

	for i, node := range b.Nodes {
		for line := range strings.Lines(replacer.Replace(string(loop[1]))) {
			switch line = strings.TrimSpace(line); {
			case strings.HasPrefix(line, "ssh root@$node install"):
				node.Config.Program = program
			case line == "ssh root@$node systemctl restart kvtier":
				b.must(harness.StopDaemon(b.t.Context(), node.Daemon))
				b.must(b.start(i))
			default:
				cmd := exec.CommandContext(b.t.Context(), "sh", "-c", `kvtier() { "$0" "$@"; }; `+line, program)
				cmd.Env = append(harness.CleanEnv(os.Environ()),
					"node="+harness.NodeName(i), "KVTIER_SOCKET="+node.Daemon.Socket())
				output, err := cmd.CombinedOutput()
				b.t.Logf("%s: %s\n%s", harness.NodeName(i), line, output[max(0, len(output)-600):])
				b.must(err)
			}
		}
	}
}

// finish checks that all nodes are in service and all sessions are whole. It returns the blocks that the live
// conversations have recomputed.
func (b *busyCluster) finish() (recomputed int) {
	b.awaitTurns()
	b.stopLoad()
	b.expectCLIOn(0, cliSucceeds, `"warnings": []`, "health", "--wait", "-o", "json")

	for _, c := range slices.Concat(b.live, b.finished) {
		testutil.EventuallyWithin(b.t, repairTimeout, "opening a session", func() bool {
			session, err := b.open(b.t.Context(), c)
			if err == nil {
				session.Close()
			}
			return err == nil
		})
		recomputed += c.recomputed
	}
	b.t.Logf("%d blocks were recomputed in %d turns", recomputed, b.oneOffBlocks.Load())
	return recomputed
}

// Without the drains, every live block would be recomputed.
func TestRunbookRestartsFullBusyNodesWithoutDisks(t *testing.T) {
	testutil.SkipIfShort(t)
	b := startBusyCluster(t, 3, daemonBinary(t))
	b.runLoop(daemonBinary(t))
	if got, limit := b.finish(), liveConversations*firstTurnBlocks/3; got > limit {
		t.Errorf("%d live blocks were recomputed, want at most %d", got, limit)
	}
}
