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

	"github.com/kvtier/kvtier/server/cluster/clustertest"

	"github.com/anishathalye/porcupine"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/migrate"
	"github.com/kvtier/kvtier/tier"
)

// process is what runs at a node.
type process struct {
	m *Manager
	n *cluster.Node
	h *tier.Hierarchy
}

// recorder collects a history. Its clock orders what happens at one instant of fake time
// too.
type recorder struct {
	w     *world
	seed  uint64
	until int // so many operations
	runs  [linearNodes]atomic.Pointer[process]
	tag   atomic.Uint32 // of the last block

	mu    sync.Mutex
	clock int64
	ops   []porcupine.Operation
	byHow [reads + 1][2]int // of each verb, those that are sure and those that are not

	moving [linearSessions]sync.Mutex // one asks for moves of it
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

// add notes a call that has ended, or, where until is set, one whose end is then.
func (r *recorder) add(client int, call int64, q ask, a told) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.clock++
	sure := 0
	if !a.sure {
		sure = 1
	}
	r.byHow[q.verb][sure]++
	r.ops = append(r.ops, porcupine.Operation{ClientId: client, Input: q, Output: a, Call: call, Return: r.clock})
}

// client is one that asks for what is to be done with a session.
type client struct {
	*recorder
	id, session int
	name        string
	random      *rand.Rand
	open        []pending // calls of which it is not known what they did
}

type pending struct {
	call int64
	q    ask
}

// refused reports whether an error says that nothing was done, and nothing will be.
func refused(err error) bool {
	for _, is := range []error{paging.ErrFrozen, paging.ErrMoved, paging.ErrNotFound, paging.ErrInvalid, paging.ErrNoSpace, paging.ErrOverQuota, paging.ErrUnknownNamespace} {
		if errors.Is(err, is) {
			return true
		}
	}
	return false
}

// try makes a call until it is known what it did, or n times.
func (c *client) try(n int, q ask, do func(ctx context.Context, p *process) (told, error)) (a told, err error) {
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
			if q.verb == opens || q.verb == brings { // what it opened may be somebody else's by now
				c.add(c.id, call, q, told{})
			}
			return a, err
		}
		c.open = append(c.open, pending{call, q})
		time.Sleep(time.Duration(c.random.IntN(300)) * time.Millisecond)
	}
	return a, err
}

// run asks at random.
func (c *client) run() {
	at := c.random.IntN(linearNodes)
	for !c.done() {
		time.Sleep(time.Duration(c.random.IntN(400)) * time.Millisecond)
		c.read()
		if c.random.IntN(8) == 0 {
			at = c.random.IntN(linearNodes)
		}
		p := c.runs[at].Load()
		if p == nil {
			at = c.random.IntN(linearNodes)
			continue
		}
		switch n := c.random.IntN(100); {
		case n < 60:
			c.append(at, p)
		case n < 80:
			v := opens
			if c.random.IntN(3) == 0 {
				v = brings
			}
			c.openAt(at, v)
		case n < 98:
			c.move(p, c.random.IntN(linearNodes))
		default:
			q := ask{session: c.session, verb: closes, node: at}
			_, _ = c.try(3, q, func(ctx context.Context, p *process) (told, error) {
				_, err := p.m.CloseSession(ctx, &kvtierv1.CloseSessionRequest{Session: c.name, Tenant: "t"})
				return told{sure: true}, err
			})
		}
		if x := p.m.record("t/" + c.name); x != nil && c.random.IntN(3) > 0 {
			at = c.w.indexOf(x)
		}
	}
	c.settle()
}

// settle notes what is not known of calls: by now it was done, or never will be, as this
// client has seen the end of the cluster's troubles.
func (c *client) settle() {
	for _, x := range c.open {
		c.mu.Lock()
		c.byHow[x.q.verb][1]++
		c.ops = append(c.ops, porcupine.Operation{ClientId: c.id, Input: x.q, Output: told{}, Call: x.call, Return: math.MaxInt64})
		c.mu.Unlock()
	}
}

// append adds to what the node has of the chain.
func (c *client) append(at int, p *process) {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	_, names, err := p.m.Names(ctx, "t", c.name, 0, 0)
	cancel()
	if err != nil {
		return
	}
	blocks := make([]byte, 0, 12)
	for range 1 + c.random.IntN(3) {
		blocks = binary.BigEndian.AppendUint32(blocks, c.tag.Add(1))
	}
	q := ask{session: c.session, verb: appends, node: at, first: len(names), blocks: string(blocks)}
	if c.random.IntN(4) == 0 && q.first > 0 { // some of it is there already
		q.first--
		q.blocks = tagsOf(names[q.first:]) + q.blocks
	}
	fresh := namesOfTags(q.first, q.blocks)
	c.w.Nodes[at].storeSome(p, fresh, q.first)
	_, _ = c.try(1+c.random.IntN(3), q, func(ctx context.Context, p *process) (told, error) {
		a, err := p.m.Append(ctx, &kvtierv1.AppendSessionRequest{Session: c.name, Tenant: "t", FirstBlock: uint64(q.first), BlockHashes: packNames(fresh)})
		return told{sure: true, blocks: int(a.GetBlocks()), epoch: a.GetEpoch()}, err
	})
}

// storeSome stores blocks at a node that may be stopped meanwhile.
func (m *machine) storeSome(p *process, names []paging.BlockHash, first int) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	a, out, _, err := p.h.Reserve(ctx, tier.ReserveRequest{Namespace: m.w.NamespaceID, Hashes: names, First: first, Deadline: time.Now().Add(time.Second)})
	if err != nil || a == nil {
		return
	}
	defer a.Abort()
	var rows []tier.CommitRow
	for i, o := range out {
		if o == paging.OutcomeGranted {
			rows = append(rows, tier.CommitRow{Row: i, Src: [][]byte{clustertest.Page(m.w.NamespaceID, names[i])}})
		}
	}
	_, _ = a.Commit(ctx, rows, tier.CommitOptions{}) // what is not stored is absent
}

func (c *client) openAt(at int, v verb) {
	q := ask{session: c.session, verb: v, node: at}
	if v == brings && !c.moving[c.session].TryLock() {
		return
	}
	_, _ = c.try(2, q, func(ctx context.Context, p *process) (told, error) {
		r := &kvtierv1.OpenSessionRequest{Session: c.name, Tenant: "t", NamespaceId: c.w.NamespaceID[:]}
		if v == brings {
			r.Elsewhere = kvtierv1.Elsewhere_ELSEWHERE_BRING
		}
		a, err := p.m.Open(ctx, r)
		return told{sure: true, epoch: a.GetSession().GetEpoch(), takenOver: a.GetTakenOver(), lost: int(a.GetLostBlocks())}, err
	})
	if v == brings {
		c.moving[c.session].Unlock()
	}
}

// move asks any node to move the session, and sometimes cancels that.
func (c *client) move(p *process, to int) {
	if !c.moving[c.session].TryLock() {
		return
	}
	defer c.moving[c.session].Unlock()
	q := ask{session: c.session, verb: migrates, node: to}
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	call := c.tick()
	var last *kvtierv1.MoveProgress
	begun := false
	err := p.m.Migrate(ctx, &kvtierv1.MigrateSessionRequest{Session: c.name, Tenant: "t", To: fmt.Sprint("node", to)}, func(a *kvtierv1.MigrateSessionResponse) error {
		begun = true
		last = a.GetProgress()
		if c.random.IntN(8) == 0 {
			_, _ = p.m.CancelMigration(ctx, &kvtierv1.CancelMigrationRequest{Session: c.name, Tenant: "t"})
		}
		return nil
	})
	switch {
	case err == nil && last.GetState() == migrate.Done.String() && last.GetPause() != nil: // else it is told by the record
		c.add(c.id, call, q, told{sure: true})
	case !begun && refused(err):
	default: // also one that was given up: its prepare may come late, and its node go on with it after a restart
		c.open = append(c.open, pending{call, q})
	}
}

// read asks whoever believes that it leads.
func (c *client) read() {
	p := c.runs[c.random.IntN(linearNodes)].Load()
	if p == nil {
		return
	}
	a := told{sure: true}
	call := c.tick()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	err := p.n.Directory().ReadLatest(ctx, func(s *directory.State) {
		x, ok := s.Session("t/" + c.name)
		if a.exists = ok; ok {
			end := endOf(x.GetChain())
			a.owner, a.epoch, a.blocks, a.hash = c.w.indexOf(x), x.GetEpoch(), int(end.Blocks), end.Hash
		}
	})
	if err == nil {
		c.add(c.id, call, ask{session: c.session, verb: reads}, a)
	}
}

// indexOf is the index of a session's owner.
func (w *world) indexOf(x *directory.Session) int { return int(x.GetOwner()[0]) - 1 }

// disturb kills nodes, cuts, slows and resets links and hangs disks, one trouble at a
// time.
func (r *recorder) disturb() {
	random := rand.New(rand.NewPCG(r.seed, 300))
	pause := func(least, more int) { time.Sleep(time.Duration(least+random.IntN(more)) * time.Millisecond) }
	for round := random.IntN(5); !r.done(); round++ {
		pause(500, 1500)
		victim := random.IntN(linearNodes)
		if l := r.w.Leader(); random.IntN(2) == 0 {
			victim = l.Index
		}
		m := r.w.Nodes[victim]
		switch round % 5 {
		case 0:
			r.runs[victim].Store(nil)
			m.Crash()
			if random.IntN(2) == 0 {
				pause(12_000, 4_000) // it is taken for dead
			} else {
				pause(100, 1000)
			}
			m.Start()
			r.runs[victim].Store(&process{m.m, m.Cluster, m.Tiers})
		case 1:
			r.w.Net.Isolate(victim, linearNodes, true)
			pause(500, 1500)
		case 2:
			other := (victim + 1 + random.IntN(linearNodes-1)) % linearNodes
			r.w.Net.SetCut(victim, other, true)
			pause(500, 3000)
		case 3:
			m.Raft.Hang(true)
			pause(500, 4000)
			m.Raft.Hang(false)
		default:
			other := (victim + 1 + random.IntN(linearNodes-1)) % linearNodes
			r.w.Net.SetDelay(victim, other, 50*time.Millisecond)
			pause(200, 1000)
			r.w.Net.Reset(victim, other)
			pause(200, 1000)
		}
		r.w.Net.Heal()
		r.w.Eventually(40*time.Second, "all is well again", func() bool {
			for _, m := range r.w.Nodes {
				for _, o := range r.w.Nodes {
					if !m.m.serves(o.ID) || m != o && !m.Cluster.Reachable(o.ID) {
						return false
					}
				}
			}
			return true
		})
	}
}

// linearHistory runs a troubled cluster until a history of so many operations was made,
// and checks what is left of it.
func linearHistory(t *testing.T, seed uint64, operations int) (history []porcupine.Operation) {
	inWorld(t, linearNodes, func(w *world) { w.RAMMiB = 8 }, func(t *testing.T, w *world) {
		r := &recorder{w: w, seed: seed, until: operations}
		for i, m := range w.Nodes {
			r.runs[i].Store(&process{m.m, m.Cluster, m.Tiers})
		}
		var clients sync.WaitGroup
		for i := range linearSessions * linearClients {
			c := &client{recorder: r, id: i, session: i % linearSessions, name: fmt.Sprint("s", i%linearSessions), random: rand.New(rand.NewPCG(seed, uint64(i)))}
			clients.Go(c.run)
		}
		r.disturb()
		clients.Wait()
		r.finish(t)
		history = r.ops
		t.Logf("seed %d: sure and not: appends %v, opens %v, opens that bring %v, moves %v, closes %v, reads %v", seed,
			r.byHow[appends], r.byHow[opens], r.byHow[brings], r.byHow[migrates], r.byHow[closes], r.byHow[reads])
	})
	return history
}

// finish reads each session once more, when all is quiet, and checks that it has one
// owner, that its names are kept, and that no byte is wrong.
func (r *recorder) finish(t *testing.T) {
	r.w.idleWithin(defaultMove + time.Minute) // nobody waits for some of the moves, and they may take so long
	for i := range linearSessions {
		name := fmt.Sprint("s", i)
		c := &client{recorder: r, id: linearSessions*linearClients + i, session: i, name: name, random: rand.New(rand.NewPCG(r.seed, uint64(i)))}
		for range 100 {
			c.read()
		}
		var m *machine
		var names []paging.BlockHash
		r.w.Eventually(40*time.Second, "the names of "+name, func() (ok bool) {
			x := r.w.Nodes[0].m.record("t/" + name)
			if m = nil; x.GetChain().GetBlocks() == 0 {
				return true
			}
			m = r.w.Nodes[r.w.indexOf(x)]
			n, err := m.names(name)
			names = n
			return err == nil && uint64(len(n)) == x.GetChain().GetBlocks() && hashOf(tagsOf(n)) == endOf(x.GetChain()).Hash
		})
		if m == nil {
			continue
		}
		r.w.ended(name, m, names)
	}
}
