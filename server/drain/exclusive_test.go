package drain

import (
	"bytes"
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

// exclusiveCluster is three full nodes without disks. Node a has an engine that marks the blocks that it holds.
type exclusiveCluster struct {
	*testCluster
	writes    func(first, end int) []tiertest.Write // of a piece of a chain, with a window at its end
	a, b, c   *testNode
	engine    tier.EngineID
	nextChain int
}

// These tests use chain 1, which the engine saves in pieces.
const heldBlocks, pieceBlocks = 36, 12

func TestMarksOnFullNodes(t *testing.T) {
	t.Parallel()
	scenarios := map[string]func(*exclusiveCluster){
		"saved again from its end":   (*exclusiveCluster).testSavedFromEnd,
		"saved again from its start": (*exclusiveCluster).testSavedFromStart,
		"read by a peer":             (*exclusiveCluster).testPeerRead,
		"promised to a peer":         (*exclusiveCluster).testPromise,
		"session":                    (*exclusiveCluster).testSession,
		"engine gone":                (*exclusiveCluster).testEngineGone,
		"drain":                      (*exclusiveCluster).testDrain,
	}

	type layout struct {
		namespace *paging.Namespace // nil for the harness's dense one
		writes    func(first, end int) []tiertest.Write
	}
	layouts := map[string]layout{"dense": {writes: func(first, end int) []tiertest.Write {
		return []tiertest.Write{{First: first, End: end}}
	}}}
	for _, model := range tiertest.WindowModels[:2] {
		layouts[model.Name] = layout{model.Namespace(), func(first, end int) []tiertest.Write {
			return slices.Collect(model.Writes(first, end, end))
		}}
	}
	if testutil.Short() {
		layouts = map[string]layout{"recurrent": layouts["recurrent"]}
	}

	for layoutName, layout := range layouts {
		for name, scenario := range scenarios {
			t.Run(layoutName+"/"+name, func(t *testing.T) {
				t.Parallel()
				configure := func(env *clustertest.Env) {
					if layout.namespace != nil {
						env.Namespace, env.NamespaceID = layout.namespace, layout.namespace.ID()
					}
					env.RAMMiB, env.DiskMiB, env.SpillBandwidth, env.TickTiers = 2, 0, 1<<30, true
				}
				withConfiguredCluster(t, 3, configure, func(_ *testing.T, tc *testCluster) {
					a := tc.Nodes[0]
					e := &exclusiveCluster{tc, layout.writes, a, tc.Nodes[1], tc.Nodes[2], a.Tiers.AddEngine(), 100}
					e.addTraffic(80)
					e.save(a, chain(1, heldBlocks), 0)
					e.mark()
					time.Sleep(time.Second)
					scenario(e)
				})
			})
		}
	}
}

func (e *exclusiveCluster) mark() {
	// The harness queues reused blocks for an object store, and the mark would wait for their upload.
	uploads := e.a.Tiers.Uploads()
	uploads.EndUploads(uploads.TakeUploads("t", 1<<20))

	if err := e.a.Tiers.MarkHeld(e.engine, e.NamespaceID, chain(1, heldBlocks)); err != nil {
		e.T.Fatal(err)
	}
}

// save writes the blocks from first on, with a window at their end.
func (e *exclusiveCluster) save(m *testNode, hashes []paging.BlockHash, first int) {
	for _, run := range e.writes(first, len(hashes)) {
		req := tier.ReserveRequest{
			Hashes:     hashes[run.First:run.End],
			FirstBlock: run.First,
			Parent:     paging.ParentOf(paging.BlockHash{}, hashes, run.First),
			Parts:      run.Parts,
		}
		if m == e.a {
			req.Engine = e.engine
		}
		m.Save(req, clustertest.Page)
	}
}

// addTraffic runs conversations of two turns on each node. Each leaves a spare window, if the model has windows.
func (e *exclusiveCluster) addTraffic(conversations int) {
	for range conversations {
		for _, m := range e.Running() {
			e.nextChain++
			hashes := chain(e.nextChain, 12)
			e.save(m, hashes[:4], 0)
			e.save(m, hashes, 4)
			m.Pin(hashes).Release()
		}
		time.Sleep(20 * time.Millisecond)
	}
	time.Sleep(time.Second)
}

// expectHit reads a prefix of the engine's chain on a node, and checks its pages.
func (e *exclusiveCluster) expectHit(m *testNode, blocks int) {
	e.T.Helper()
	hashes := chain(1, blocks)
	pinned := m.Pin(hashes)
	defer pinned.Release()

	if pinned.UsableBlocks != blocks {
		e.T.Errorf("node %d hits %d of %d blocks", m.Index, pinned.UsableBlocks, blocks)
	}
	for row := range pinned.UsableBlocks {
		for column := range pinned.Columns {
			page := pinned.Page(row, column)
			if page != nil && !bytes.Equal(page, clustertest.Page(e.NamespaceID, hashes[row])) {
				e.T.Errorf("block %d has wrong bytes in part %d", row, column)
			}
		}
	}
}

// evictMarked adds enough traffic to evict all marked blocks, but far too little to evict a recent prompt by its age.
func (e *exclusiveCluster) evictMarked() { e.addTraffic(12) }

// expectEvicted checks that the marked blocks go first, and to no peer.
func (e *exclusiveCluster) expectEvicted() {
	e.T.Helper()
	e.evictMarked()
	for _, m := range e.Nodes {
		if held := m.countHeld(1, heldBlocks); held > 0 {
			e.T.Errorf("node %d has %d of the marked blocks", m.Index, held)
		}
	}
}

func (e *exclusiveCluster) testSavedFromEnd() {
	e.expectEvicted()
	for end := heldBlocks; end > 0; end -= pieceBlocks {
		e.save(e.a, chain(1, end), end-pieceBlocks)
		e.addTraffic(2)
	}
	e.expectEachPiece()
}

// The pieces are so short that each window continues the previous one, as those of a reply do.
func (e *exclusiveCluster) testSavedFromStart() {
	e.expectEvicted()
	for first := 0; first < heldBlocks; first += 2 {
		e.save(e.a, chain(1, first+2), first)
	}
	e.expectEachPiece()
}

// expectEachPiece checks that a request can resume after each piece, once the spare pages are gone.
func (e *exclusiveCluster) expectEachPiece() {
	e.T.Helper()
	e.addTraffic(12)
	for end := pieceBlocks; end <= heldBlocks; end += pieceBlocks {
		e.expectHit(e.a, end)
	}
}

func (e *exclusiveCluster) testPeerRead() {
	e.expectHit(e.b, heldBlocks)
	before := e.a.countHeld(1, heldBlocks)
	e.mark()
	e.evictMarked()
	if held := e.a.countHeld(1, heldBlocks); held != before {
		e.T.Errorf("the holder has kept %d of %d blocks", held, before)
	}
	e.expectHit(e.c, heldBlocks)
}

// An engine on node b saves the same prompt, and b relies on the copy of a.
func (e *exclusiveCluster) testPromise() {
	e.save(e.b, chain(1, heldBlocks), 0)
	if held := e.b.countHeld(1, pieceBlocks); held > 0 {
		e.T.Errorf("the save has duplicated %d blocks", held)
	}
	e.mark()
	e.evictMarked()
	e.expectHit(e.b, heldBlocks)
}

// A priority keeps the pages on the node, so that a migration finds them.
func (e *exclusiveCluster) testSession() {
	ctx := e.T.Context()
	open := &kvtierv1.OpenSessionRequest{Session: "s", Tenant: "t", NamespaceId: e.NamespaceID[:]}
	if _, err := e.a.sessionService.Open(ctx, open); err != nil {
		e.T.Fatal(err)
	}
	blocks := &kvtierv1.AppendSessionRequest{
		Session: "s", Tenant: "t", BlockHashes: paging.PackHashes(chain(1, heldBlocks)),
	}
	if _, err := e.a.sessionService.Append(ctx, blocks); err != nil {
		e.T.Fatal(err)
	}
	retention := paging.Retention{Priority: 1}
	if _, err := e.a.Tiers.Retain(e.NamespaceID, chain(1, heldBlocks), retention, tier.RetainRaise); err != nil {
		e.T.Fatal(err)
	}
	e.mark()
	e.evictMarked()

	migration := &kvtierv1.MigrateSessionRequest{Session: "s", Tenant: "t", To: fmt.Sprint("node", e.b.Index)}
	err := e.a.sessionService.Migrate(ctx, migration, func(*kvtierv1.MigrateSessionResponse) error { return nil })
	if err != nil {
		e.T.Fatal(err)
	}
	time.Sleep(time.Second)
	e.a.Crash()
	e.expectHit(e.b, heldBlocks)
}

func (e *exclusiveCluster) testEngineGone() {
	e.a.Tiers.RemoveEngine(e.engine)
	e.evictMarked()
	e.expectHit(e.b, heldBlocks)
}

// The engine goes with its node, so the drain moves the marked blocks like any others.
func (e *exclusiveCluster) testDrain() {
	e.b.waitForPlanState(e.b.startDrain(e.a, nil), kvtierv1.PlanState_PLAN_STATE_DONE)
	e.a.Shutdown()
	time.Sleep(2 * time.Second)
	e.expectHit(e.b, heldBlocks)
}
