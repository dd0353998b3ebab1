package directory

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/protodelim"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/server/directory/statetest"
	"github.com/kvtier/kvtier/server/placement"
)

// network connects directory replicas with in-memory pipes and injects faults. These tests cannot
// use clustertest, which is built on this package. Most of them write to the log by proposing joins
// of made-up nodes, numbered from 50.
type network struct {
	mu            sync.Mutex
	nodes         map[placement.NodeID]*testNode
	linkDown      map[[2]placement.NodeID]bool
	blackhole     map[[2]placement.NodeID]bool // links that accept data but never deliver it
	raftBlocked   map[placement.NodeID]bool    // nodes that gossip sees but Raft cannot reach
	membersDelay  time.Duration                // delay of Members
	downtime      time.Duration                // reported downtime of failed nodes
	conns         map[net.Conn][2]placement.NodeID
	dropResponse  func() bool // optional; drops the response to a forwarded command
	root          string      // if set, replicas keep real files under it
	snapshotBytes int64       // overrides Config.snapshotBytes
}

// testNode is a replica with a disk that survives restarts. It implements Peers.
type testNode struct {
	id     placement.NodeID
	net    *network
	accept chan net.Conn
	disk   *testDisk
	dir    *Directory
	up     bool
}

func (n *testNode) Accept(ctx context.Context) (net.Conn, error) {
	select {
	case c := <-n.accept:
		return c, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (n *testNode) Dial(ctx context.Context, id placement.NodeID) (net.Conn, error) {
	w := n.net
	w.mu.Lock()
	peer := w.nodes[id]
	reachable := peer != nil && peer.up && n.up && !w.linkDown[linkBetween(n.id, id)] && !w.raftBlocked[id]
	blackhole := w.blackhole[linkBetween(n.id, id)]
	w.mu.Unlock()

	if !reachable {
		return nil, fmt.Errorf("%s cannot reach %s", n.id.Short(), id.Short())
	}

	clientEnd, serverEnd := net.Pipe()
	if !blackhole {
		select {
		case peer.accept <- serverEnd:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}

	w.mu.Lock()
	w.conns[clientEnd], w.conns[serverEnd] = linkBetween(n.id, id), linkBetween(n.id, id)
	w.mu.Unlock()
	return clientEnd, nil
}

func (n *testNode) Forward(ctx context.Context, leader placement.NodeID, command []byte) (dirstate.Result, error) {
	n.net.mu.Lock()
	peer := n.net.nodes[leader]
	reachable := peer.up && !n.net.linkDown[linkBetween(n.id, leader)]
	d, dropResponse := peer.dir, n.net.dropResponse
	n.net.mu.Unlock()

	if !reachable {
		return dirstate.Invalid, errors.New("unreachable")
	}

	r, err := d.ProposeHere(ctx, command)
	if dropResponse != nil && dropResponse() {
		return dirstate.Invalid, errors.New("the answer was lost")
	}
	return r, err
}

func (n *testNode) ReplicaStatus(ctx context.Context, id placement.NodeID, confirm bool) (*ReplicaStatus, error) {
	n.net.mu.Lock()
	peer := n.net.nodes[id]
	reachable := peer.up && n.up && !n.net.linkDown[linkBetween(n.id, id)]
	d := peer.dir
	n.net.mu.Unlock()

	if !reachable {
		return nil, errors.New("unreachable")
	}
	return d.ReplicaStatus(ctx, confirm), nil
}

func (n *testNode) Members() []placement.Member {
	n.net.mu.Lock()
	slow := n.net.membersDelay
	n.net.mu.Unlock()

	time.Sleep(slow)
	n.net.mu.Lock()
	defer n.net.mu.Unlock()

	var out []placement.Member
	for id, peer := range n.net.nodes {
		m := placement.Member{ID: id, Seen: peer.up && !n.net.linkDown[linkBetween(n.id, id)]}
		if !m.Seen {
			m.Gone = n.net.downtime
		}
		out = append(out, m)
	}
	return out
}

// linkBetween returns the map key of the link between two nodes, in either direction.
func linkBetween(a, b placement.NodeID) [2]placement.NodeID {
	if string(a[:]) > string(b[:]) {
		a, b = b, a
	}
	return [2]placement.NodeID{a, b}
}

// setLinkDown cuts or restores the link between two nodes.
func (w *network) setLinkDown(a, b placement.NodeID, down bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.linkDown[linkBetween(a, b)] = down
	w.closeConnsLocked(func(p [2]placement.NodeID) bool { return p == linkBetween(a, b) })
}

// setRaftBlocked blocks or unblocks Raft traffic to a node, without affecting gossip.
func (w *network) setRaftBlocked(id placement.NodeID, blocked bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.raftBlocked[id] = blocked
	w.closeConnsLocked(func(p [2]placement.NodeID) bool { return p[0] == id || p[1] == id })
}

// setBlackhole makes a link swallow data, or restores it.
func (w *network) setBlackhole(a, b placement.NodeID, blackhole bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.blackhole[linkBetween(a, b)] = blackhole
	w.closeConnsLocked(func(p [2]placement.NodeID) bool { return p == linkBetween(a, b) })
}

// closeConnsLocked closes the connections of every link that matches. w.mu must be held.
func (w *network) closeConnsLocked(match func([2]placement.NodeID) bool) {
	for c, p := range w.conns {
		if match(p) {
			c.Close()
			delete(w.conns, c)
		}
	}
}

// newCluster starts n nodes with in-memory disks. Node 1 bootstraps the cluster.
func newCluster(t *testing.T, n int) *network {
	t.Helper()
	return newClusterIn(t, n, "")
}

// dirOf returns the path of a node's Raft files.
func (w *network) dirOf(id placement.NodeID) string {
	return filepath.Join(w.root, id.String(), "directory")
}

// newClusterIn starts n nodes that keep their files under root, or in memory if root is empty.
func newClusterIn(t *testing.T, n int, root string) *network {
	t.Helper()
	w := &network{
		root:        root,
		downtime:    time.Hour,
		nodes:       map[placement.NodeID]*testNode{},
		linkDown:    map[[2]placement.NodeID]bool{},
		blackhole:   map[[2]placement.NodeID]bool{},
		raftBlocked: map[placement.NodeID]bool{},
		conns:       map[net.Conn][2]placement.NodeID{},
	}

	for i := range n {
		id := statetest.NodeID(i + 1)
		w.add(t)
		if i == 0 {
			testutil.EventuallyWithin(t, 5*time.Second, "a first leader",
				func() bool { _, ok := w.node(id).Leader(); return ok })
		}
	}

	t.Cleanup(func() {
		for id := range w.nodes {
			w.kill(t, id)
		}
	})
	return w
}

// add starts another node. The first one bootstraps the cluster.
func (w *network) add(t *testing.T) placement.NodeID {
	t.Helper()
	w.mu.Lock()
	id := statetest.NodeID(len(w.nodes) + 1)
	w.nodes[id] = &testNode{
		id: id, net: w, accept: make(chan net.Conn, 16),
		disk: newTestDisk(),
	}
	w.mu.Unlock()
	w.start(t, id, id == statetest.NodeID(1))
	return id
}

// node returns the replica that a node runs.
func (w *network) node(id placement.NodeID) *Directory {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.nodes[id].dir
}

// configChange returns a configuration change for the replica that a node runs.
func (w *network) configChange(kind placement.ChangeKind, id placement.NodeID) placement.Change {
	return placement.Change{Kind: kind, Node: id, Instance: w.node(id).current.Load().id.instance}
}

// Values for the bootstrap parameter of start.
const bootstrapCluster, joinExisting = true, false

// nodeAfter returns another node of a three-node cluster: the next one in cyclic order.
func nodeAfter(id placement.NodeID) placement.NodeID { return statetest.NodeID(1 + int(id[0])%3) }

// start opens a node's replica on its existing disk.
func (w *network) start(t *testing.T, id placement.NodeID, bootstrap bool) {
	t.Helper()
	w.mu.Lock()
	n := w.nodes[id]
	w.mu.Unlock()

	cfg := Config{ID: id, Dir: w.dirOf(id), Peers: n, Bootstrap: bootstrap, snapshotBytes: w.snapshotBytes}
	if w.root == "" {
		cfg.Dir = t.TempDir()
		cfg.OpenStores = func(string) (*Stores, error) { return n.disk.open() }
	}
	d, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}

	w.mu.Lock()
	n.dir = d
	n.up = true
	w.mu.Unlock()
}

// kill stops a node abruptly and keeps its disk.
func (w *network) kill(t *testing.T, id placement.NodeID) {
	t.Helper()
	w.mu.Lock()
	n := w.nodes[id]
	wasUp := n.up
	n.up = false
	w.closeConnsLocked(func(p [2]placement.NodeID) bool { return p[0] == id || p[1] == id })
	w.mu.Unlock()

	if !wasUp {
		return
	}

	n.disk.unblockWrites()
	if err := n.dir.Close(); err != nil {
		t.Errorf("close node %s: %v", id.Short(), err)
	}

	for {
		select {
		case c := <-n.accept:
			c.Close()
			continue
		default:
		}
		return
	}
}

// leader waits until all running, unstalled nodes agree on a leader, and returns it.
func (w *network) leader(t *testing.T, within time.Duration) placement.NodeID {
	t.Helper()
	var leader placement.NodeID
	testutil.EventuallyWithin(t, within, "leader", func() bool {
		seen := map[placement.NodeID]bool{}
		for _, n := range w.upNodes() {
			if n.dir.Stalled() != "" {
				continue
			}
			l, ok := n.dir.Leader()
			if !ok {
				return false
			}
			seen[l] = true
			leader = l
		}
		return len(seen) == 1 && w.isUp(leader)
	})
	return leader
}

func (w *network) isUp(id placement.NodeID) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.nodes[id].up
}

// upNodes returns the running nodes in random order.
func (w *network) upNodes() []*testNode {
	w.mu.Lock()
	defer w.mu.Unlock()
	var out []*testNode
	for _, n := range w.nodes {
		if n.up {
			out = append(out, n)
		}
	}
	return out
}

// awaitVoters waits until every node sees the given number of voters. Before that, a crash could lose
// the quorum.
func (w *network) awaitVoters(t *testing.T, want int) {
	t.Helper()
	testutil.EventuallyWithin(t, 20*time.Second, fmt.Sprintf("%d voters", want), func() bool {
		w.leader(t, 10*time.Second)
		return !slices.ContainsFunc(w.upNodes(), func(n *testNode) bool { return n.dir.Status().Voters != want })
	})
}

// propose commits c through the node via, and fails the test if that takes longer than within.
func (w *network) propose(
	t *testing.T,
	via placement.NodeID,
	c *kvtierv1.DirectoryCommand,
	within time.Duration,
) dirstate.Result {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), within)
	defer cancel()
	r, err := w.node(via).Propose(ctx, c)
	if err != nil {
		t.Fatalf("propose at %s: %v", via.Short(), err)
	}
	return r
}

// awaitSameState waits until all nodes that are up hold the same state.
func (w *network) awaitSameState(t *testing.T, within time.Duration) {
	t.Helper()
	testutil.EventuallyWithin(t, within, "agreement of all replicas", func() bool {
		hashes := map[[32]byte]bool{}
		for _, n := range w.upNodes() {
			n.dir.Read(func(s *dirstate.State) { hashes[hashWithoutClock(s)] = true })
		}
		return len(hashes) == 1
	})
}

// hashWithoutClock hashes a state except for the fields that the leader's ticks keep changing.
func hashWithoutClock(s *dirstate.State) [32]byte {
	return sha256.Sum256(editSnapshot(s, func(h *kvtierv1.SnapshotHeader) {
		h.NowUnixMs = 0
		h.Applied = 0
	}))
}

// editSnapshot returns a valid snapshot of s with a modified header.
func editSnapshot(s *dirstate.State, edit func(*kvtierv1.SnapshotHeader)) []byte {
	var in, out bytes.Buffer
	err := s.Snapshot().Write(&in)
	for err == nil && in.Len() > 0 {
		record := &kvtierv1.DirectoryRecord{}
		if err = protodelim.UnmarshalFrom(&in, record); err != nil {
			break
		}
		if header := record.GetHeader(); header != nil {
			edit(header)
		}
		if end := record.GetEnd(); end != nil {
			sum := sha256.Sum256(out.Bytes())
			end.StateHash = sum[:]
		}
		_, err = protodelim.MarshalTo(&out, record)
	}
	if err != nil {
		panic(err)
	}
	return out.Bytes()
}

func hasNode(s *dirstate.State, id placement.NodeID) bool {
	_, ok := s.Node(id)
	return ok
}

// nodeRecord returns a node's record, or the zero value if the node is unknown.
func nodeRecord(s *dirstate.State, id placement.NodeID) dirstate.Node {
	n, _ := s.Node(id)
	return n
}

// claimedParts returns the parts of a block that a node claims.
func claimedParts(s *dirstate.State, k placement.BlockKey, id placement.NodeID) paging.PartSet {
	for _, h := range s.Locate(k, nil) {
		if h.Node == id {
			return h.Parts
		}
	}
	return paging.PartSet{}
}

// Writes resume within 2 seconds of a leader crash, and the old leader catches up.
func TestLeaderKilled(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		old := w.leader(t, 5*time.Second)
		w.kill(t, old)
		start := time.Now()
		other := w.upNodes()[0].id
		if r := w.propose(t, other, statetest.Join(other, 1, "after"), 5*time.Second); r != dirstate.OK {
			t.Fatalf("got result %v, want OK", r)
		}

		if took := time.Since(start); took > 2*time.Second {
			t.Errorf("ownership writes resumed after %v, more than 2 s", took)
		}
		w.start(t, old, joinExisting)
		w.awaitSameState(t, 10*time.Second)
	})
}

// A leader with a hung disk keeps sending heartbeats. The watchdog must force an election
// (hashicorp/raft#503).
func TestLeaderDiskHangs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		old := w.leader(t, 5*time.Second)
		w.nodes[old].disk.blockWrites()
		start := time.Now()
		var other placement.NodeID
		for _, n := range w.upNodes() {
			if n.id != old {
				other = n.id
			}
		}

		// Another node takes over. The old leader reports the stall and refuses linearizable reads.
		if r := w.propose(t, other, statetest.Join(other, 1, "after"), 10*time.Second); r != dirstate.OK {
			t.Fatalf("got result %v, want OK", r)
		}
		if took := time.Since(start); took > 5*time.Second {
			t.Errorf("another leader committed after %v, more than 5 s", took)
		}
		if w.node(old).Stalled() == "" {
			t.Error("the old leader does not report a stalled disk")
		}

		err := w.node(old).ReadLatest(t.Context(), func(*dirstate.State) {})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("a cut-off leader answered a linearizable read: %v", err)
		}

		// The old leader rejoins once its disk responds.
		w.nodes[old].disk.unblockWrites()
		testutil.EventuallyWithin(t, 10*time.Second, "the old leader to rejoin",
			func() bool { return w.node(old).Stalled() == "" })
		w.awaitSameState(t, 10*time.Second)
	})
}

// A follower whose log refuses one append catches up without a restart of the leader
// (hashicorp/raft#612), or of its node.
func TestFollowerRefusesOneAppend(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		leader := w.leader(t, 5*time.Second)
		for round := range 30 {
			for _, n := range w.upNodes() {
				if n.id != leader {
					n.disk.failAppends(1)
					break
				}
			}
			for i := range 5 {
				w.propose(t, leader, statetest.Join(statetest.NodeID(50+i), uint64(round+1), "n"), 5*time.Second)
			}
			w.awaitSameState(t, 5*time.Second)
		}
	})
}

// A leadership transfer to an unresponsive node blocks commands until it times out, even across a
// re-election (hashicorp/raft#696). The leader must isolate itself instead.
func TestInterruptedHandOver(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		for round := range 5 {
			old := w.leader(t, 10*time.Second)
			var others []placement.NodeID
			for i := range 3 {
				if id := statetest.NodeID(i + 1); id != old {
					others = append(others, id)
				}
			}

			w.setBlackhole(old, others[0], true)
			d := w.node(old)
			for range 1 + connPool { // use up the stale pooled connections
				err := d.applyChange(d.current.Load(), w.configChange(placement.HandOver, others[0]), 0)
				if err == nil {
					t.Error("leadership was transferred to an unresponsive node")
				}
			}

			// Commands must resume while the target is still unresponsive.
			start := time.Now()
			w.propose(t, others[1], statetest.Join(statetest.NodeID(50), uint64(round+1), "n"), 10*time.Second)
			t.Logf("resumed after %v", time.Since(start))
			w.setBlackhole(old, others[0], false)
			testutil.EventuallyWithin(t, 20*time.Second, "the old leader to rejoin",
				func() bool { return w.node(old).Stalled() == "" })
			w.propose(t, old, statetest.Join(statetest.NodeID(51), uint64(round+1), "n"), 10*time.Second)
			w.awaitSameState(t, 10*time.Second)
		}
	})
}

// Rapid leader changes neither overlap the leader's work nor leave a node with a wrong role
// (hashicorp/raft#426).
func TestLeadershipFlaps(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		w.mu.Lock()
		w.membersDelay = time.Second
		w.mu.Unlock()

		// Transfer leadership 100 times, faster than the leader can list the members.
		start, changes := time.Now(), 0
		for last := w.leader(t, 5*time.Second); changes < 100; changes++ {
			d := w.node(last)
			to := statetest.NodeID(1 + changes%3)
			if to == last {
				to = statetest.NodeID(1 + (changes+1)%3)
			}
			err := d.applyChange(d.current.Load(), w.configChange(placement.HandOver, to), 0)
			if err != nil {
				t.Fatal(err)
			}

			testutil.EventuallyWithin(t, time.Second, "other leader",
				func() bool { last = w.leader(t, time.Second); return last == to })
		}

		t.Logf("%d leaders in %v", changes, time.Since(start))
		w.propose(t, statetest.NodeID(1), statetest.Join(statetest.NodeID(50), 1, "n"), 2*time.Second)
		w.awaitSameState(t, 5*time.Second)
		leader := w.leader(t, time.Second)
		for _, n := range w.upNodes() {
			if want := map[bool]string{true: "leader", false: "follower"}[n.id == leader]; n.dir.Status().Role != want {
				t.Errorf("node %s is %s, and %s leads", n.id.Short(), n.dir.Status().Role, leader.Short())
			}
		}
	})
}

// Raft's backoff does not delay a replica that returns after a long outage.
func TestReturningReplicaCatchesUpPromptly(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		w.mu.Lock()
		w.downtime = time.Second // too short to be replaced
		w.mu.Unlock()

		leader := w.leader(t, 5*time.Second)
		offline := statetest.NodeID(1)
		if offline == leader {
			offline = statetest.NodeID(2)
		}

		for _, d := range []time.Duration{3 * time.Second, 15 * time.Second, 5 * time.Minute} {
			w.kill(t, offline)
			time.Sleep(d)
			w.propose(t, leader, statetest.Join(statetest.NodeID(50), uint64(d), "n"), 5*time.Second)
			w.start(t, offline, joinExisting)
			w.awaitSameState(t, 2*time.Second)
		}
	})
}

// A leader that is partitioned from both followers refuses writes and linearizable reads.
func TestMinorityRefuses(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		old := w.leader(t, 5*time.Second)
		for _, n := range w.upNodes() {
			if n.id != old {
				w.setLinkDown(old, n.id, true)
			}
		}

		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()

		_, err := w.node(old).Propose(ctx, statetest.Join(old, 9, "minority"))
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Fatalf("the minority accepted an ownership change: %v", err)
		}

		err = w.node(old).ReadLatest(t.Context(), func(*dirstate.State) {})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Fatalf("the minority answered a linearizable read: %v", err)
		}

		// After the partition heals, writes succeed and all replicas agree.
		var other placement.NodeID
		for _, n := range w.upNodes() {
			if n.id != old {
				other = n.id
				w.setLinkDown(old, n.id, false)
			}
		}
		w.propose(t, other, statetest.Join(other, 9, "majority"), 10*time.Second)
		w.awaitSameState(t, 10*time.Second)
	})
}

// Commands retried while leaders are killed take effect exactly once: each
// batch flips a claim, so a duplicate or lost batch is detected.
func TestRetriedCommandsApplyOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 3)
		w.awaitVoters(t, 3)
		r := rand.New(rand.NewPCG(testutil.Seed(t), 3))
		id := statetest.NodeID(40)
		w.propose(t, statetest.NodeID(1), statetest.Join(id, 1, "claimer"), 10*time.Second)
		o := &owner{id: id, incarnation: 1}
		want := map[placement.BlockKey]paging.PartSet{}
		for i := range 500 {
			if i%60 == 30 {
				victim := w.leader(t, 10*time.Second)
				w.kill(t, victim)
				w.leader(t, 10*time.Second)
				w.start(t, victim, joinExisting)
			}

			k := statetest.RandomKey(r, 50)
			want[k] = paging.PartsOf(0).Minus(want[k])
			up := w.upNodes()
			c := statetest.ClaimBatch(o.id, o.incarnation, o.sequence+1, dirstate.AppendChange(nil, k, want[k]))
			if res := w.propose(t, up[r.IntN(len(up))].id, c, 20*time.Second); res != dirstate.OK {
				t.Fatalf("batch %d: %v", i, res)
			}
			o.sequence++
		}

		w.awaitSameState(t, 10*time.Second)
		w.upNodes()[0].dir.Read(func(s *dirstate.State) {
			for k, parts := range want {
				if got := claimedParts(s, k, id); got != parts {
					t.Errorf("claim %v: %v, want %v", k, got, parts)
				}
			}
		})
	})
}

// The leader rejects unknown commands, which would stop every replica.
func TestLeaderRefusesUnknownCommands(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newCluster(t, 1)
		d := w.node(statetest.NodeID(1))
		before := d.current.Load().raft.LastIndex()
		later := protowire.AppendTag(nil, 99, protowire.BytesType)
		later = protowire.AppendBytes(later, []byte("of a later version"))
		if _, err := d.ProposeHere(t.Context(), later); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("proposed: %v, want %v", err, paging.ErrInvalid)
		}
		if last := d.current.Load().raft.LastIndex(); last != before {
			t.Errorf("the log grew from %d to %d", before, last)
		}
	})
}

// owner is a simulated node's side of the claim protocol.
type owner struct {
	id          placement.NodeID
	incarnation uint64
	sequence    uint64
}
