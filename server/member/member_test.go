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

	"github.com/kvtier/kvtier/paging/check"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/server/placement"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fabric is an in-memory network: packets may be dropped, streams are pipes.
type fabric struct {
	mu         sync.Mutex
	transports map[string]*fakeTransport
	cut        map[string]bool // unreachable addresses
	side       map[string]bool // one side of a partition
	lastHost   int
	key        byte // gossip key for new nodes
}

func newFabric(t *testing.T) *fabric {
	// Runs last: probes that the library left running end by their timeouts.
	t.Cleanup(func() { time.Sleep(2 * streamTimeout) })
	return &fabric{transports: map[string]*fakeTransport{}, cut: map[string]bool{}, key: 7}
}

// fakeTransport is one node's memberlist.Transport.
type fakeTransport struct {
	f       *fabric
	addr    *net.TCPAddr
	packets chan *memberlist.Packet
	streams chan net.Conn
}

func (f *fabric) attach() *fakeTransport {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.lastHost++
	w := &fakeTransport{
		f: f, addr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, byte(f.lastHost)), Port: 7442},
		packets: make(chan *memberlist.Packet, 1024), streams: make(chan net.Conn, 64),
	}
	f.transports[w.addr.String()] = w
	return w
}

func (f *fabric) reach(from, to string) *fakeTransport {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.cut[from] || f.cut[to] || f.side[from] != f.side[to] {
		return nil
	}
	return f.transports[to]
}

func (f *fabric) setCut(addr string, cut bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.cut[addr] = cut
}

// split partitions the given addresses from the rest. nil heals the partition.
func (f *fabric) split(side []string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.side = map[string]bool{}
	for _, addr := range side {
		f.side[addr] = true
	}
}

func (w *fakeTransport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	return w.addr.IP, w.addr.Port, nil
}
func (w *fakeTransport) PacketCh() <-chan *memberlist.Packet { return w.packets }
func (w *fakeTransport) StreamCh() <-chan net.Conn           { return w.streams }

func (w *fakeTransport) WriteTo(b []byte, to string) (time.Time, error) {
	now := time.Now()
	if peer := w.f.reach(w.addr.String(), to); peer != nil {
		select {
		case peer.packets <- &memberlist.Packet{Buf: bytes.Clone(b), From: w.addr, Timestamp: now}:
		default: // a full socket buffer drops
		}
	}
	return now, nil
}

func (w *fakeTransport) DialTimeout(to string, _ time.Duration) (net.Conn, error) {
	peer := w.f.reach(w.addr.String(), to)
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

func (w *fakeTransport) Shutdown() error {
	w.f.mu.Lock()
	defer w.f.mu.Unlock()
	delete(w.f.transports, w.addr.String())
	return nil
}

func open(
	t *testing.T,
	f *fabric,
	i int,
	cluster string,
	incarnation placement.Incarnation,
	seeds ...string,
) (*Members, string) {
	t.Helper()
	return openLogged(t, f, i, cluster, incarnation, nil, seeds...)
}

func openLogged(
	t *testing.T,
	f *fabric,
	i int,
	cluster string,
	incarnation placement.Incarnation,
	log *slog.Logger,
	seeds ...string,
) (*Members, string) {
	t.Helper()
	w := f.attach()
	m, err := Open(Config{
		ID:          placement.NodeID{byte(i)},
		Incarnation: incarnation,
		Name:        fmt.Sprint("n", i),
		Cluster:     cluster,
		Key:         bytes.Repeat([]byte{f.key}, 32),
		Bind:        "127.0.0.1:7442",
		PeerAddress: w.addr.String(),
		transport:   w,
		Logger:      log,
		Seeds:       seeds,
		Find:        func(_ context.Context, peers []string) []string { return peers },
	})
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := m.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return m, w.addr.String()
}

func seen(m *Members) int {
	n := 0
	for _, node := range m.View().Nodes {
		if node.Seen {
			n++
		}
	}
	return n
}

func TestNodesJoinAndDetectFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFabric(t)
		first, addr := open(t, f, 1, "c", 1)
		all := []*Members{first}
		var last string
		for i := 2; i <= 5; i++ {
			m, nodeAddr := open(t, f, i, "c", 1, addr)
			all = append(all, m)
			last = nodeAddr
		}

		testutil.EventuallyWithin(t, 10*time.Second, "view of five nodes",
			func() bool { return seen(first) == 5 && seen(all[4]) == 5 })
		f.setCut(last, true)
		took := testutil.EventuallyWithin(t, 10*time.Second, "view of four nodes",
			func() bool { return seen(first) == 4 && seen(all[3]) == 4 })
		if took > 5*time.Second {
			t.Errorf("the failure was detected after %v, more than 5 s", took)
		}

		dead, ok := first.View().Find(placement.NodeID{5})
		if !ok || dead.Left || dead.Seen {
			t.Errorf("the dead node is %+v in the view", dead)
		}

		f.setCut(last, false)
		testutil.EventuallyWithin(t, 60*time.Second, "healed view",
			func() bool { return seen(first) == 5 && seen(all[4]) == 5 })
	})
}

// A partition heals even without seeds and after memberlist has forgotten the other side.
func TestLongSplitHeals(t *testing.T) {
	for _, side := range []int{1, 2} {
		synctest.Test(t, func(t *testing.T) {
			f := newFabric(t)
			first, addr := open(t, f, 1, "c", 1)
			all := []*Members{first}
			addrs := []string{addr}
			for i := 2; i <= 4; i++ {
				m, nodeAddr := open(t, f, i, "c", 1, addr)
				all = append(all, m)
				addrs = append(addrs, nodeAddr)
			}

			sees := func(want ...int) func() bool {
				return func() bool {
					return !slices.ContainsFunc([]int{0, 1, 2, 3}, func(i int) bool { return seen(all[i]) != want[i] })
				}
			}

			testutil.EventuallyWithin(t, 10*time.Second, "view of four nodes", sees(4, 4, 4, 4))
			f.split(addrs[:side])
			testutil.EventuallyWithin(t, 10*time.Second, "split", sees([][]int{{1, 3, 3, 3}, {2, 2, 2, 2}}[side-1]...))
			time.Sleep(5 * time.Minute)
			f.split(nil)
			t.Logf("%d | %d: together after %v",
				side, 4-side, testutil.EventuallyWithin(t, 15*time.Second, "one cluster", sees(4, 4, 4, 4)))
		})
	}
}

// A failed node is not retried at an address that another node now uses.
func TestLostNodeWhoseAddressIsTaken(t *testing.T) {
	id := func(i byte) placement.NodeID { return placement.NodeID{i} }
	m := &Members{cfg: Config{ID: id(1)}}
	m.view.Store(&placement.View{Nodes: []placement.NodeInfo{
		{ID: id(1), PeerAddress: "a:1", Seen: true},
		{ID: id(2), PeerAddress: "a:1"},
		{ID: id(3), PeerAddress: "a:2"},
		{ID: id(4), PeerAddress: "a:3"},
		{ID: id(5), PeerAddress: "a:2", Seen: true},
		{ID: id(6), PeerAddress: "a:4", Left: true},
	}})

	if lost, alone := m.lostPeers(); !slices.Equal(lost, []string{"a:3"}) || alone {
		t.Errorf("lostPeers() = %q, %v; want a:3, false", lost, alone)
	}
}

// At the maximum cluster size, one failure is usually detected in 4 to 6 s, and the loss of half
// the nodes in 6 to 10 s. Probe order is random, so the limits are looser.
func TestLargestCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		size := 64
		if check.Enabled { // under the race detector a node costs ten times as much
			size = 16
		}

		f := newFabric(t)
		first, addr := open(t, f, 1, "c", 1)
		all := []*Members{first}
		addrs := []string{addr}
		for i := 2; i <= size; i++ {
			m, nodeAddr := open(t, f, i, "c", 1, addr)
			all = append(all, m)
			addrs = append(addrs, nodeAddr)
		}

		allSee := func(observers, want int) func() bool {
			return func() bool {
				for _, m := range all[:observers] {
					if seen(m) != want {
						return false
					}
				}
				return true
			}
		}

		testutil.EventuallyWithin(t, 30*time.Second, "view of all nodes everywhere", allSee(size, size))
		f.setCut(addrs[size-1], true)
		t.Logf("one failure was detected by all nodes after %v",
			testutil.EventuallyWithin(t, 15*time.Second, "all nodes to detect the failure", allSee(size-1, size-1)))
		for _, a := range addrs[size/2:] {
			f.setCut(a, true)
		}

		t.Logf("the loss of half the nodes was detected after %v",
			testutil.EventuallyWithin(t, 30*time.Second, "view of the other half", allSee(size/2, size/2)))
	})
}

func TestLeaveDiffersFromFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFabric(t)
		first, addr := open(t, f, 1, "c", 1)
		second, _ := open(t, f, 2, "c", 1, addr)
		testutil.EventuallyWithin(t, 10*time.Second, "view of two", func() bool { return seen(first) == 2 })
		if err := second.Leave(); err != nil {
			t.Fatal(err)
		}
		testutil.EventuallyWithin(t, 5*time.Second, "a node that left", func() bool {
			n, ok := first.View().Find(placement.NodeID{2})
			return ok && n.Left && !n.Seen
		})
	})
}

// A node killed and started at once on another address under its name is
// routable soon, with its new incarnation.
func TestRestartOnAnotherAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFabric(t)
		first, addr := open(t, f, 1, "c", 1)
		_, thirdAddr := open(t, f, 3, "c", 1, addr)
		second, oldAddr := open(t, f, 2, "c", 1, addr)
		testutil.EventuallyWithin(t, 10*time.Second, "view of three", func() bool { return seen(first) == 3 })
		f.setCut(oldAddr, true)
		if err := second.Close(); err != nil {
			t.Fatal(err)
		}

		_, newAddr := open(t, f, 2, "c", 2, addr, thirdAddr)
		testutil.EventuallyWithin(t, 5*time.Second, "the node at its new address", func() bool {
			n, ok := first.View().Find(placement.NodeID{2})
			return ok && n.Seen && n.Incarnation == 2 && n.PeerAddress == newAddr
		})
	})
}

// A duplicate with a higher incarnation does not displace the running node, and learns of it.
func TestDuplicateDoesNotDisplaceNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFabric(t)
		first, addr := open(t, f, 1, "c", 1)
		third, thirdAddr := open(t, f, 3, "c", 1, addr)
		testutil.EventuallyWithin(t, 10*time.Second, "view of two",
			func() bool { return seen(first) == 2 && seen(third) == 2 })
		before, _ := third.View().Find(placement.NodeID{1})
		for range 2 { // it is started again
			duplicate, _ := open(t, f, 1, "c", 9, thirdAddr)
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
			if n, _ := m.View().Find(placement.NodeID{1}); !n.Seen || n.Incarnation != 1 || n.PeerAddress != addr {
				t.Errorf("the original node is %+v", n)
			}
		}

		if after, _ := third.View().Find(placement.NodeID{1}); after != before {
			t.Errorf("the original node's entry changed: got %+v, want %+v", after, before)
		}
		if third.Conflicts() == 0 || len(first.Duplicates()) != 0 {
			t.Errorf("%d conflicts on a peer, %d duplicates on the original",
				third.Conflicts(), len(first.Duplicates()))
		}
	})
}

// Another cluster's packets are all counted, and logged once per minute.
func TestOtherClusterIsNeverListed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFabric(t)
		var out bytes.Buffer
		a, addrA := openLogged(t, f, 1, "cluster-a", 1, slog.New(slog.NewTextHandler(&out, nil)))
		b, _ := open(t, f, 2, "cluster-b", 1, addrA)
		time.Sleep(time.Minute)
		if seen(a) != 1 || seen(b) != 1 {
			t.Errorf("clusters with different labels see %d and %d nodes, want 1 and 1", seen(a), seen(b))
		}

		synctest.Wait()
		if n := a.Refused(); n < 50 { // it tries every second
			t.Errorf("got %d refused packets, want at least 50", n)
		}
		if n := strings.Count(out.String(), "dropped gossip packet"); n < 1 || n > 2 {
			t.Errorf("logged %d times in a minute:\n%s", n, &out)
		}
	})
}

// A node with the wrong key neither sees nor is seen.
func TestWrongGossipKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFabric(t)
		a, addrA := open(t, f, 1, "c", 1)
		f.key++
		b, _ := open(t, f, 2, "c", 1, addrA)
		time.Sleep(time.Minute)
		if seen(a) != 1 || seen(b) != 1 || a.Refused() == 0 {
			t.Errorf("nodes with different keys see %d and %d nodes; %d were refused", seen(a), seen(b), a.Refused())
		}
		if a.GossipBlocked() || !b.GossipBlocked() {
			t.Errorf("GossipBlocked: seed %v, joiner %v", a.GossipBlocked(), b.GossipBlocked())
		}
	})
}

// blackHoleTransport makes every dial time out.
type blackHoleTransport struct{ *fakeTransport }

func (blackHoleTransport) DialTimeout(to string, within time.Duration) (net.Conn, error) {
	time.Sleep(within)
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
			ID:          placement.NodeID{1},
			Incarnation: 1,
			Cluster:     "c",
			Bind:        "127.0.0.1:7442",
			transport:   blackHoleTransport{newFabric(t).attach()},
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
			t.Errorf("Close took %v", took)
		}
	})
}

func TestMetadataFitsOrIsRefused(t *testing.T) {
	for n := range 600 { // one long field, then two
		m := meta{
			id:          placement.NodeID{1},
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
	m := meta{id: placement.NodeID{1}, incarnation: 9, name: "n", peer: "127.0.0.1:1", rpc: "127.0.0.1:2"}
	b, err := m.encode()
	if err != nil {
		t.Fatal(err)
	}
	if decoded, err := decodeMeta(append(b, 2)); err != nil || decoded != m {
		t.Errorf("%+v was decoded as %+v: %v", m, decoded, err)
	}
}

func FuzzDecodeMeta(f *testing.F) {
	m := meta{id: placement.NodeID{1}, incarnation: 9, name: "n", peer: "127.0.0.1:1"}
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
	_, err := Open(Config{ID: placement.NodeID{1}, Key: []byte{1}, Bind: "localhost:7442"})
	if err == nil {
		t.Fatal("a bad configuration was accepted")
	}
	for _, want := range []string{"cluster id", "gossip key", "gossip address"} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("error does not name the %s: %v", want, err)
		}
	}
}
