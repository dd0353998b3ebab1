package sessions

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/anishathalye/porcupine"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/sessions/migrate"
	"github.com/kvtier/kvtier/tier"
)

// This file records histories for the linearizability tests. Concurrent clients issue random
// session operations while faults are injected, and each call is logged with its start, its end and
// its result. linearizability_test.go has the model that checks them.

// process is one run of a node, from a start to the next crash.
type process struct {
	svc   *Service
	node  *cluster.Node
	tiers *tier.Hierarchy
}

// recorder collects a history. Its logical clock also orders events at the same fake time.
type recorder struct {
	tc        *testCluster
	seed      uint64
	wantOps   int                                   // number of operations to record
	processes [historyNodes]atomic.Pointer[process] // nil while the node is down
	lastTag   atomic.Uint32                         // source of the unique numbers that identify appended blocks

	mu     sync.Mutex
	clock  int64
	ops    []porcupine.Operation
	counts [opRead + 1][2]int // per kind: counts of known and unknown outcomes

	migrationLocks [historySessions]sync.Mutex // one migration request per session at a time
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

// add records a finished operation.
func (r *recorder) add(client int, call int64, input opInput, output opOutput) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clock++
	column := 0
	if !output.known {
		column = 1
	}
	r.counts[input.kind][column]++
	r.ops = append(r.ops,
		porcupine.Operation{ClientId: client, Input: input, Output: output, Call: call, Return: r.clock})
}

// client issues random operations on one session.
type client struct {
	*recorder
	id, session int
	name        string
	random      *rand.Rand
	unknown     []unknownOp // operations with unknown outcomes
}

// unknownOp is an operation that may or may not have taken effect. call is its logical start time.
type unknownOp struct {
	call  int64
	input opInput
}

// hadNoEffect reports whether err guarantees that the operation had no effect.
func hadNoEffect(err error) bool {
	for _, sentinel := range []error{
		paging.ErrFrozen, paging.ErrMoved, paging.ErrNotFound, paging.ErrInvalid,
		paging.ErrNoSpace, paging.ErrOverQuota, paging.ErrUnknownNamespace,
	} {
		if errors.Is(err, sentinel) {
			return true
		}
	}
	return false
}

// callUntilKnown repeats a call up to attempts times, until its outcome is known.
func (c *client) callUntilKnown(
	attempts int,
	input opInput,
	do func(ctx context.Context, p *process) (opOutput, error),
) (output opOutput, err error) {
	for range attempts {
		p := c.processes[input.node].Load()
		if p == nil {
			return output, paging.ErrClosed
		}

		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		call := c.tick()
		output, err = do(ctx, p)
		cancel()
		switch {
		case err == nil:
			c.add(c.id, call, input, output)
			return output, nil
		case hadNoEffect(err):
			if input.kind == opOpen || input.kind == opOpenMigrate { // another node may have taken the session since
				c.add(c.id, call, input, opOutput{})
			}
			return output, err
		}
		c.unknown = append(c.unknown, unknownOp{call, input})
		time.Sleep(time.Duration(c.random.IntN(300)) * time.Millisecond)
	}
	return output, err
}

// run issues random operations until the history is complete. It usually follows the session's
// owner.
func (c *client) run() {
	node := c.random.IntN(historyNodes)
	for !c.done() {
		time.Sleep(time.Duration(c.random.IntN(400)) * time.Millisecond)
		c.read()
		if c.random.IntN(8) == 0 {
			node = c.random.IntN(historyNodes)
		}

		p := c.processes[node].Load()
		if p == nil {
			node = c.random.IntN(historyNodes)
			continue
		}

		switch n := c.random.IntN(100); {
		case n < 60:
			c.append(node, p)
		case n < 80:
			kind := opOpen
			if c.random.IntN(3) == 0 {
				kind = opOpenMigrate
			}
			c.openAt(node, kind)
		case n < 98:
			c.migrate(p, c.random.IntN(historyNodes))
		default:
			input := opInput{session: c.session, kind: opClose, node: node}
			_, _ = c.callUntilKnown(3, input, func(ctx context.Context, p *process) (opOutput, error) {
				_, err := p.svc.CloseSession(ctx, &kvtierv1.CloseSessionRequest{Session: c.name, Tenant: "t"})
				return opOutput{known: true}, err
			})
		}

		if rec := p.svc.records.get("t/" + c.name); rec != nil && c.random.IntN(3) > 0 {
			node = c.tc.ownerIndex(rec)
		}
	}
	c.flushUnknown()
}

// flushUnknown records the operations with unknown outcomes. They get an infinite return time, so
// the checker may order them anywhere after their start.
func (c *client) flushUnknown() {
	for _, op := range c.unknown {
		c.mu.Lock()
		c.counts[op.input.kind][1]++
		c.ops = append(c.ops, porcupine.Operation{
			ClientId: c.id,
			Input:    op.input,
			Output:   opOutput{},
			Call:     op.call,
			Return:   math.MaxInt64,
		})
		c.mu.Unlock()
	}
}

// append reads the chain from a node and appends up to three new blocks to it there.
func (c *client) append(node int, p *process) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	hashes, err := readChain(ctx, p.svc, c.name)
	cancel()
	if err != nil {
		return
	}

	blocks := make([]byte, 0, 12)
	for range 1 + c.random.IntN(3) {
		blocks = binary.BigEndian.AppendUint32(blocks, c.lastTag.Add(1))
	}

	input := opInput{session: c.session, kind: opAppend, node: node, first: len(hashes), blocks: string(blocks)}
	if c.random.IntN(4) == 0 && input.first > 0 { // overlap the existing chain
		input.first--
		input.blocks = tagsOf(hashes[input.first:]) + input.blocks
	}

	toAppend := hashesOfTags(input.first, input.blocks)
	c.tc.Nodes[node].storeBestEffort(p, toAppend, input.first)
	_, _ = c.callUntilKnown(1+c.random.IntN(3), input, func(ctx context.Context, p *process) (opOutput, error) {
		resp, err := p.svc.Append(ctx, &kvtierv1.AppendSessionRequest{
			Session:     c.name,
			Tenant:      "t",
			FirstBlock:  uint64(input.first),
			BlockHashes: paging.PackHashes(toAppend),
		})
		return opOutput{known: true, blocks: int(resp.GetBlocks()), epoch: resp.GetEpoch()}, err
	})
}

// storeBestEffort stores blocks at a node that may be stopped meanwhile.
func (m *testNode) storeBestEffort(p *process, hashes []paging.BlockHash, first int) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()

	reservation, outcomes, _, err := p.tiers.Reserve(ctx, tier.ReserveRequest{
		Namespace:  m.tc.NamespaceID,
		Hashes:     hashes,
		FirstBlock: first,
		Deadline:   time.Now().Add(time.Second),
	})
	if err != nil || reservation == nil {
		return
	}
	defer reservation.Abort()

	var rows []tier.CommitRow
	for i, o := range outcomes {
		if o == paging.OutcomeReserved {
			rows = append(rows, tier.CommitRow{Row: i, Src: [][]byte{clustertest.Page(m.tc.NamespaceID, hashes[i])}})
		}
	}
	_, _ = reservation.Commit(ctx, rows, tier.CommitOptions{}) // best effort
}

// openAt opens the session at a node. kind is opOpen or opOpenMigrate.
func (c *client) openAt(node int, kind opKind) {
	input := opInput{session: c.session, kind: kind, node: node}
	if kind == opOpenMigrate && !c.migrationLocks[c.session].TryLock() {
		return
	}

	_, _ = c.callUntilKnown(2, input, func(ctx context.Context, p *process) (opOutput, error) {
		r := &kvtierv1.OpenSessionRequest{Session: c.name, Tenant: "t", NamespaceId: c.tc.NamespaceID[:]}
		if kind == opOpenMigrate {
			r.Elsewhere = kvtierv1.Elsewhere_ELSEWHERE_MIGRATE
		}
		resp, err := p.svc.Open(ctx, r)
		return opOutput{
			known:     true,
			epoch:     resp.GetSession().GetEpoch(),
			takenOver: resp.GetTakenOver(),
			lost:      int(resp.GetLostBlocks()),
		}, err
	})

	if kind == opOpenMigrate {
		c.migrationLocks[c.session].Unlock()
	}
}

// migrate asks any node to migrate the session, and sometimes cancels the migration. Only
// migrations to node 0 pin the session, so that opens can usually still move it.
func (c *client) migrate(p *process, to int) {
	if !c.migrationLocks[c.session].TryLock() {
		return
	}
	defer c.migrationLocks[c.session].Unlock()

	input := opInput{session: c.session, kind: opMigrate, node: to}
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()

	call := c.tick()
	var last *kvtierv1.MigrationProgress
	started := false
	err := p.svc.Migrate(
		ctx,
		&kvtierv1.MigrateSessionRequest{
			Session:        c.name,
			Tenant:         "t",
			To:             fmt.Sprint("node", to),
			FollowsRequest: to != 0,
		},
		func(resp *kvtierv1.MigrateSessionResponse) error {
			started = true
			last = resp.GetProgress()
			if c.random.IntN(8) == 0 {
				_, _ = p.svc.CancelMigration(ctx, &kvtierv1.CancelMigrationRequest{Session: c.name, Tenant: "t"})
			}
			return nil
		},
	)
	switch {
	// Only the source reports a pause. Without one, the outcome was inferred and counts as unknown.
	case err == nil && last.GetState() == migrate.Done.String() && last.GetPause() != nil:
		c.add(c.id, call, input, opOutput{known: true})
	case !started && hadNoEffect(err): // nothing to record
	default: // unknown even if aborted, because a delayed prepare may resume after a restart
		c.unknown = append(c.unknown, unknownOp{call, input})
	}
}

// read tries a linearizable read on a random node, and records it if it succeeds.
func (c *client) read() {
	p := c.processes[c.random.IntN(historyNodes)].Load()
	if p == nil {
		return
	}

	output := opOutput{known: true}
	call := c.tick()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()

	err := p.node.Directory().ReadLatest(ctx, func(s *dirstate.State) {
		rec, ok := s.Session("t/" + c.name)
		output.exists = ok
		if ok {
			end := decodeChainEnd(rec.GetChain())
			output.owner = c.tc.ownerIndex(rec)
			output.epoch = rec.GetEpoch()
			output.blocks = int(end.Blocks)
			output.hash = end.Hash
		}
	})

	if err == nil {
		c.add(c.id, call, opInput{session: c.session, kind: opRead}, output)
	}
}

// ownerIndex returns the index of the node that owns a session.
func (tc *testCluster) ownerIndex(rec *dirstate.Session) int { return int(rec.GetOwner()[0]) - 1 }

// injectFaults crashes nodes, disrupts links and hangs disks, one fault at a time.
func (r *recorder) injectFaults() {
	random := rand.New(rand.NewPCG(r.seed, 300))
	pause := func(minMillis, jitterMillis int) {
		time.Sleep(time.Duration(minMillis+random.IntN(jitterMillis)) * time.Millisecond)
	}
	for round := random.IntN(5); !r.done(); round++ {
		pause(500, 1500)
		victim := random.IntN(historyNodes)
		if leader := r.tc.Leader(); random.IntN(2) == 0 {
			victim = leader.Index
		}

		m := r.tc.Nodes[victim]
		switch round % 5 {
		case 0: // crash the node
			r.processes[victim].Store(nil)
			m.Crash()
			if random.IntN(2) == 0 {
				pause(12_000, 4_000) // long enough to be marked down
			} else {
				pause(100, 1000)
			}
			m.Start()
			r.processes[victim].Store(&process{m.svc, m.Cluster, m.Tiers})
		case 1: // isolate it
			r.tc.Net.Isolate(victim, historyNodes, true)
			pause(500, 1500)
		case 2: // cut one of its links
			other := (victim + 1 + random.IntN(historyNodes-1)) % historyNodes
			r.tc.Net.SetCut(victim, other, true)
			pause(500, 3000)
		case 3: // hang its Raft disk
			m.Raft.Hang(true)
			pause(500, 4000)
			m.Raft.Hang(false)
		default: // delay one of its links, then reset it
			other := (victim + 1 + random.IntN(historyNodes-1)) % historyNodes
			r.tc.Net.SetDelay(victim, other, 50*time.Millisecond)
			pause(200, 1000)
			r.tc.Net.Reset(victim, other)
			pause(200, 1000)
		}

		r.tc.Net.Heal()
		r.tc.Eventually(40*time.Second, "the cluster to recover", func() bool {
			for _, m := range r.tc.Nodes {
				for _, o := range r.tc.Nodes {
					if !m.svc.isServing(o.ID) || (m != o && !m.Cluster.Reachable(o.ID)) {
						return false
					}
				}
			}
			return true
		})
	}
}

// recordHistory records a history under faults and checks the final state.
func recordHistory(t *testing.T, seed uint64, operations int) (history []porcupine.Operation) {
	withCluster(t, historyNodes, func(tc *testCluster) { tc.RAMMiB = 8 }, func(t *testing.T, tc *testCluster) {
		r := &recorder{tc: tc, seed: seed, wantOps: operations}
		for i, m := range tc.Nodes {
			r.processes[i].Store(&process{m.svc, m.Cluster, m.Tiers})
		}

		var clients sync.WaitGroup
		for i := range historySessions * clientsPerSession {
			c := &client{
				recorder: r,
				id:       i,
				session:  i % historySessions,
				name:     fmt.Sprint("s", i%historySessions),
				random:   rand.New(rand.NewPCG(seed, uint64(i))),
			}
			clients.Go(c.run)
		}

		r.injectFaults()
		clients.Wait()
		r.checkFinalState(t)
		history = r.ops
		t.Logf(
			"seed %d: known and unknown outcomes: appends %v, opens %v, "+
				"migrating opens %v, migrations %v, closes %v, reads %v",
			seed,
			r.counts[opAppend],
			r.counts[opOpen],
			r.counts[opOpenMigrate],
			r.counts[opMigrate],
			r.counts[opClose],
			r.counts[opRead],
		)
	})
	return history
}

// checkFinalState checks that each session ends with one owner, intact hashes and correct pages.
func (r *recorder) checkFinalState(t *testing.T) {
	r.tc.waitIdleWithin(defaultMigrationTimeout + time.Minute) // abandoned migrations may run until their deadline
	for i := range historySessions {
		name := fmt.Sprint("s", i)
		c := &client{
			recorder: r,
			id:       historySessions*clientsPerSession + i,
			session:  i,
			name:     name,
			random:   rand.New(rand.NewPCG(r.seed, uint64(i))),
		}

		for range 100 {
			c.read()
		}

		var owner *testNode
		var hashes []paging.BlockHash
		r.tc.Eventually(40*time.Second, "the hashes of "+name, func() (ok bool) {
			record := r.tc.Nodes[0].svc.records.get("t/" + name)
			owner = nil
			if record.GetChain().GetBlocks() == 0 {
				return true
			}
			owner = r.tc.Nodes[r.tc.ownerIndex(record)]
			got, err := owner.readHashes(name)
			hashes = got
			return err == nil && uint64(len(got)) == record.GetChain().GetBlocks() &&
				hashOf(tagsOf(got)) == decodeChainEnd(record.GetChain()).Hash
		})

		if owner == nil {
			continue
		}
		r.tc.checkConverged(name, owner, hashes)
	}
}
