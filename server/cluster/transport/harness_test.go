package transport

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// This file is the harness of the transport tests: a network with fault injection, a cluster of
// in-process nodes, a fake Source for the serving side and a checking Sink for the fetching side.

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// faultyNetwork is an in-memory network with fault injection.
type faultyNetwork struct {
	mu sync.Mutex
	peertest.Pipes
	dials      map[string]int          // dial attempts by address
	blackHoles map[string]*atomic.Bool // addresses whose traffic is silently dropped
	// Called for data read after the handshake. It may modify b, or return an error to disconnect.
	readHook  func(address string, conn *faultyConn, b []byte) error
	writeHook func(conn *faultyConn) (disconnect bool) // called before each write after the handshake
}

// faultyConn is the dialer's end of a connection, with fault injection.
type faultyConn struct {
	net.Conn
	address    string
	network    *faultyNetwork
	blackHoled *atomic.Bool // if true, traffic is silently dropped
	kind       peer.Kind    // from the hello
	bytesRead  atomic.Int64 // including the handshake's welcome message
	dropInput  bool         // drop incoming data; set by readHook
}

// LocalAddr returns an address on the link that was dialed.
func (conn *faultyConn) LocalAddr() net.Addr {
	return net.TCPAddrFromAddrPort(netip.MustParseAddrPort(conn.address))
}

func (conn *faultyConn) Write(b []byte) (int, error) {
	// The first write is the hello, whose fifth byte is the kind of connection.
	if conn.kind == 0 && len(b) >= helloBytes {
		conn.kind = peer.Kind(b[4])
	} else {
		conn.network.mu.Lock()
		writeHook := conn.network.writeHook
		conn.network.mu.Unlock()
		if writeHook != nil && writeHook(conn) {
			closeQuietly(conn.Conn)
			return len(b), nil
		}
	}

	if conn.blackHoled.Load() {
		return len(b), nil
	}
	return conn.Conn.Write(b)
}

func (conn *faultyConn) Read(b []byte) (int, error) {
	for {
		n, err := conn.Conn.Read(b)
		if (conn.blackHoled.Load() || conn.dropInput) && err == nil {
			continue
		}

		conn.bytesRead.Add(int64(n))
		conn.network.mu.Lock()
		readHook := conn.network.readHook
		conn.network.mu.Unlock()

		if readHook != nil && conn.bytesRead.Load() > welcomeBytes && n > 0 {
			switch disconnect := readHook(conn.address, conn, b[:n]); {
			case disconnect != nil:
				closeQuietly(conn.Conn)
				return 0, disconnect
			case conn.dropInput:
				continue
			}
		}
		return n, err
	}
}

// onRead sets the read hook of all connections. nil removes it.
func (m *faultyNetwork) onRead(readHook func(address string, conn *faultyConn, b []byte) error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.readHook = readHook
}

// onWrite sets the write hook of all connections. A hook that returns true breaks the connection.
func (m *faultyNetwork) onWrite(writeHook func(conn *faultyConn) (disconnect bool)) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.writeHook = writeHook
}

// blackHole returns the switch that silently drops all traffic of an address.
func (m *faultyNetwork) blackHole(address string) *atomic.Bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.blackHoles[address] == nil {
		m.blackHoles[address] = new(atomic.Bool)
	}
	return m.blackHoles[address]
}

// dialCount returns how often an address has been dialed.
func (m *faultyNetwork) dialCount(address string) int {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.dials[address]
}

func newFaultyNetwork() *faultyNetwork {
	return &faultyNetwork{dials: map[string]int{}, blackHoles: map[string]*atomic.Bool{}}
}

func (m *faultyNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	blackHoled := m.blackHole(address)
	m.mu.Lock()
	m.dials[address]++
	m.mu.Unlock()

	if blackHoled.Load() {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	conn, err := m.Pipes.Dial(ctx, address)
	if err != nil {
		return nil, err
	}
	return &faultyConn{Conn: conn, address: address, network: m, blackHoled: blackHoled}, nil
}

// Sizes of the handshake messages, which the hooks skip. The format is frozen.
const (
	helloBytes   = 56
	welcomeBytes = 40
)

// cluster is a set of in-process nodes.
type cluster struct {
	t   *testing.T
	net peer.Network        // nil means TCP
	ca  *peertest.Authority // nil means no TLS

	mu    sync.Mutex
	addrs map[ids.NodeID]string
}

// forEachNetwork runs a test over in-memory pipes, loopback TCP and TLS.
func forEachNetwork(t *testing.T, test func(t *testing.T, c *cluster)) {
	t.Run("memory", func(t *testing.T) { test(t, newCluster(t, newFaultyNetwork())) })
	t.Run("tcp", func(t *testing.T) { test(t, newCluster(t, nil)) })
	t.Run("tls", func(t *testing.T) {
		c := newCluster(t, nil)
		c.ca = peertest.NewAuthority(t)
		test(t, c)
	})
}

func newCluster(t *testing.T, network peer.Network) *cluster {
	return &cluster{t: t, net: network, addrs: map[ids.NodeID]string{}}
}

func (c *cluster) resolve(id ids.NodeID) (string, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	a, ok := c.addrs[id]
	return a, ok
}

func (c *cluster) setAddress(id ids.NodeID, address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.addrs[id] = address
}

// node is one member of a test cluster.
type node struct {
	*Transport
	mux     *peer.Mux
	clients *peer.Clients
	id      ids.NodeID
	src     *fakeSource
}

// muxConfig returns the peer port settings of a node in this cluster.
func (c *cluster) muxConfig(id ids.NodeID) peer.MuxConfig {
	cfg := peer.MuxConfig{
		ID:               id,
		Cluster:          "test",
		Listen:           "127.0.0.1:0",
		Resolve:          c.resolve,
		Network:          c.net,
		HandshakeTimeout: 10 * time.Second,
	}

	if c.ca != nil {
		cfg.TLS = issueTLS(c.ca, peer.NodeName(id), nil)
	}
	if c.net != nil {
		cfg.Listen = fmt.Sprintf("10.0.0.%d:7441", id[0])
	}
	return cfg
}

// add starts a node that is closed when the test ends. configure may be nil.
func (c *cluster) add(id byte, configure func(*peer.MuxConfig, *Config)) *node {
	c.t.Helper()
	n := &node{id: ids.NodeID{id}, src: newFakeSource(id)}
	muxCfg := c.muxConfig(n.id)

	// Generous timeouts, because the test machine may be busy.
	cfg := Config{Source: n.src, StallTimeout: 20 * time.Second, IOTimeout: 20 * time.Second}
	if configure != nil {
		configure(&muxCfg, &cfg)
	}

	var err error
	if n.mux, err = peer.OpenMux(muxCfg); err != nil {
		c.t.Fatal(err)
	}

	c.t.Cleanup(func() {
		if err := n.mux.Close(); err != nil {
			c.t.Error(err)
		}
	})

	cfg.Mux = n.mux
	if n.Transport, err = Open(cfg); err != nil {
		c.t.Fatal(err)
	}

	c.t.Cleanup(func() {
		if err := n.Close(); err != nil {
			c.t.Error(err)
		}
		n.src.checkNoPins(c.t)
	})

	n.clients = peer.NewClients(n.mux, n.Monitor)
	c.t.Cleanup(n.clients.Close)
	c.t.Cleanup(peer.Serve(n.mux, stubService{}).Close)
	c.setAddress(n.id, n.mux.Addr().String())
	return n
}

// ns is the namespace of all test pages.
var ns = paging.NamespaceID{1, 2, 3}

// hashOf returns the hash of test block i. It is never the zero hash.
func hashOf(i int) (hash paging.BlockHash) {
	binary.LittleEndian.PutUint64(hash[:], uint64(i)+1)
	return hash
}

// fillPattern fills b with pseudo-random (xorshift) data, so that every 4 KiB is unique to the
// node, block and part.
func fillPattern(b []byte, node byte, hash paging.BlockHash, part int) {
	x := binary.LittleEndian.Uint64(hash[:])*0x9e3779b97f4a7c15 + uint64(part)<<32 + uint64(node)<<56
	var unit [4096]byte
	for i := 0; i < len(unit); i += 8 {
		x ^= x << 13
		x ^= x >> 7
		x ^= x << 17
		binary.LittleEndian.PutUint64(unit[i:], x)
	}

	for n := uint64(0); len(b) > 0; n++ {
		binary.LittleEndian.PutUint64(unit[8:], x+n)
		b = b[copy(b, unit[:]):]
	}
}

// pageKey identifies a page of a fakeSource.
type pageKey struct {
	hash paging.BlockHash
	part int
}

// storedPage is one page of a fakeSource.
type storedPage struct {
	bytes []byte
	sum   uint64
	disk  bool
}

// fakeSource is an in-memory Source. Pages can be marked as being on disk.
type fakeSource struct {
	node              byte
	pins              atomic.Int64 // number of Pages that are open now
	opened            atomic.Int64 // number of Pages ever opened
	corruptionReports chan paging.PageID
	afterUnpin        func()              // optional; set before the first request
	onFree            func(buffer []byte) // likewise; called when a load buffer may be reused

	mu         sync.Mutex
	pages      map[pageKey]*storedPage
	beforeLoad func(ctx context.Context, p *storedPage) error // before a page is read; may block
	beforeOpen func() error                                   // before Pages are opened
}

func newFakeSource(node byte) *fakeSource {
	return &fakeSource{node: node, pages: map[pageKey]*storedPage{}, corruptionReports: make(chan paging.PageID, 16)}
}

// Values for the disk parameter of fakeSource.put.
const inRAM, onDisk = false, true

// Names for the block and part parameters of wantedPage and fakeSource.put.
const (
	block0, block1, block2, block3 = 0, 1, 2, 3
	part0, part1                   = 0, 1
)

// put stores a page of the given size, with contents that are unique to this node.
func (s *fakeSource) put(hash paging.BlockHash, part, bytes int, disk bool) *storedPage {
	p := &storedPage{bytes: make([]byte, bytes), disk: disk}
	fillPattern(p.bytes, s.node, hash, part)
	p.sum = paging.Checksum(p.bytes)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pages[pageKey{hash, part}] = p
	return p
}

// get returns a stored page, or nil.
func (s *fakeSource) get(hash paging.BlockHash, part int) *storedPage {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.pages[pageKey{hash, part}]
}

// checkNoPins fails the test if a request still holds its pages.
func (s *fakeSource) checkNoPins(t *testing.T) {
	t.Helper()
	if n := s.pins.Load(); n != 0 {
		t.Errorf("%d requests are still pinned at node %d", n, s.node)
	}
}

func (s *fakeSource) Open(ctx context.Context, _ ids.NodeID, r *PageRequest) (Pages, error) {
	s.mu.Lock()
	beforeOpen := s.beforeOpen
	s.mu.Unlock()

	if beforeOpen != nil {
		if err := beforeOpen(); err != nil {
			return nil, err
		}
	}
	if r.Namespace != ns {
		return nil, paging.ErrUnknownNamespace
	}

	s.pins.Add(1)
	s.opened.Add(1)
	return &fakePages{ctx: ctx, source: s, request: r, buffers: make(chan struct{}, maxFakeBuffers)}, nil
}

func (s *fakeSource) ReportCorruption(_ ids.NodeID, p paging.PageID) {
	select {
	case s.corruptionReports <- p:
	default:
	}
}

// maxFakeBuffers is the number of loaded pages at which a request waits for Release.
const maxFakeBuffers = 4

// fakePages serves one request from a fakeSource.
type fakePages struct {
	source  *fakeSource
	request *PageRequest
	ctx     context.Context
	buffers chan struct{} // one element for each of loaded

	mu     sync.Mutex
	closed bool
	loaded [][]byte // delivered and not yet released
}

func (p *fakePages) Page(i int) Content {
	block, part, length := p.request.At(i)
	page := p.source.get(p.request.Blocks[block].Hash, part)
	switch {
	case page == nil:
		return Content{Reason: paging.ReasonNotFound}
	case len(page.bytes) != int(length):
		return Content{Reason: ReasonMismatch}
	case page.disk:
		return Content{Stored: true, LastUsed: lastUseOf(p.request.Blocks[block].Hash)}
	}
	return Content{Bytes: page.bytes, Checksum: page.sum, LastUsed: lastUseOf(p.request.Blocks[block].Hash)}
}

func lastUseOf(hash paging.BlockHash) uint32 { return uint32(paging.Checksum(hash[:])) }

// Load reads the pages one after another, in the background.
func (p *fakePages) Load(indexes []int, done func(i int, data []byte, sum uint64, err error)) {
	p.source.mu.Lock()
	beforeLoad := p.source.beforeLoad
	p.source.mu.Unlock()

	go func() {
		for _, i := range indexes {
			block, part, _ := p.request.At(i)
			page := p.source.get(p.request.Blocks[block].Hash, part)
			var err error
			if beforeLoad != nil {
				err = beforeLoad(p.ctx, page)
			}
			if err == nil {
				select {
				case p.buffers <- struct{}{}:
				case <-p.ctx.Done():
					return
				}
			}

			p.mu.Lock()
			switch {
			case p.closed:
			case err != nil:
				done(i, nil, 0, err)
			default:
				data := bytes.Clone(page.bytes)
				p.loaded = append(p.loaded, data)
				done(i, data, page.sum, nil)
			}
			p.mu.Unlock()
		}
	}()
}

// Release overwrites the buffers, to expose their use afterwards.
func (p *fakePages) Release(n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.releaseLocked(n)
}

func (p *fakePages) releaseLocked(n int) {
	for _, data := range p.loaded[:n] {
		clear(data)
		if p.source.onFree != nil {
			p.source.onFree(data)
		}
		<-p.buffers
	}
	p.loaded = p.loaded[n:]
}

func (p *fakePages) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.closed = true
	p.releaseLocked(len(p.loaded))
	p.source.pins.Add(-1)
	if p.source.afterUnpin != nil {
		p.source.afterUnpin()
	}
}

// testSink is a Sink that records results and checks the Sink contract.
type testSink struct {
	t         testing.TB
	req       *FetchRequest
	slotError func(i int) error     // optional; an error refuses page i a slot
	onDone    func(i int, r Result) // optional; called when page i finishes

	mu    sync.Mutex
	slots [][]byte
	done  []*Result
}

// newSink returns a sink together with its request, sink.req, for the given pages.
func newSink(t testing.TB, pages ...WantedPage) *testSink {
	sink := &testSink{t: t, slots: make([][]byte, len(pages)), done: make([]*Result, len(pages))}
	sink.req = &FetchRequest{Namespace: ns, Pages: pages, Sink: sink}
	return sink
}

func (sink *testSink) Slot(i int) ([]byte, error) {
	if sink.slotError != nil {
		if err := sink.slotError(i); err != nil {
			return nil, err
		}
	}

	sink.mu.Lock()
	defer sink.mu.Unlock()

	if sink.slots[i] != nil || sink.done[i] != nil {
		sink.t.Errorf("slot %d asked for twice, or after its page was done", i)
	}
	sink.slots[i] = make([]byte, sink.req.Pages[i].Bytes)
	return sink.slots[i], nil
}

func (sink *testSink) Done(i int, r Result) {
	sink.mu.Lock()
	if sink.done[i] != nil {
		sink.t.Errorf("page %d done twice: %+v, %+v", i, *sink.done[i], r)
	}
	sink.done[i] = &r
	sink.mu.Unlock()
	if sink.onDone != nil {
		sink.onDone(i, r)
	}
}

// result returns the outcome of page i, which must be finished.
func (sink *testSink) result(i int) Result {
	sink.t.Helper()
	sink.mu.Lock()
	defer sink.mu.Unlock()
	if sink.done[i] == nil {
		sink.t.Fatalf("page %d has no outcome", i)
	}
	return *sink.done[i]
}

// checkPage verifies that page i arrived with its source's bytes.
func (sink *testSink) checkPage(i int) {
	sink.t.Helper()
	r := sink.result(i)
	if r.Err != nil {
		sink.t.Errorf("page %d: %v", i, r.Err)
		return
	}

	if sink.hasWrongBytes(i) {
		sink.t.Errorf("page %d of node %s has wrong bytes", i, r.From.Short())
	}
}

// hasWrongBytes reports whether page i differs from its source's copy.
func (sink *testSink) hasWrongBytes(i int) bool {
	r := sink.result(i)
	w := sink.req.Pages[i]
	want := make([]byte, w.Bytes)
	fillPattern(want, r.From[0], w.Hash, w.Part)
	return string(want) != string(sink.slots[i]) || r.Checksum != paging.Checksum(want)
}

// checkAllPages verifies that every requested page arrived intact.
func (sink *testSink) checkAllPages() {
	sink.t.Helper()
	for i := range sink.req.Pages {
		sink.checkPage(i)
	}
}

// wantedPage describes a page to fetch: its block number, part, size and the nodes that hold it.
func wantedPage(block, part, bytes int, holders ...*node) WantedPage {
	w := WantedPage{Hash: hashOf(block), Part: part, Bytes: uint32(bytes)}
	for _, n := range holders {
		w.Holders = append(w.Holders, n.id)
	}
	return w
}

func (n *node) address() string { return n.mux.Addr().String() }

// mustFetch runs the sink's request on n. Failures of single pages are left in the sink.
func mustFetch(t *testing.T, n *node, sink *testSink) {
	t.Helper()
	if err := n.Fetch(t.Context(), sink.req); err != nil {
		t.Fatal(err)
	}
}

// issueTLS returns the TLS settings of a node whose certificate has the given DNS name.
func issueTLS(ca *peertest.Authority, name string, configure func(*x509.Certificate)) *peer.TLS {
	return &peer.TLS{Certificate: ca.Issue(name, configure), Roots: ca.Roots}
}

// WasContended implements Pages.
func (*fakePages) WasContended() bool { return false }
