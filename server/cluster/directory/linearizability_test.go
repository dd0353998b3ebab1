package directory

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/anishathalye/porcupine"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// These tests record a history of concurrent claim writes and linearizable reads while faults are
// injected, and check it with the porcupine linearizability checker. An owner is a simulated node
// that writes claims.

// Sizes of a history.
const (
	historyOwners  = 4
	historyReaders = 3
	historyKeys    = 24
)

// firstOwnerID is the node number of owner 0.
const firstOwnerID = 60

// blockClaims is what each owner claims of one block.
type blockClaims [historyOwners]paging.PartSet

// access is a write of one node's claim on a block, or a read of all claims on it.
type access struct {
	key   int
	write bool
	owner int
	parts paging.PartSet
}

// claimsModel is the sequential specification: a read returns each owner's last write of the block.
var claimsModel = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		byKey := make([][]porcupine.Operation, historyKeys)
		for _, op := range history {
			key := op.Input.(access).key
			byKey[key] = append(byKey[key], op)
		}
		return byKey
	},
	Init: func() any { return blockClaims{} },
	Step: func(state, input, output any) (bool, any) {
		claims := state.(blockClaims)
		a := input.(access)
		if !a.write {
			return output.(blockClaims) == claims, claims
		}
		claims[a.owner] = a.parts
		return true, claims
	},
}

// countViolations counts the blocks whose part of a history is not linearizable.
func countViolations(history []porcupine.Operation) int {
	n := 0
	for _, part := range claimsModel.Partition(history) {
		if !porcupine.CheckOperations(claimsModel, part) {
			n++
		}
	}
	return n
}

// recorder collects a history. Its logical clock also orders events at the same fake time.
type recorder struct {
	tc      *testCluster
	seed    uint64
	wantOps int // number of operations to record

	mu    sync.Mutex
	clock int64
	ops   []porcupine.Operation

	faultCounts [4]int // by kind of fault; owned by injectFaults
}

// tick advances the logical clock and returns its value.
func (r *recorder) tick() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clock++
	return r.clock
}

// done reports whether enough operations have been recorded.
func (r *recorder) done() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.ops) >= r.wantOps
}

// add records operations that started at the logical time call and have just finished together.
// outputs is nil for writes.
func (r *recorder) add(client int, call int64, accesses []access, outputs []blockClaims) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clock++
	for i, a := range accesses {
		op := porcupine.Operation{ClientId: client, Input: a, Call: call, Return: r.clock}
		if outputs != nil {
			op.Output = outputs[i]
		}
		r.ops = append(r.ops, op)
	}
}

// historyKey returns the key of block i of a history.
func historyKey(i int) ids.BlockKey { return statetest.SpreadKey(1000 + i) }

// anyNode returns a random running node.
func (r *recorder) anyNode(random *rand.Rand) *Directory {
	up := r.tc.upNodes()
	if len(up) == 0 {
		return nil
	}
	return up[random.IntN(len(up))].dir
}

// proposeUntilKnown retries a command on random nodes until its outcome is known.
func (r *recorder) proposeUntilKnown(random *rand.Rand, c *kvtierv1.DirectoryCommand) dirstate.Result {
	for {
		d := r.anyNode(random)
		if d != nil {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			res, err := d.Propose(ctx, c)
			cancel()
			if err == nil {
				return res
			}
			if !errors.Is(err, paging.ErrUnavailable) && !errors.Is(err, paging.ErrClosed) {
				panic(err)
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// runOwner claims and releases blocks. It also replays old batches, including some from before a
// restart.
func (r *recorder) runOwner(t *testing.T, i int) {
	random := rand.New(rand.NewPCG(r.seed, uint64(100+i)))
	owner := &claimingNode{id: statetest.NodeID(firstOwnerID + i), incarnation: 1}
	if res := r.proposeUntilKnown(random, statetest.Join(owner.id, 1, "owner")); res != dirstate.OK {
		t.Errorf("join: got %v, want OK", res)
		return
	}

	var previous *kvtierv1.DirectoryCommand // the second-to-last batch
	var last *kvtierv1.DirectoryCommand
	for !r.done() {
		time.Sleep(time.Duration(random.IntN(12)) * time.Millisecond)

		// Occasionally restart. A batch of the previous incarnation must then be rejected.
		if random.IntN(400) == 0 {
			owner.incarnation++
			owner.sequence = 0
			res := r.proposeUntilKnown(random, statetest.Join(owner.id, owner.incarnation, "owner"))
			if res != dirstate.OK {
				t.Errorf("join of incarnation %d: got %v, want OK", owner.incarnation, res)
			}
			if last != nil {
				if res := r.proposeUntilKnown(random, last); res != dirstate.Stale {
					t.Errorf("batch of an older incarnation: %v, want %v", res, dirstate.Stale)
				}
			}

			previous = nil
			last = nil
			continue
		}

		// Sometimes replay an old batch, which must succeed without any effect.
		if previous != nil && random.IntN(10) == 0 {
			if res := r.proposeUntilKnown(random, previous); res != dirstate.OK {
				t.Errorf("replayed batch: %v, want %v", res, dirstate.OK)
			}
			continue
		}

		// Otherwise write up to three blocks.
		var accesses []access
		var changes []byte
		for range 1 + random.IntN(3) {
			a := access{key: random.IntN(historyKeys), write: true, owner: i, parts: paging.PartMask(random.Uint64N(4))}
			accesses = append(accesses, a)
			changes = dirstate.AppendChange(changes, historyKey(a.key), runs.Claim{Parts: a.parts})
		}

		if len(accesses) > 1 && accesses[0].key == accesses[len(accesses)-1].key {
			continue // a block appears at most once per batch
		}
		if len(accesses) > 2 && (accesses[1].key == accesses[0].key || accesses[1].key == accesses[2].key) {
			continue
		}

		c := statetest.ClaimBatch(owner.id, owner.incarnation, owner.sequence+1, changes)
		call := r.tick()
		if res := r.proposeUntilKnown(random, c); res != dirstate.OK {
			t.Errorf("batch %d: got %v, want OK", owner.sequence+1, res)
			return
		}

		r.add(i, call, accesses, nil)
		owner.sequence++
		previous = last
		last = c
	}
}

// runReader tries linearizable reads on random nodes, and records those that succeed.
func (r *recorder) runReader(i int) {
	random := rand.New(rand.NewPCG(r.seed, uint64(200+i)))
	for !r.done() {
		time.Sleep(time.Duration(random.IntN(10)) * time.Millisecond)
		d := r.anyNode(random)
		if d == nil {
			continue
		}

		accesses := []access{{key: random.IntN(historyKeys)}}
		outputs := make([]blockClaims, 1)
		call := r.tick()
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		err := d.ReadLatest(ctx, func(s *dirstate.State) {
			outputs[0] = blockClaims{}
			for _, h := range s.Locate(historyKey(accesses[0].key), nil) {
				outputs[0][int(h.Node[0])-firstOwnerID] = h.Parts
			}
		})

		cancel()
		if err == nil {
			r.add(historyOwners+i, call, accesses, outputs)
		}
	}
}

// injectFaults kills leaders, cuts links and hangs disks, one fault at a time.
func (r *recorder) injectFaults(t *testing.T) {
	random := rand.New(rand.NewPCG(r.seed, 300))
	pause := func(minMillis int) { time.Sleep(time.Duration(minMillis+random.IntN(400)) * time.Millisecond) }
	for round := random.IntN(len(r.faultCounts)); !r.done(); round++ {
		pause(200)
		victim := r.pickVictim(random)
		var others []ids.NodeID
		for i := range 3 {
			if id := statetest.NodeID(i + 1); id != victim {
				others = append(others, id)
			}
		}

		kind := round % len(r.faultCounts)
		r.faultCounts[kind]++
		switch kind {
		case 0: // crash the node
			r.tc.kill(t, victim)
			pause(300)
			r.tc.start(t, victim, joinExisting)
		case 1: // isolate the node
			for _, id := range others {
				r.tc.setLinkDown(victim, id, true)
			}
			pause(500)
			for _, id := range others {
				r.tc.setLinkDown(victim, id, false)
			}
		case 2: // cut one link
			r.tc.setLinkDown(victim, others[0], true)
			pause(500)
			r.tc.setLinkDown(victim, others[0], false)
		case 3: // hang its disk
			r.tc.disk(victim).blockWrites()
			pause(3000)
			r.tc.disk(victim).unblockWrites()
		}
	}
}

// pickVictim picks a node, usually the leader.
func (r *recorder) pickVictim(random *rand.Rand) ids.NodeID {
	for _, n := range r.tc.upNodes() {
		if random.IntN(4) > 0 && n.dir.Status().Role == "leader" {
			return n.id
		}
	}
	return statetest.NodeID(1 + random.IntN(3))
}

// disk returns a node's in-memory disk.
func (tc *testCluster) disk(id ids.NodeID) *testDisk {
	tc.mu.Lock()
	defer tc.mu.Unlock()
	return tc.nodes[id].disk
}

// recordHistory records a history under faults.
func recordHistory(t *testing.T, operations int) (history []porcupine.Operation) {
	seed := testutil.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		tc := newCluster(t, 3)
		tc.awaitVoters(t, 3)
		random := rand.New(rand.NewPCG(seed, 400))
		var mu sync.Mutex
		tc.mu.Lock()
		tc.dropResponse = func() bool {
			mu.Lock()
			defer mu.Unlock()
			return random.IntN(20) == 0
		}
		tc.mu.Unlock()

		r := &recorder{tc: tc, seed: seed, wantOps: operations}
		var clients sync.WaitGroup
		for i := range historyOwners {
			clients.Go(func() { r.runOwner(t, i) })
		}

		for i := range historyReaders {
			clients.Go(func() { r.runReader(i) })
		}

		r.injectFaults(t)
		clients.Wait()
		history = r.ops
		t.Logf("%d kills, %d nodes cut off, %d links cut, %d disks hung",
			r.faultCounts[0], r.faultCounts[1], r.faultCounts[2], r.faultCounts[3])
	})
	return history
}

// Claims, releases and reads stay linearizable under crashes, partitions, hung disks and lost
// responses.
func TestLinearizable(t *testing.T) {
	t.Parallel()
	history := recordHistory(t, testutil.Rounds(2000, 12_000))
	reads := 0
	for _, op := range history {
		if !op.Input.(access).write {
			reads++
		}
	}

	t.Logf("%d operations, %d of them reads", len(history), reads)
	if reads < len(history)/10 || reads > len(history)*9/10 {
		t.Errorf("%d of %d operations are reads, want 10%% to 90%%", reads, len(history))
	}
	if n := countViolations(history); n != 0 {
		t.Errorf("%d of %d blocks are not linearizable", n, historyKeys)
	}
}

// The checker rejects known-bad histories.
func TestViolationsAreFound(t *testing.T) {
	// set and get return operations that start at logical time call and finish at ret.
	set := func(call, ret int64, parts paging.PartSet) porcupine.Operation {
		return porcupine.Operation{Input: access{write: true, parts: parts}, Call: call, Return: ret}
	}

	get := func(call, ret int64, parts paging.PartSet) porcupine.Operation {
		return porcupine.Operation{Input: access{}, Output: blockClaims{parts}, Call: call, Return: ret}
	}

	// The first history has no violation, and the second has one.
	for want, history := range [][]porcupine.Operation{
		{ // linearizable: reads that overlap a write may see either value
			set(1, 2, paging.PartsOf(0)), get(3, 4, paging.PartsOf(0)),
			set(5, 9, paging.PartMask(2)), get(6, 7, paging.PartsOf(0)), get(8, 10, paging.PartMask(2)),
		},
		{set(1, 2, paging.PartsOf(0)), set(3, 4, paging.PartMask(2)), get(5, 6, paging.PartsOf(0))}, // a stale read
	} {
		if got := countViolations(history); got != want {
			t.Errorf("%d violations, want %d in %s", got, want, fmt.Sprint(history))
		}
	}
}
