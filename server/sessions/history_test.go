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

	dirstate "github.com/kvtier/kvtier/server/directory/state"

	"github.com/anishathalye/porcupine"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/migrate"
	"github.com/kvtier/kvtier/tier"
)

// process is one incarnation of a node.
type process struct {
	svc *Service
	n   *cluster.Node
	h   *tier.Hierarchy
}

// recorder collects a history. Its logical clock also orders events at the same fake time.
type recorder struct {
	tc    *testCluster
	seed  uint64
	until int // number of operations to record
	runs  [linearNodes]atomic.Pointer[process]
	tag   atomic.Uint32 // of the last block

	mu     sync.Mutex
	clock  int64
	ops    []porcupine.Operation
	counts [opRead + 1][2]int // per kind: counts of known and unknown outcomes

	moving [linearSessions]sync.Mutex // one migration request per session at a time
}

func (r *recorder) tick() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clock++
	return r.clock
}

func (r *recorder) done() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.ops) >= r.until
}

// add records a finished operation.
func (r *recorder) add(client int, call int64, q opInput, a opOutput) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clock++
	column := 0
	if !a.known {
		column = 1
	}
	r.counts[q.verb][column]++
	r.ops = append(r.ops, porcupine.Operation{ClientId: client, Input: q, Output: a, Call: call, Return: r.clock})
}

// client issues random operations on one session.
type client struct {
	*recorder
	id, session int
	name        string
	random      *rand.Rand
	open        []pending // operations with unknown outcomes
}

type pending struct {
	call int64
	q    opInput
}

// refused reports whether err guarantees that the operation had no effect.
func refused(err error) bool {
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

// try repeats a call up to n times, until its outcome is known.
func (c *client) try(
	n int,
	q opInput,
	do func(ctx context.Context, p *process) (opOutput, error),
) (a opOutput, err error) {
	for range n {
		p := c.runs[q.node].Load()
		if p == nil {
			return a, paging.ErrClosed
		}

		ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
		call := c.tick()
		a, err = do(ctx, p)
		cancel()
		switch {
		case err == nil:
			c.add(c.id, call, q, a)
			return a, nil
		case refused(err):
			if q.verb == opOpen || q.verb == opOpenMigrate { // another node may have taken the session since
				c.add(c.id, call, q, opOutput{})
			}
			return a, err
		}
		c.open = append(c.open, pending{call, q})
		time.Sleep(time.Duration(c.random.IntN(300)) * time.Millisecond)
	}
	return a, err
}

func (c *client) run() {
	node := c.random.IntN(linearNodes)
	for !c.done() {
		time.Sleep(time.Duration(c.random.IntN(400)) * time.Millisecond)
		c.read()
		if c.random.IntN(8) == 0 {
			node = c.random.IntN(linearNodes)
		}

		p := c.runs[node].Load()
		if p == nil {
			node = c.random.IntN(linearNodes)
			continue
		}

		switch n := c.random.IntN(100); {
		case n < 60:
			c.append(node, p)
		case n < 80:
			v := opOpen
			if c.random.IntN(3) == 0 {
				v = opOpenMigrate
			}
			c.openAt(node, v)
		case n < 98:
			c.move(p, c.random.IntN(linearNodes))
		default:
			q := opInput{session: c.session, verb: opClose, node: node}
			_, _ = c.try(3, q, func(ctx context.Context, p *process) (opOutput, error) {
				_, err := p.svc.CloseSession(ctx, &kvtierv1.CloseSessionRequest{Session: c.name, Tenant: "t"})
				return opOutput{known: true}, err
			})
		}

		if x := p.svc.records.get("t/" + c.name); x != nil && c.random.IntN(3) > 0 {
			node = c.tc.indexOf(x)
		}
	}
	c.flushUnknown()
}

// flushUnknown records the operations with unknown outcomes. The faults are over, so they can no
// longer take effect.
func (c *client) flushUnknown() {
	for _, x := range c.open {
		c.mu.Lock()
		c.counts[x.q.verb][1]++
		c.ops = append(c.ops,
			porcupine.Operation{ClientId: c.id, Input: x.q, Output: opOutput{}, Call: x.call, Return: math.MaxInt64})
		c.mu.Unlock()
	}
}

// append extends the chain as a node sees it.
func (c *client) append(node int, p *process) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	_, hashes, err := p.svc.Hashes(ctx, "t", c.name, 0, 0)
	cancel()
	if err != nil {
		return
	}

	blocks := make([]byte, 0, 12)
	for range 1 + c.random.IntN(3) {
		blocks = binary.BigEndian.AppendUint32(blocks, c.tag.Add(1))
	}

	q := opInput{session: c.session, verb: opAppend, node: node, first: len(hashes), blocks: string(blocks)}
	if c.random.IntN(4) == 0 && q.first > 0 { // overlap the existing chain
		q.first--
		q.blocks = tagsOf(hashes[q.first:]) + q.blocks
	}

	fresh := hashesOfTags(q.first, q.blocks)
	c.tc.Nodes[node].storeSome(p, fresh, q.first)
	_, _ = c.try(1+c.random.IntN(3), q, func(ctx context.Context, p *process) (opOutput, error) {
		a, err := p.svc.Append(
			ctx,
			&kvtierv1.AppendSessionRequest{
				Session:     c.name,
				Tenant:      "t",
				FirstBlock:  uint64(q.first),
				BlockHashes: paging.PackHashes(fresh),
			},
		)
		return opOutput{known: true, blocks: int(a.GetBlocks()), epoch: a.GetEpoch()}, err
	})
}

// storeSome stores blocks at a node that may be stopped meanwhile.
func (m *testNode) storeSome(p *process, hashes []paging.BlockHash, first int) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()

	a, out, _, err := p.h.Reserve(
		ctx,
		tier.ReserveRequest{
			Namespace: m.tc.NamespaceID,
			Hashes:    hashes,
			First:     first,
			Deadline:  time.Now().Add(time.Second),
		},
	)
	if err != nil || a == nil {
		return
	}
	defer a.Abort()

	var rows []tier.CommitRow
	for i, o := range out {
		if o == paging.OutcomeGranted {
			rows = append(rows, tier.CommitRow{Row: i, Src: [][]byte{clustertest.Page(m.tc.NamespaceID, hashes[i])}})
		}
	}
	_, _ = a.Commit(ctx, rows, tier.CommitOptions{}) // best effort
}

func (c *client) openAt(node int, v verb) {
	q := opInput{session: c.session, verb: v, node: node}
	if v == opOpenMigrate && !c.moving[c.session].TryLock() {
		return
	}

	_, _ = c.try(2, q, func(ctx context.Context, p *process) (opOutput, error) {
		r := &kvtierv1.OpenSessionRequest{Session: c.name, Tenant: "t", NamespaceId: c.tc.NamespaceID[:]}
		if v == opOpenMigrate {
			r.Elsewhere = kvtierv1.Elsewhere_ELSEWHERE_MIGRATE
		}
		a, err := p.svc.Open(ctx, r)
		return opOutput{
			known:     true,
			epoch:     a.GetSession().GetEpoch(),
			takenOver: a.GetTakenOver(),
			lost:      int(a.GetLostBlocks()),
		}, err
	})

	if v == opOpenMigrate {
		c.moving[c.session].Unlock()
	}
}

// move asks any node to migrate the session, and sometimes cancels that. Only migrations to node 0
// pin it, so that opens can still move it.
func (c *client) move(p *process, to int) {
	if !c.moving[c.session].TryLock() {
		return
	}
	defer c.moving[c.session].Unlock()

	q := opInput{session: c.session, verb: opMigrate, node: to}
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
		func(a *kvtierv1.MigrateSessionResponse) error {
			started = true
			last = a.GetProgress()
			if c.random.IntN(8) == 0 {
				_, _ = p.svc.CancelMigration(ctx, &kvtierv1.CancelMigrationRequest{Session: c.name, Tenant: "t"})
			}
			return nil
		},
	)
	switch {
	// Without a pause, the outcome was only inferred.
	case err == nil && last.GetState() == migrate.Done.String() && last.GetPause() != nil:
		c.add(c.id, call, q, opOutput{known: true})
	case !started && refused(err):
	default: // even an aborted one: a delayed prepare may resume after a restart
		c.open = append(c.open, pending{call, q})
	}
}

// read does a linearizable read on a node that believes it is the leader.
func (c *client) read() {
	p := c.runs[c.random.IntN(linearNodes)].Load()
	if p == nil {
		return
	}

	a := opOutput{known: true}
	call := c.tick()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()

	err := p.n.Directory().ReadLatest(ctx, func(s *dirstate.State) {
		x, ok := s.Session("t/" + c.name)
		a.exists = ok
		if ok {
			end := endOf(x.GetChain())
			a.owner = c.tc.indexOf(x)
			a.epoch = x.GetEpoch()
			a.blocks = int(end.Blocks)
			a.hash = end.Hash
		}
	})

	if err == nil {
		c.add(c.id, call, opInput{session: c.session, verb: opRead}, a)
	}
}

// indexOf is the index of a session's owner.
func (tc *testCluster) indexOf(x *dirstate.Session) int { return int(x.GetOwner()[0]) - 1 }

// injectFaults crashes nodes, disrupts links and hangs disks, one fault at a time.
func (r *recorder) injectFaults() {
	random := rand.New(rand.NewPCG(r.seed, 300))
	pause := func(minMillis, jitterMillis int) {
		time.Sleep(time.Duration(minMillis+random.IntN(jitterMillis)) * time.Millisecond)
	}
	for round := random.IntN(5); !r.done(); round++ {
		pause(500, 1500)
		victim := random.IntN(linearNodes)
		if leader := r.tc.Leader(); random.IntN(2) == 0 {
			victim = leader.Index
		}

		m := r.tc.Nodes[victim]
		switch round % 5 {
		case 0:
			r.runs[victim].Store(nil)
			m.Crash()
			if random.IntN(2) == 0 {
				pause(12_000, 4_000) // long enough to be marked down
			} else {
				pause(100, 1000)
			}
			m.Start()
			r.runs[victim].Store(&process{m.svc, m.Cluster, m.Tiers})
		case 1:
			r.tc.Net.Isolate(victim, linearNodes, true)
			pause(500, 1500)
		case 2:
			other := (victim + 1 + random.IntN(linearNodes-1)) % linearNodes
			r.tc.Net.SetCut(victim, other, true)
			pause(500, 3000)
		case 3:
			m.Raft.Hang(true)
			pause(500, 4000)
			m.Raft.Hang(false)
		default:
			other := (victim + 1 + random.IntN(linearNodes-1)) % linearNodes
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

// linearHistory records a history under faults and checks the final state.
func linearHistory(t *testing.T, seed uint64, operations int) (history []porcupine.Operation) {
	withCluster(t, linearNodes, func(tc *testCluster) { tc.RAMMiB = 8 }, func(t *testing.T, tc *testCluster) {
		r := &recorder{tc: tc, seed: seed, until: operations}
		for i, m := range tc.Nodes {
			r.runs[i].Store(&process{m.svc, m.Cluster, m.Tiers})
		}

		var clients sync.WaitGroup
		for i := range linearSessions * linearClients {
			c := &client{
				recorder: r,
				id:       i,
				session:  i % linearSessions,
				name:     fmt.Sprint("s", i%linearSessions),
				random:   rand.New(rand.NewPCG(seed, uint64(i))),
			}
			clients.Go(c.run)
		}

		r.injectFaults()
		clients.Wait()
		r.finish(t)
		history = r.ops
		t.Logf(
			"seed %d: known and unknown outcomes: appends %v, opens %v, migrating opens %v, migrations %v, closes %v, reads %v",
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

// finish checks that each session ends with one owner, intact hashes and correct pages.
func (r *recorder) finish(t *testing.T) {
	r.tc.waitIdleWithin(defaultMigrationTimeout + time.Minute) // abandoned migrations may run until their deadline
	for i := range linearSessions {
		name := fmt.Sprint("s", i)
		c := &client{
			recorder: r,
			id:       linearSessions*linearClients + i,
			session:  i,
			name:     name,
			random:   rand.New(rand.NewPCG(r.seed, uint64(i))),
		}

		for range 100 {
			c.read()
		}

		var m *testNode
		var hashes []paging.BlockHash
		r.tc.Eventually(40*time.Second, "the hashes of "+name, func() (ok bool) {
			x := r.tc.Nodes[0].svc.records.get("t/" + name)
			m = nil
			if x.GetChain().GetBlocks() == 0 {
				return true
			}
			m = r.tc.Nodes[r.tc.indexOf(x)]
			n, err := m.hashes(name)
			hashes = n
			return err == nil && uint64(len(n)) == x.GetChain().GetBlocks() &&
				hashOf(tagsOf(n)) == endOf(x.GetChain()).Hash
		})

		if m == nil {
			continue
		}
		r.tc.checkConverged(name, m, hashes)
	}
}
