package member

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/memberlist"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeNetwork is an in-memory network: packets may be dropped, streams are pipes.
type fakeNetwork struct {
	mu          sync.Mutex
	transports  map[string]*fakeTransport
	unreachable map[string]bool // by address
	splitOff    map[string]bool // one side of a partition
	lastHost    int
	key         byte // gossip key for new nodes
}

func newFakeNetwork(t *testing.T) *fakeNetwork {
	// This cleanup runs last. It waits for the probes that memberlist left running to time out.
	t.Cleanup(func() { time.Sleep(2 * streamTimeout) })
	return &fakeNetwork{transports: map[string]*fakeTransport{}, unreachable: map[string]bool{}, key: 7}
}

// fakeTransport is one node's memberlist.Transport.
type fakeTransport struct {
	f       *fakeNetwork
	addr    *net.TCPAddr
	packets chan *memberlist.Packet
	streams chan net.Conn
}

// newTransport connects a new address to the network.
func (f *fakeNetwork) newTransport() *fakeTransport {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.lastHost++
	transport := &fakeTransport{
		f: f, addr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(f.lastHost)), Port: 7442},
		packets: make(chan *memberlist.Packet, 1024), streams: make(chan net.Conn, 64),
	}
	f.transports[transport.addr.String()] = transport
	return transport
}

// route returns the transport at address to, or nil if from cannot reach it.
func (f *fakeNetwork) route(from, to string) *fakeTransport {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.unreachable[from] || f.unreachable[to] || f.splitOff[from] != f.splitOff[to] {
		return nil
	}
	return f.transports[to]
}

// setUnreachable cuts an address off from all others, or reconnects it.
func (f *fakeNetwork) setUnreachable(addr string, unreachable bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.unreachable[addr] = unreachable
}

// partition separates the given addresses from the rest. nil heals the partition.
func (f *fakeNetwork) partition(splitOff []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.splitOff = map[string]bool{}
	for _, addr := range splitOff {
		f.splitOff[addr] = true
	}
}

func (tr *fakeTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return tr.addr.IP, tr.addr.Port, nil
}
func (tr *fakeTransport) PacketCh() <-chan *memberlist.Packet { return tr.packets }
func (tr *fakeTransport) StreamCh() <-chan net.Conn           { return tr.streams }

func (tr *fakeTransport) WriteTo(b []byte, to string) (time.Time, error) {
	now := time.Now()
	if peer := tr.f.route(tr.addr.String(), to); peer != nil {
		select {
		case peer.packets <- &memberlist.Packet{Buf: bytes.Clone(b), From: tr.addr, Timestamp: now}:
		default: // drop the packet, as a full socket buffer would
		}
	}
	return now, nil
}

func (tr *fakeTransport) DialTimeout(to string, _ time.Duration) (net.Conn, error) {
	peer := tr.f.route(tr.addr.String(), to)
	if peer == nil {
		return nil, fmt.Errorf("%s is not reachable", to)
	}
	clientEnd, serverEnd := net.Pipe()
	select {
	case peer.streams <- serverEnd:
		return clientEnd, nil
	default:
		return nil, fmt.Errorf("%s does not accept", to)
	}
}

func (tr *fakeTransport) Shutdown() error {
	tr.f.mu.Lock()
	defer tr.f.mu.Unlock()
	delete(tr.f.transports, tr.addr.String())
	return nil
}

// memberSpec identifies a member to start.
type memberSpec struct {
	id          int
	cluster     string
	incarnation ids.Incarnation
}

// startMember starts a member that joins through seeds, and returns it with its address.
func startMember(t *testing.T, f *fakeNetwork, spec memberSpec, seeds ...string) (*Members, string) {
	t.Helper()
	return startMemberWithLog(t, f, spec, nil, seeds...)
}

// startMemberWithLog is like startMember, with a logger.
func startMemberWithLog(
	t *testing.T,
	network *fakeNetwork,
	spec memberSpec,
	log *slog.Logger,
	seeds ...string,
) (*Members, string) {
	t.Helper()
	transport := network.newTransport()
	members, err := Open(Config{
		ID:          ids.NodeID{byte(spec.id)},
		Incarnation: spec.incarnation,
		Name:        fmt.Sprint("n", spec.id),
		Cluster:     spec.cluster,
		Key:         bytes.Repeat([]byte{network.key}, 32),
		Bind:        "127.0.0.1:7442",
		PeerAddress: transport.addr.String(),
		Transport:   transport,
		Logger:      log,
		Seeds:       seeds,
		Find:        func(_ context.Context, peers []string) []string { return peers },
	})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := members.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return members, transport.addr.String()
}

// countSeen returns how many nodes m considers alive, including itself.
func countSeen(m *Members) int {
	n := 0
	for _, node := range m.View().Nodes {
		if node.Seen {
			n++
		}
	}
	return n
}

// Five nodes find each other, detect a failure within 5 seconds and notice its recovery.
func TestNodesJoinAndDetectFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeNetwork(t)
		first, addr := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 1})
		members := []*Members{first}
		var lastAddr string
		for i := 2; i <= 5; i++ {
			m, nodeAddr := startMember(t, f, memberSpec{id: i, cluster: "c", incarnation: 1}, addr)
			members = append(members, m)
			lastAddr = nodeAddr
		}

		testutil.EventuallyWithin(t, 10*time.Second, "view of five nodes",
			func() bool { return countSeen(first) == 5 && countSeen(members[4]) == 5 })
		f.setUnreachable(lastAddr, true)
		took := testutil.EventuallyWithin(t, 10*time.Second, "view of four nodes",
			func() bool { return countSeen(first) == 4 && countSeen(members[3]) == 4 })
		if took > 5*time.Second {
			t.Errorf("the failure was detected after %v, more than 5 s", took)
		}

		dead, ok := first.View().Find(ids.NodeID{5})
		if !ok || dead.Left || dead.Seen {
			t.Errorf("got view entry %+v for the failed node, want it listed as neither seen nor left", dead)
		}

		f.setUnreachable(lastAddr, false)
		testutil.EventuallyWithin(t, 60*time.Second, "healed view",
			func() bool { return countSeen(first) == 5 && countSeen(members[4]) == 5 })
	})
}

// A partition heals even without seeds and after memberlist has forgotten the other side.
func TestLongSplitHeals(t *testing.T) {
	for _, splitOff := range []int{1, 2} { // how many of the four nodes are split off
		synctest.Test(t, func(t *testing.T) {
			f := newFakeNetwork(t)
			first, addr := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 1})
			members := []*Members{first}
			addrs := []string{addr}
			for i := 2; i <= 4; i++ {
				m, nodeAddr := startMember(t, f, memberSpec{id: i, cluster: "c", incarnation: 1}, addr)
				members = append(members, m)
				addrs = append(addrs, nodeAddr)
			}

			// eachSees returns a condition that holds when node i sees want[i] nodes.
			eachSees := func(want ...int) func() bool {
				return func() bool {
					return !slices.ContainsFunc([]int{0, 1, 2, 3},
						func(i int) bool { return countSeen(members[i]) != want[i] })
				}
			}

			testutil.EventuallyWithin(t, 10*time.Second, "view of four nodes", eachSees(4, 4, 4, 4))
			f.partition(addrs[:splitOff])
			wantSeen := map[int][]int{1: {1, 3, 3, 3}, 2: {2, 2, 2, 2}}[splitOff]
			testutil.EventuallyWithin(t, 10*time.Second, "each side to see only itself", eachSees(wantSeen...))

			// Keep the partition until memberlist has forgotten the other side.
			time.Sleep(5 * time.Minute)
			f.partition(nil)
			took := testutil.EventuallyWithin(t, 15*time.Second, "the partition to heal", eachSees(4, 4, 4, 4))
			t.Logf("a partition of %d and %d nodes healed after %v", splitOff, 4-splitOff, took)
		})
	}
}

// A failed node is not retried at an address that another node now uses.
func TestLostNodeWhoseAddressIsTaken(t *testing.T) {
	id := func(i byte) ids.NodeID { return ids.NodeID{i} }
	m := &Members{cfg: Config{ID: id(1)}}
	m.view.Store(&topology.View{Nodes: []topology.NodeInfo{
		{ID: id(1), PeerAddress: "a:1", Seen: true},
		{ID: id(2), PeerAddress: "a:1"},
		{ID: id(3), PeerAddress: "a:2"},
		{ID: id(4), PeerAddress: "a:3"},
		{ID: id(5), PeerAddress: "a:2", Seen: true},
		{ID: id(6), PeerAddress: "a:4", Left: true},
	}})

	if failed, alone := m.failedPeers(); !slices.Equal(failed, []string{"a:3"}) || alone {
		t.Errorf("failedPeers() = %q, %v; want a:3, false", failed, alone)
	}
}

// At the maximum cluster size, one failure is usually detected in 4 to 6 s, and the loss of half
// the nodes in 6 to 10 s. Probe order is random, so the limits are looser.
func TestLargestCluster(t *testing.T) {
	testutil.SkipIfShort(t)
	synctest.Test(t, func(t *testing.T) {
		size := 64
		if check.Race { // under the race detector a node costs ten times as much
			size = 16
		}

		f := newFakeNetwork(t)
		first, addr := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 1})
		members := []*Members{first}
		addrs := []string{addr}
		for i := 2; i <= size; i++ {
			m, nodeAddr := startMember(t, f, memberSpec{id: i, cluster: "c", incarnation: 1}, addr)
			members = append(members, m)
			addrs = append(addrs, nodeAddr)
		}

		// allSee returns a condition that holds when the first observers nodes each see want nodes.
		allSee := func(observers, want int) func() bool {
			return func() bool {
				for _, m := range members[:observers] {
					if countSeen(m) != want {
						return false
					}
				}
				return true
			}
		}

		testutil.EventuallyWithin(t, 30*time.Second, "view of all nodes everywhere", allSee(size, size))
		f.setUnreachable(addrs[size-1], true)
		t.Logf("one failure was detected by all nodes after %v",
			testutil.EventuallyWithin(t, 15*time.Second, "all nodes to detect the failure", allSee(size-1, size-1)))
		for _, a := range addrs[size/2:] {
			f.setUnreachable(a, true)
		}

		t.Logf("the loss of half the nodes was detected after %v",
			testutil.EventuallyWithin(t, 30*time.Second, "view of the other half", allSee(size/2, size/2)))
	})
}

func TestLeaveDiffersFromFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeNetwork(t)
		first, addr := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 1})
		second, _ := startMember(t, f, memberSpec{id: 2, cluster: "c", incarnation: 1}, addr)
		testutil.EventuallyWithin(t, 10*time.Second, "view of two", func() bool { return countSeen(first) == 2 })
		if err := second.Leave(); err != nil {
			t.Fatal(err)
		}
		testutil.EventuallyWithin(t, 5*time.Second, "a node that left", func() bool {
			n, ok := first.View().Find(ids.NodeID{2})
			return ok && n.Left && !n.Seen
		})
	})
}

// A node that is killed and immediately restarted at another address is soon listed there, with its
// new incarnation.
func TestRestartOnAnotherAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeNetwork(t)
		first, addr := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 1})
		_, thirdAddr := startMember(t, f, memberSpec{id: 3, cluster: "c", incarnation: 1}, addr)
		second, oldAddr := startMember(t, f, memberSpec{id: 2, cluster: "c", incarnation: 1}, addr)
		testutil.EventuallyWithin(t, 10*time.Second, "view of three", func() bool { return countSeen(first) == 3 })
		f.setUnreachable(oldAddr, true)
		if err := second.Close(); err != nil {
			t.Fatal(err)
		}

		_, newAddr := startMember(t, f, memberSpec{id: 2, cluster: "c", incarnation: 2}, addr, thirdAddr)
		testutil.EventuallyWithin(t, 5*time.Second, "the node at its new address", func() bool {
			n, ok := first.View().Find(ids.NodeID{2})
			return ok && n.Seen && n.Incarnation == 2 && n.PeerAddress == newAddr
		})
	})
}

// A second process with the same ID and a higher incarnation does not displace the running node.
// Only the second process is notified of the conflict.
func TestDuplicateDoesNotDisplaceNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeNetwork(t)
		first, addr := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 1})
		third, thirdAddr := startMember(t, f, memberSpec{id: 3, cluster: "c", incarnation: 1}, addr)
		testutil.EventuallyWithin(t, 10*time.Second, "view of two",
			func() bool { return countSeen(first) == 2 && countSeen(third) == 2 })
		before, _ := third.View().Find(ids.NodeID{1})
		for range 2 { // a restart of the duplicate changes nothing
			duplicate, _ := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 9}, thirdAddr)
			<-duplicate.JoinAttempted()
			select {
			case reported := <-duplicate.Duplicates():
				if reported != addr {
					t.Errorf("duplicate reported at %s, want %s", reported, addr)
				}
			default:
				t.Error("the duplicate was not notified on its first join")
			}

			time.Sleep(time.Minute)
			if err := duplicate.Close(); err != nil {
				t.Error(err)
			}
			time.Sleep(time.Minute)
		}

		for _, m := range []*Members{first, third} {
			if n, _ := m.View().Find(ids.NodeID{1}); !n.Seen || n.Incarnation != 1 || n.PeerAddress != addr {
				t.Errorf("got view entry %+v for the original node, want it alive at its own address", n)
			}
		}

		if after, _ := third.View().Find(ids.NodeID{1}); after != before {
			t.Errorf("the original node's entry changed: got %+v, want %+v", after, before)
		}
		if third.Conflicts() == 0 || len(first.Duplicates()) != 0 {
			t.Errorf("%d conflicts on a peer, %d duplicates on the original; want some and none",
				third.Conflicts(), len(first.Duplicates()))
		}
	})
}

// Another cluster's packets are all counted, and logged once per minute.
func TestOtherClusterIsNeverListed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeNetwork(t)
		var out bytes.Buffer
		a, addrA := startMemberWithLog(t, f, memberSpec{id: 1, cluster: "cluster-a", incarnation: 1},
			slog.New(slog.NewTextHandler(&out, nil)))
		b, _ := startMember(t, f, memberSpec{id: 2, cluster: "cluster-b", incarnation: 1}, addrA)
		time.Sleep(time.Minute)
		if countSeen(a) != 1 || countSeen(b) != 1 {
			t.Errorf("clusters with different labels see %d and %d nodes, want 1 and 1", countSeen(a), countSeen(b))
		}

		synctest.Wait()
		if n := a.Refused(); n < 50 { // the other node tries to join every second
			t.Errorf("got %d refused packets, want at least 50", n)
		}
		if n := strings.Count(out.String(), "dropped gossip packet"); n < 1 || n > 2 {
			t.Errorf("logged %d times in a minute, want 1 or 2:\n%s", n, &out)
		}
	})
}

// A node with the wrong key cannot join, and reports that its gossip is blocked.
func TestWrongGossipKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFakeNetwork(t)
		a, addrA := startMember(t, f, memberSpec{id: 1, cluster: "c", incarnation: 1})
		f.key++
		b, _ := startMember(t, f, memberSpec{id: 2, cluster: "c", incarnation: 1}, addrA)
		time.Sleep(time.Minute)
		if countSeen(a) != 1 || countSeen(b) != 1 || a.Refused() == 0 {
			t.Errorf("nodes with different keys see %d and %d nodes; %d packets were refused; want 1, 1 and some",
				countSeen(a), countSeen(b), a.Refused())
		}
		if a.GossipBlocked() || !b.GossipBlocked() {
			t.Errorf("GossipBlocked: seed %v, joiner %v; want false and true", a.GossipBlocked(), b.GossipBlocked())
		}
	})
}

// blackHoleTransport makes every dial time out.
type blackHoleTransport struct{ *fakeTransport }

func (blackHoleTransport) DialTimeout(to string, timeout time.Duration) (net.Conn, error) {
	time.Sleep(timeout)
	return nil, fmt.Errorf("%s does not answer", to)
}

// Close does not wait for every unreachable seed.
func TestCloseWithUnreachableSeeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var seeds []string
		for i := range 60 {
			seeds = append(seeds, fmt.Sprintf("127.0.1.%d:7442", i+1))
		}

		m, err := Open(Config{
			ID:          ids.NodeID{1},
			Incarnation: 1,
			Cluster:     "c",
			Bind:        "127.0.0.1:7442",
			Transport:   blackHoleTransport{newFakeNetwork(t).newTransport()},
			Seeds:       seeds,
			Find:        func(_ context.Context, peers []string) []string { return peers },
		})
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second)
		start := time.Now()
		if err := m.Close(); err != nil {
			t.Error(err)
		}
		if took := time.Since(start); took > streamTimeout {
			t.Errorf("Close took %v, want at most %v", took, streamTimeout)
		}
	})
}

// Metadata either fits in a gossip message and round-trips, or fails to encode.
func TestMetadataFitsOrIsRefused(t *testing.T) {
	for n := range 600 { // below 300 only the name grows; from 300 on, the RPC address grows too
		m := meta{
			id:          ids.NodeID{1},
			incarnation: 9,
			name:        strings.Repeat("n", n%300),
			peer:        "[2001:db8::1]:65535",
			rpc:         strings.Repeat("h", n/300*(n%300)) + ":1",
		}

		b, err := m.encode()
		if err != nil {
			continue
		}
		if len(b) > maxMetaBytes {
			t.Fatalf("%d bytes of metadata for a name of %d", len(b), n)
		}

		decoded, err := decodeMeta(b)
		if err != nil || decoded != m {
			t.Fatalf("%+v was decoded as %+v: %v", m, decoded, err)
		}
	}
}

// Fields appended by a newer version are ignored.
func TestMetaOfALaterVersion(t *testing.T) {
	m := meta{id: ids.NodeID{1}, incarnation: 9, name: "n", peer: "127.0.0.1:1", rpc: "127.0.0.1:2"}
	b, err := m.encode()
	if err != nil {
		t.Fatal(err)
	}
	if decoded, err := decodeMeta(append(b, 2)); err != nil || decoded != m {
		t.Errorf("%+v was decoded as %+v: %v", m, decoded, err)
	}
}

func FuzzDecodeMeta(f *testing.F) {
	m := meta{id: ids.NodeID{1}, incarnation: 9, name: "n", peer: "127.0.0.1:1"}
	b, err := m.encode()
	if err != nil {
		f.Fatal(err)
	}

	f.Add(b)
	f.Add([]byte{metaVersion})
	f.Fuzz(func(_ *testing.T, b []byte) {
		if m, err := decodeMeta(b); err == nil {
			if _, err := m.encode(); err != nil {
				panic(err)
			}
		}
	})
}

func TestBadConfigNamesEveryProblem(t *testing.T) {
	_, err := Open(Config{ID: ids.NodeID{1}, Key: []byte{1}, Bind: "localhost:7442"})
	if err == nil {
		t.Fatal("a bad configuration was accepted")
	}
	for _, want := range []string{"cluster id", "gossip key", "gossip address"} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("error does not name the %s: %v", want, err)
		}
	}
}
