package drain

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests follow window pages and states through everything that involves several nodes. They are in this
// package because only its nodes have pooling, sessions and drains together.

// windowCluster is three full nodes without disks, whose engines save windows only where a request can resume.
type windowCluster struct {
	*testCluster
	model     tiertest.WindowModel
	a, b, c   *testNode
	nextChain int
}

func TestWindowsOnFullNodes(t *testing.T) {
	t.Parallel()
	scenarios := map[string]func(*windowCluster){
		"round-robin":            (*windowCluster).testRoundRobin,
		"hit in an engine":       (*windowCluster).testEngineHit,
		"borrowing":              (*windowCluster).testBorrowing,
		"branch":                 (*windowCluster).testBranch,
		"migration and failover": (*windowCluster).testMigrationAndFailover,
		"drain":                  (*windowCluster).testDrain,
		"late priority":          (*windowCluster).testLatePriority,
	}
	models := tiertest.WindowModels
	if testutil.Short() {
		models = models[len(models)-1:]
	}

	for _, model := range models {
		for name, scenario := range scenarios {
			t.Run(model.Name+"/"+name, func(t *testing.T) {
				t.Parallel()
				configure := func(env *clustertest.Env) {
					env.Namespace = model.Namespace()
					env.NamespaceID = env.Namespace.ID()
					env.RAMMiB, env.DiskMiB, env.SpillBandwidth, env.TickTiers = 2, 0, 1<<30, true
				}
				withConfiguredCluster(t, 3, configure, func(_ *testing.T, tc *testCluster) {
					w := &windowCluster{tc, model, tc.Nodes[0], tc.Nodes[1], tc.Nodes[2], 100}
					w.addTraffic(80)
					scenario(w)
				})
			})
		}
	}
}

// The live pages of 60 conversations fit on two nodes, but spare windows have filled all three.
func TestDrainKeepsConversationsAmongSparePages(t *testing.T) {
	t.Parallel()
	const conversations, turns, turnBlocks = 60, 6, 4
	model := tiertest.WindowModels[0]
	configure := func(env *clustertest.Env) {
		env.Namespace = model.Namespace()
		env.NamespaceID = env.Namespace.ID()
		env.RAMMiB, env.DiskMiB, env.SpillBandwidth, env.TickTiers = 4, 0, 1<<30, true
	}
	withConfiguredCluster(t, 3, configure, func(t *testing.T, tc *testCluster) {
		w := &windowCluster{testCluster: tc, model: model, a: tc.Nodes[0], b: tc.Nodes[1], c: tc.Nodes[2]}
		for id := range conversations {
			// The last request repeats its prompt, which leaves one live window.
			for turn := range turns + 1 {
				w.serve(tc.Nodes[id%3], chain(id, min(turn+1, turns)*turnBlocks))
			}
			time.Sleep(100 * time.Millisecond)
		}

		w.a.waitForPlanState(w.a.startDrain(w.c, nil), kvtierv1.PlanState_PLAN_STATE_DONE)
		const livePages = conversations / 3 * (turns*turnBlocks + 5)
		if sent := w.a.Tiers.Metrics().RemotePages + w.b.Tiers.Metrics().RemotePages; sent != livePages {
			t.Errorf("the drain has sent %d pages, want the %d that are not spare", sent, livePages)
		}

		w.c.Shutdown()
		time.Sleep(2 * time.Second)
		for id := range conversations {
			if hashes := chain(id, turns*turnBlocks); w.usable(w.a, hashes) != len(hashes) {
				t.Errorf("conversation %d is no longer whole", id)
			}
		}
	})
}

func (w *windowCluster) noError(err error) {
	w.T.Helper()
	if err != nil {
		w.T.Fatal(err)
	}
}

// usable returns the prefix that a node could load. Unlike a lookup, it has no effects.
func (w *windowCluster) usable(m *testNode, hashes []paging.BlockHash) int {
	held, _, err := m.Tiers.StoredParts(w.NamespaceID, hashes, paging.PartSet{})
	w.noError(err)
	claimed := make([]paging.PartSet, len(hashes))
	m.Cluster.Locate(w.NamespaceID, hashes, claimed)

	layout := &w.Namespace.Layout
	return layout.UsablePrefix(0, len(hashes), layout.AllParts(), func(i int) paging.PartSet {
		return held[i].Union(claimed[i])
	})
}

// save writes the blocks from first on, with a window at the end and at the other resume points.
func (w *windowCluster) save(m *testNode, hashes []paging.BlockHash, first int, resumePoints ...int) {
	for run := range w.model.Writes(first, len(hashes), append(resumePoints, len(hashes))...) {
		m.Save(tier.ReserveRequest{
			Hashes:     hashes[run.First:run.End],
			FirstBlock: run.First,
			Parent:     paging.ParentOf(paging.BlockHash{}, hashes, run.First),
			Parts:      run.Parts,
		}, clustertest.Page)
	}
}

// serve makes a connector's calls for a prompt, checks the pages of its hit, and returns the hit's length.
func (w *windowCluster) serve(m *testNode, hashes []paging.BlockHash) int {
	w.T.Helper()
	shared, err := m.Tiers.Lookup(tier.FetchRequest{
		Namespace: w.NamespaceID, Hashes: hashes, Parts: paging.PartsOf(1), SkipHitStats: true,
	})
	w.noError(err)

	hit := w.usable(m, hashes)
	seen := tier.Prefix{UsableBlocks: hit, Tiers: make([]paging.Tier, len(hashes))}
	w.noError(m.Tiers.RecordLookup(tier.FetchRequest{Namespace: w.NamespaceID, Hashes: hashes}, seen))
	if hit > 0 {
		pinned := m.Pin(hashes[:hit])
		hit = pinned.UsableBlocks
		for row := range hit {
			for _, part := range w.Namespace.Layout.NeededParts(hit, row, paging.PartsOf(0, 1)).All() {
				if !bytes.Equal(pinned.Page(row, part), clustertest.Page(w.NamespaceID, hashes[row])) {
					w.T.Errorf("block %d has wrong bytes in part %d", row, part)
				}
			}
		}
		pinned.Release()
	}

	w.save(m, hashes, hit, shared.UsableBlocks)
	return hit
}

// expectHit serves a prompt, and waits until the other nodes know its blocks.
func (w *windowCluster) expectHit(m *testNode, hashes []paging.BlockHash, want int) {
	w.T.Helper()
	if got := w.serve(m, hashes); got != want {
		w.T.Errorf("node %d hits %d of %d blocks, want %d", m.Index, got, len(hashes), want)
	}
	time.Sleep(time.Second)
}

// expectResumePoints checks which prefixes of a chain, among the multiples of 12 blocks, are usable.
func (w *windowCluster) expectResumePoints(hashes []paging.BlockHash, want ...int) {
	w.T.Helper()
	var got []int
	for length := 12; length <= len(hashes); length += 12 {
		if w.usable(w.a, hashes[:length]) == length {
			got = append(got, length)
		}
	}
	if !slices.Equal(got, want) {
		w.T.Errorf("requests can resume after %v blocks, want %v", got, want)
	}
}

// addTraffic runs short conversations on each node. Each leaves a spare window, so a dozen displace all older ones.
func (w *windowCluster) addTraffic(conversations int) {
	for range conversations {
		for _, m := range w.Running() {
			w.nextChain++
			hashes := chain(w.nextChain, 12)
			w.save(m, hashes, 0, 4)
			w.serve(m, hashes)
		}
		time.Sleep(20 * time.Millisecond)
	}
	time.Sleep(time.Second)
}

func (w *windowCluster) testRoundRobin() {
	for turn := range 5 {
		w.expectHit(w.Nodes[turn%3], chain(1, 12*(turn+1)), 12*turn)
	}
	w.addTraffic(12)
	w.expectResumePoints(chain(1, 60), 48, 60)
}

// An engine that has the prefix in its own cache reads nothing. Its node stores no second copy of the attention pages.
func (w *windowCluster) testEngineHit() {
	w.expectHit(w.a, chain(1, 12), 0)
	w.expectHit(w.a, chain(1, 24), 12)
	w.save(w.b, chain(1, 48), 0)
	if held := w.b.countHeld(1, 24); held != 0 {
		w.T.Errorf("the save has duplicated %d blocks", held)
	}
	w.addTraffic(12)
	w.expectResumePoints(chain(1, 48), 24, 48)

	w.expectHit(w.a, chain(2, 12), 0)
	w.expectHit(w.a, chain(2, 24), 12)
	w.noError(w.c.Tiers.Touch(tier.FetchRequest{Namespace: w.NamespaceID, Hashes: chain(2, 24)}))
	w.addTraffic(12)
	w.expectResumePoints(chain(2, 24), 24)
}

// A conversation that returns to a node is not copied there, if that node has borrowed enough else in between.
func (w *windowCluster) testBorrowing() {
	w.expectHit(w.a, chain(1, 100), 0)
	w.expectHit(w.c, chain(2, 80), 0)
	w.expectHit(w.b, chain(1, 104), 100)
	w.expectHit(w.b, chain(2, 80), 80)
	w.addTraffic(16)
	w.expectHit(w.b, chain(1, 108), 104)
	if adopted := w.b.Tiers.Metrics().Adoptions["repeat"]; adopted > 0 {
		w.T.Errorf("the reader has adopted %d blocks", adopted)
	}
}

// No node sees two continuations of the shared prefix.
func (w *windowCluster) testBranch() {
	fork := func(id, blocks int) []paging.BlockHash {
		return slices.Concat(chain(1, 12), clustertest.Chain(id, 12, blocks-12))
	}
	w.expectHit(w.a, fork(2, 24), 0)
	w.expectHit(w.b, fork(3, 24), 0)
	w.expectHit(w.c, fork(3, 36), 24)
	w.addTraffic(12)
	w.expectHit(w.c, fork(4, 24), 12)
}

// The engine on node a finishes its reply after the session has moved to node b.
func (w *windowCluster) testMigrationAndFailover() {
	ctx, cancel := context.WithTimeout(w.T.Context(), time.Minute)
	defer cancel()
	flush := func(owner *testNode, first, end int) {
		w.save(w.a, chain(1, end), first)
		_, err := owner.sessionService.Append(ctx, &kvtierv1.AppendSessionRequest{
			Session: "s", Tenant: "t", Source: w.a.ID[:],
			FirstBlock: uint64(first), BlockHashes: paging.PackHashes(chain(1, end)[first:]),
		})
		w.noError(err)
	}
	open := &kvtierv1.OpenSessionRequest{Session: "s", Tenant: "t", NamespaceId: w.NamespaceID[:]}
	_, err := w.a.sessionService.Open(ctx, open)
	w.noError(err)

	w.expectHit(w.a, chain(1, 12), 0)
	for first := 0; first < 48; first += 12 {
		flush(w.a, first, first+12)
	}
	w.addTraffic(12)
	w.expectResumePoints(chain(1, 48), 12, 48)

	migration := &kvtierv1.MigrateSessionRequest{Session: "s", Tenant: "t", To: fmt.Sprint("node", w.b.Index)}
	w.noError(w.a.sessionService.Migrate(ctx, migration, func(resp *kvtierv1.MigrateSessionResponse) error {
		if lost := resp.GetPlan().GetLostBlocks(); lost > 0 {
			w.T.Errorf("the migration reports %d lost blocks", lost)
		}
		return nil
	}))
	time.Sleep(time.Second)
	before := w.b.Tiers.Metrics().MigratedBlocks
	flush(w.b, 48, 60)
	time.Sleep(time.Second)
	if pulled := w.b.Tiers.Metrics().MigratedBlocks - before; pulled != 12 {
		w.T.Errorf("the new owner has pulled %d blocks without a failure, want 12", pulled)
	}

	w.a.Crash()
	w.WaitForLeader(time.Minute)
	time.Sleep(10 * time.Second)
	w.expectHit(w.b, chain(1, 60), 60)
}

// Node b borrows a prompt, and has evicted its copy by the time that the prompt gains a priority.
func (w *windowCluster) testLatePriority() {
	hashes := chain(1, 36)
	w.expectHit(w.a, hashes, 0)
	w.expectHit(w.b, hashes, 36)
	w.addTraffic(4)

	_, err := w.b.Tiers.Retain(w.NamespaceID, hashes, paging.Retention{Priority: 10}, tier.RetainRaise)
	w.noError(err)
	time.Sleep(5 * time.Second)
	w.addTraffic(40)

	w.a.Crash()
	w.c.Crash()
	w.expectHit(w.b, hashes, 36)
}

func (w *windowCluster) testDrain() {
	w.save(w.c, chain(1, 48), 0, 24)
	w.expectHit(w.c, chain(1, 60), 48)
	for id := 2; id < 6; id++ {
		w.expectHit(w.c, chain(id, 36), 0)
	}

	w.a.waitForPlanState(w.a.startDrain(w.c, nil), kvtierv1.PlanState_PLAN_STATE_DONE)
	w.c.Shutdown()
	time.Sleep(2 * time.Second)
	for id := 2; id < 6; id++ {
		w.expectHit(w.a, chain(id, 36), 36)
	}
	w.expectHit(w.b, chain(1, 60), 60)
}
