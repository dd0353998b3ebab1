package state

import (
	"bytes"
	"encoding/binary"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// A batch adds claims only up to the budget, the limit that New is given.
func TestClaimBudget(t *testing.T) {
	state := New(10)
	node := &claimingNode{id: statetest.NodeID(1), incarnation: 1}
	model := &modelTest{nodes: []*claimingNode{node}, replicas: []*State{state}, r: rand.New(rand.NewPCG(1, 1))}
	model.apply(model.joinCommand(0))
	var changes []byte
	for i := range 12 {
		changes = AppendChange(changes, ids.BlockKey{0: byte(i)}, runs.Claim{Parts: paging.PartMask(1)})
	}

	batch := statetest.ClaimBatch(node.id, node.incarnation, 1 /* sequence */, changes)
	if result := model.apply(batch); result != Full || state.Claims() != 10 {
		t.Fatalf("12 claims in a budget of 10: got %v with %d claims, want Full with 10", result, state.Claims())
	}

	// A release makes room in the same batch, and a change of parts needs none.
	changes = AppendChange(nil, ids.BlockKey{0: 0}, runs.Claim{Parts: paging.PartMask(0)})
	changes = AppendChange(changes, ids.BlockKey{0: 11}, runs.Claim{Parts: paging.PartMask(1)})
	changes = AppendChange(changes, ids.BlockKey{0: 5}, runs.Claim{Parts: paging.PartMask(3)})
	batch = statetest.ClaimBatch(node.id, node.incarnation, 2 /* sequence */, changes)
	if result := model.apply(batch); result != OK || state.Claims() != 10 {
		t.Fatalf("one released, one claimed: got %v with %d claims, want OK with 10", result, state.Claims())
	}
}

// The claim table matches a map under random operations. So does each capture (a point-in-time
// view), which is read shard by shard while the table keeps changing.
func TestClaimTable(t *testing.T) {
	r := rand.New(rand.NewPCG(testutil.Seed(t), 2))
	var table claimTable
	model := map[modelKey]uint64{}
	type capturedView struct {
		capture   *capture
		model     map[modelKey]uint64
		nextShard int // next shard to read
		count     int
	}

	var views []*capturedView
	for range 200_000 {
		claimKey := modelKey{1 + r.IntN(4), statetest.RandomKey(r, 3000)}
		parts := r.Uint64N(3)
		if r.IntN(1000) == 0 && len(views) < 3 {
			views = append(views, &capturedView{capture: table.capture(), model: maps.Clone(model)})
		}
		if len(views) > 0 && r.IntN(10) == 0 { // read the next shard of one capture
			i := r.IntN(len(views))
			view := views[i]
			view.capture.read(view.nextShard, nil)
			claims := view.capture.finishShard(view.nextShard)
			if !slices.IsSortedFunc(claims, compareClaims) {
				t.Fatalf("shard %d is not in order", view.nextShard)
			}

			for _, c := range claims {
				if want := view.model[modelKey{int(c.tag), c.key}]; want != c.parts ||
					shardOf(&c.key) != view.nextShard {
					t.Fatalf("shard %d: node %d had %b of %v, want %b", view.nextShard, c.tag, c.parts, c.key, want)
				}
			}

			view.count += len(claims)
			view.nextShard++
			if view.nextShard == Shards {
				if view.count != len(view.model) {
					t.Fatalf("the capture has %d claims, want %d", view.count, len(view.model))
				}
				view.capture.end()
				views = slices.Delete(views, i, i+1)
			}
		}

		// Change one claim in both the table and the model. Empty parts delete it.
		if got := table.put(
			claim{key: claimKey.key, tag: uint16(claimKey.node), parts: parts},
		).parts; got != model[claimKey] {
			t.Fatalf("put returned %b, want %b", got, model[claimKey])
		}
		if parts == 0 {
			delete(model, claimKey)
		} else {
			model[claimKey] = parts
		}
	}

	for claimKey, parts := range model {
		if got := table.claimOf(&claimKey.key, uint16(claimKey.node)).Parts.Word(0); got != parts {
			t.Fatalf("get %v: %b, want %b", claimKey, got, parts)
		}
	}

	if table.count != int64(len(model)) {
		t.Fatalf("count %d, want %d", table.count, len(model))
	}
}

// When blocks have many holders, their claims displace others from their home slots and run past
// the end of the shard, which must grow. All claims must stay sorted and reachable.
func TestPopularBlocks(t *testing.T) {
	testutil.SkipIfShort(t)
	const holders = 200
	var table claimTable
	var keys []ids.BlockKey
	for i := range 20 {
		for _, first := range []byte{0, 0x7f, 0xff} {
			k := ids.BlockKey{0: first, 1: first, 2: first, 7: byte(i)}
			keys = append(keys, k)
		}
	}

	// checkHolders verifies that every key is held by exactly count nodes, numbered upwards from
	// node.
	checkHolders := func(node, count int) {
		t.Helper()
		for _, k := range keys {
			next := node
			table.each(&k, func(c *claim) {
				n, parts := c.tag, c.parts
				if int(n) != next || parts != uint64(next) {
					t.Fatalf("%v: node %d with parts %b, want node %d", k, n, parts, next)
				}
				next++
			})
			if next != node+count {
				t.Fatalf("%v has %d holders, want %d", k, next-node, count)
			}
		}

		s := &table.shards[0]
		claims := slices.DeleteFunc(slices.Clone(s.slots), func(c claim) bool { return c.tag == 0 })
		countsMatch := len(claims) == s.used && s.used == count*len(keys)
		lastSlotEmpty := s.slots[len(s.slots)-1].tag == 0
		if !slices.IsSortedFunc(claims, compareClaims) || !countsMatch || !lastSlotEmpty {
			t.Fatalf("the shard's %d claims are out of order or miscounted, or its last slot is not empty", s.used)
		}
	}

	for node := holders; node > 0; node-- {
		for _, k := range keys {
			table.put(claim{key: k, tag: uint16(node), parts: uint64(node)})
		}
		checkHolders(node, holders-node+1)
	}

	for node := 1; node < holders; node++ {
		for _, k := range keys {
			table.put(claim{key: k, tag: uint16(node)})
		}
		checkHolders(node+1, holders-node)
	}
}

// restoredCopy returns the state that a snapshot of s restores.
func restoredCopy(t *testing.T, s *State) *State {
	t.Helper()
	var snapshot bytes.Buffer
	if err := s.Snapshot().Write(&snapshot); err != nil {
		t.Fatal(err)
	}
	restored, err := Restore(&snapshot, 0)
	if err != nil {
		t.Fatal(err)
	}
	return restored
}

// A claim whose parts stay the same can still change, and a snapshot must keep its run.
func TestRunsAreDigestedAndRestored(t *testing.T) {
	s, k := stateWithClaims(1), statetest.SpreadKey(0)
	id := s.Nodes()[0].ID
	before, _ := s.Digests(id)

	want := runs.Claim{Parts: paging.PartsOf(0), Run: runs.Members{{7}}}
	s.applyChanges(s.nodes[id], AppendChange(nil, k, want))

	restored := restoredCopy(t, s)
	after, _ := restored.Digests(id)
	bucket, digest := ClaimDigest(k, want)
	if got := restored.ClaimOf(id, k); got != want || after[bucket] != digest || digest == before[bucket] {
		t.Errorf("got %+v with digest %x; want %+v with %x, not %x", got, after[bucket], want, digest, before[bucket])
	}
}

// memberKey returns the key of block i of a tenant. Few keys' first bytes differ, so that anchors share hints.
func memberKey(tenant byte, i int) ids.BlockKey {
	k := ids.BlockKey{0: byte(1 + i%3), 10: tenant, 15: byte(i % 2)}
	binary.BigEndian.PutUint32(k[2:], uint32(i)*0x9e3779b1)
	return k
}

// Runs come, change and go. Each block is found in exactly the claims of its tenant that list it, also in a
// restored state.
func TestBlocksInsideRunsAreFound(t *testing.T) {
	const anchors, blocks = 1000, 30_000
	r, s := rand.New(rand.NewPCG(testutil.Seed(t), 3)), stateWithClaims(0)
	node, model := s.nodes[s.Nodes()[0].ID], map[ids.BlockKey][]ids.BlockKey{}
	for range 10 * anchors {
		tenant := byte(r.IntN(2))
		anchor, c := memberKey(tenant, blocks+r.IntN(anchors)), runs.Claim{Parts: paging.PartMask(r.Uint64N(4))}
		members := model[anchor][:r.IntN(len(model[anchor])+1)]
		for range r.IntN(paging.RunBlocks - len(members)) {
			if k := memberKey(tenant, r.IntN(blocks)); !slices.Contains(members, k) {
				members = append(members, k)
			}
		}
		for i := range members {
			c.Run[i] = runs.FingerprintOf(&members[i])
		}

		s.applyChanges(node, AppendChange(nil, anchor, c))
		if model[anchor] = members; c.Parts.IsEmpty() {
			delete(model, anchor)
		}
	}

	restored := restoredCopy(t, s)
	want, listed := map[ids.BlockKey]int{}, slices.Concat(slices.Collect(maps.Values(model))...)
	for _, k := range listed {
		want[k]++
	}
	for _, s := range []*State{s, restored} {
		for i := range 2 * blocks {
			k, got := memberKey(byte(i%2), i/2), 0
			if s.Find([]ids.BlockKey{k}, func(int, Holder, bool) { got++ }); got != want[k] {
				t.Fatalf("block %v is in %d claims, want %d", k, got, want[k])
			}
		}

		entries := 0
		for _, shard := range s.claims.members.shards[:] {
			entries += shard.used
		}
		if entries != len(listed) {
			t.Errorf("the index has %d entries, want %d", entries, len(listed))
		}
	}
}

// A tenant can search for blocks with one fingerprint. That must not multiply the work of a lookup.
func TestEqualFingerprintsBoundALookup(t *testing.T) {
	s, block := stateWithClaims(0), memberKey(0, 0)
	c := runs.Claim{Parts: paging.PartsOf(0), Run: runs.Members{runs.FingerprintOf(&block)}}
	for i := range 1000 {
		s.applyChanges(s.nodes[s.Nodes()[0].ID], AppendChange(nil, ids.BlockKey{byte(i), byte(i >> 8), 1}, c))
	}

	visited := 0
	if s.Find([]ids.BlockKey{block}, func(int, Holder, bool) { visited++ }); visited != maxHints {
		t.Errorf("a lookup visited %d claims, want %d", visited, maxHints)
	}
}

// A tenant can also search for anchors with one prefix. They are all found, but a lookup of a block inside
// their runs reads only some.
func TestEqualPrefixesBoundALookup(t *testing.T) {
	s, block := stateWithClaims(0), memberKey(0, 0)
	c := runs.Claim{Parts: paging.PartsOf(0), Run: runs.Members{runs.FingerprintOf(&block)}}
	var anchors []ids.BlockKey
	for i := range 2 * maxListingProbes {
		anchors = append(anchors, ids.BlockKey{7, 7, byte(i >> 8), byte(i)})
		s.applyChanges(s.nodes[s.Nodes()[0].ID], AppendChange(nil, anchors[i], c))
	}

	found, visited := 0, 0
	s.Find(anchors, func(int, Holder, bool) { found++ })
	s.Find([]ids.BlockKey{block}, func(int, Holder, bool) { visited++ })
	if found != len(anchors) || visited != maxListingProbes {
		t.Errorf(
			"found %d of %d anchors, and visited %d claims, want %d",
			found,
			len(anchors),
			visited,
			maxListingProbes,
		)
	}
}

// BenchmarkFindInRuns looks up 512 blocks, of which half are absent, among the runs of four full servers.
func BenchmarkFindInRuns(b *testing.B) {
	const claims = 720_000
	keyOf := func(i int) ids.BlockKey {
		k := statetest.SpreadKey(i)
		clear(k[10:14]) // one tenant
		return k
	}

	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	s, start := stateWithClaims(0), time.Now()
	node := s.nodes[s.Nodes()[0].ID]
	for i := range claims {
		c := claim{key: keyOf(i * paging.RunBlocks), parts: 1, tag: node.number}
		for j := range c.run {
			k := keyOf(i*paging.RunBlocks + j + 1)
			c.run[j] = runs.FingerprintOf(&k)
		}
		s.setClaim(node, c)
	}
	fillTime := time.Since(start)
	runtime.GC()
	runtime.ReadMemStats(&after)

	keys := make([]ids.BlockKey, 512)
	for b.Loop() {
		first, found := rand.IntN(claims*paging.RunBlocks-len(keys)), 0
		for i := range keys {
			keys[i] = keyOf(first + i + i/256*claims*paging.RunBlocks)
		}
		if s.Find(keys, func(int, Holder, bool) { found++ }); found < 256 {
			b.Fatal("a present block was not found")
		}
	}
	b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/claims, "bytes/claim")
	b.ReportMetric(float64(fillTime)/claims, "ns/claim")
}

// stateWithClaims returns a state in which one node has n claims.
func stateWithClaims(n int) *State {
	s := New(1 << 40)
	node := &claimingNode{id: statetest.NodeID(1), incarnation: 1}
	mt := &modelTest{nodes: []*claimingNode{node}, replicas: []*State{s}, r: rand.New(rand.NewPCG(1, 1))}
	mt.apply(mt.joinCommand(0))
	var b []byte
	for i := range n {
		b = AppendChange(b, statetest.SpreadKey(i), runs.Claim{Parts: paging.PartMask(1)})
		if len(b) == MaxBatchChanges*ChangeBytes || i == n-1 {
			node.sequence++
			mt.apply(statetest.ClaimBatch(node.id, node.incarnation, node.sequence, b))
			b = b[:0]
		}
	}
	return s
}

// BenchmarkLocate512 looks up 512 random existing blocks in tables of 1M and 5M.
func BenchmarkLocate512(b *testing.B) {
	b.Run("1M", func(b *testing.B) { benchmarkLocate(b, 1_000_000) })
	b.Run("5M", func(b *testing.B) { benchmarkLocate(b, 5_000_000) })
}

// benchmarkLocate measures lookups and memory use in a table with the given number of claims.
func benchmarkLocate(b *testing.B, claims int) {
	var before, after runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&before)
	s := stateWithClaims(claims)
	runtime.GC()
	runtime.ReadMemStats(&after)
	r := rand.New(rand.NewPCG(1, 2))
	keys := make([]ids.BlockKey, 1<<20)
	for i := range keys {
		keys[i] = statetest.SpreadKey(r.IntN(claims))
	}

	b.ReportAllocs()
	offset := 0
	for b.Loop() {
		found := 0
		s.Find(keys[offset:offset+512], func(int, Holder, bool) { found++ })
		if found != 512 {
			b.Fatal("a present block was not found")
		}
		offset = (offset + 512) % len(keys)
	}
	b.ReportMetric(float64(after.HeapAlloc-before.HeapAlloc)/float64(claims), "bytes/claim")
}

// BenchmarkApplyBatch4096 applies large batches to 1 M claims, and to 5 M during a snapshot.
func BenchmarkApplyBatch4096(b *testing.B) {
	b.Run("1M", func(b *testing.B) { benchmarkApply(b, 1_000_000, false) })
	b.Run("5M-snapshot", func(b *testing.B) { benchmarkApply(b, 5_000_000, true) })
}

// benchmarkApply measures full batches. If duringSnapshot is set, a snapshot is open during each
// one.
func benchmarkApply(b *testing.B, claims int, duringSnapshot bool) {
	s := stateWithClaims(claims)
	node := &claimingNode{id: statetest.NodeID(1), incarnation: 1, sequence: s.Nodes()[0].Sequence}
	r := rand.New(rand.NewPCG(1, 2))
	var batches [2][]byte // alternating batches that overwrite each other
	for range MaxBatchChanges {
		k := statetest.SpreadKey(r.IntN(2 * claims))
		for i := range batches {
			batches[i] = AppendChange(batches[i], k, runs.Claim{Parts: paging.PartsOf(i)})
		}
	}

	b.ReportAllocs()
	for b.Loop() {
		var snap *Snapshot
		if duringSnapshot {
			snap = s.Snapshot()
		}

		node.sequence++
		r, err := s.Apply(statetest.ClaimBatch(node.id, node.incarnation, node.sequence, batches[node.sequence%2]))
		if r != OK || err != nil {
			b.Fatal(r, err)
		}
		if duringSnapshot {
			snap.Close()
		}
	}
}

// crowdedShardState returns a state in which all of the given number of claims share one shard.
func crowdedShardState(claims int) *State {
	s := stateWithClaims(1)
	node := s.nodesByNumber[s.Nodes()[0].number]
	for i := range claims {
		key := statetest.SpreadKey(i)
		key[15] = 7 // selects the shard
		s.setClaim(node, claim{key: key, tag: node.number, parts: 1})
	}
	return s
}

// A shard with this many claims needs several snapshot records, which Restore must join.
func TestRestoreCrowdedShard(t *testing.T) {
	s := crowdedShardState(100_000)
	var snapshot bytes.Buffer
	if err := s.Snapshot().Write(&snapshot); err != nil {
		t.Fatal(err)
	}

	restored, err := Restore(&snapshot, s.MaxClaims())
	if err != nil {
		t.Fatal(err)
	}
	if restored.Claims() != s.Claims() || restored.Hash() != s.Hash() {
		t.Errorf("the restored state differs: %d claims, want %d", restored.Claims(), s.Claims())
	}
}

// BenchmarkRestoreCrowdedShard compares Restore with inserting the same claims in random order. The
// ratio stays small only if Restore bulk-loads, because inserting sorted claims is quadratic.
func BenchmarkRestoreCrowdedShard(b *testing.B) {
	start := time.Now()
	s := crowdedShardState(100_000)
	insertTime := time.Since(start)

	var snapshot bytes.Buffer
	if err := s.Snapshot().Write(&snapshot); err != nil {
		b.Fatal(err)
	}

	for b.Loop() {
		if _, err := Restore(bytes.NewReader(snapshot.Bytes()), s.MaxClaims()); err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric(float64(b.Elapsed())/float64(b.N)/float64(insertTime), "x-insert")
}
