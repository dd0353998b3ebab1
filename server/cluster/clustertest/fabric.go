package clustertest

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/kvtier/kvtier/server/cluster/peer"
)

// Fabric is an in-memory network with latency. Each direction of each link can be cut; as with TCP,
// no data is lost if it is restored. Connections can also be reset.
type Fabric struct {
	mu        sync.Mutex
	listeners map[string]*listener
	cut       map[[2]int]bool // by {from, to} node index, like delays
	delays    map[[2]int]time.Duration
	blocked   map[[2]int]bool // by {dialer, listener}; see BlockPort
	rates     map[int]int     // bytes per second that each connection from a node carries; see LimitRate
	smallMTU  map[int]bool    // by node index; see DropLargePackets
	flows     map[*flow]struct{}
	changed   chan struct{} // closed and replaced when a cut changes
}

const (
	baseDelay = 200 * time.Microsecond
	flowBytes = 256 << 10 // buffer size per direction of a connection

	maxSmallPacket = 1400
)

// NewFabric returns a fully connected network.
func NewFabric() *Fabric {
	return &Fabric{
		listeners: map[string]*listener{}, cut: map[[2]int]bool{}, delays: map[[2]int]time.Duration{},
		blocked: map[[2]int]bool{}, smallMTU: map[int]bool{}, rates: map[int]int{},
		flows: map[*flow]struct{}{}, changed: make(chan struct{}),
	}
}

// SetCut cuts or restores one direction of a link.
func (f *Fabric) SetCut(from, to int, cut bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.cut[[2]int{from, to}] = cut
	close(f.changed)
	f.changed = make(chan struct{})
	f.wakeLocked()
}

// BlockPort drops the traffic of all connections that one node dials to another, as a firewall on the
// peer port would. Gossip and connections in the other direction still work.
func (f *Fabric) BlockPort(dialer, listener int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.blocked[[2]int{dialer, listener}] = true
}

// DropLargePackets makes a node's links an MTU black hole: a connection stalls at its first write of
// more than maxSmallPacket bytes.
func (f *Fabric) DropLargePackets(node int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.smallMTU[node] = true
}

// LimitRate limits the speed at which a node sends on each of its connections.
func (f *Fabric) LimitRate(node, bytesPerSecond int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.rates[node] = bytesPerSecond
}

// Isolate cuts or restores all links of a node in a cluster of the given number of nodes.
func (f *Fabric) Isolate(node, nodes int, cut bool) {
	for i := range nodes {
		if i != node {
			f.SetCut(i, node, cut)
			f.SetCut(node, i, cut)
		}
	}
}

// Heal removes all faults and added delays.
func (f *Fabric) Heal() {
	f.mu.Lock()
	clear(f.cut)
	clear(f.delays)
	clear(f.blocked)
	clear(f.rates)
	clear(f.smallMTU)
	close(f.changed)
	f.changed = make(chan struct{})
	f.wakeLocked()
	f.mu.Unlock()
}

// SetDelay sets the one-way latency of a link.
func (f *Fabric) SetDelay(from, to int, d time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.delays[[2]int{from, to}] = d
}

// Reset breaks every connection between two nodes.
func (f *Fabric) Reset(a, b int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for fl := range f.flows {
		if (fl.from == a && fl.to == b) || (fl.from == b && fl.to == a) {
			fl.broken = true
		}
	}
	f.wakeLocked()
}

// wakeLocked makes all blocked reads and writes check their conditions again.
func (f *Fabric) wakeLocked() {
	for fl := range f.flows {
		fl.changed.Broadcast()
	}
}

// Connected reports whether the link between two nodes works in both directions.
func (f *Fabric) Connected(a, b int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return !f.cut[[2]int{a, b}] && !f.cut[[2]int{b, a}]
}

// Port returns a node's view of the network.
func (f *Fabric) Port(node int) peer.Network { return port{f, node} }

// port is one node's view of a Fabric. It implements peer.Network.
type port struct {
	f    *Fabric
	self int
}

// listener queues the connections that are dialed to an address.
type listener struct {
	p       port
	address string
	conns   chan net.Conn
	done    chan struct{}
	once    sync.Once
}

// memoryAddr is the net.Addr of an in-memory endpoint.
type memoryAddr string

func (a memoryAddr) Network() string { return "memory" }
func (a memoryAddr) String() string  { return string(a) }

func (p port) Listen(_ context.Context, address string) (net.Listener, error) {
	p.f.mu.Lock()
	defer p.f.mu.Unlock()
	if p.f.listeners[address] != nil {
		return nil, errors.New("address in use")
	}
	l := &listener{p: p, address: address, conns: make(chan net.Conn, 64), done: make(chan struct{})}
	p.f.listeners[address] = l
	return l, nil
}

// Dial blocks while either direction is cut, like a retransmitted SYN.
func (p port) Dial(ctx context.Context, address string) (net.Conn, error) {
	f := p.f
	for {
		f.mu.Lock()
		l := f.listeners[address]
		changed := f.changed
		if l == nil {
			f.mu.Unlock()
			return nil, syscall.ECONNREFUSED
		}
		if link := [2]int{p.self, l.p.self}; !f.cut[link] && !f.cut[[2]int{l.p.self, p.self}] && !f.blocked[link] {
			client, server := f.connectLocked(p.self, l.p.self, address)
			f.mu.Unlock()
			select {
			case l.conns <- server:
				return client, nil
			default:
				_ = client.Close()
				return nil, errors.New("connection refused: backlog is full")
			}
		}
		f.mu.Unlock()

		select {
		case <-changed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// connectLocked creates both ends of a connection between two nodes.
func (f *Fabric) connectLocked(from, to int, address string) (client, server *fabricConn) {
	out := f.newFlowLocked(from, to)
	in := f.newFlowLocked(to, from)
	out.dialed, in.dialed = [2]int{from, to}, [2]int{from, to}
	return &fabricConn{address: address, in: in, out: out}, &fabricConn{address: address, in: out, out: in}
}

func (l *listener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

func (l *listener) Addr() net.Addr { return memoryAddr(l.address) }

func (l *listener) Close() error {
	l.once.Do(func() {
		l.p.f.mu.Lock()
		delete(l.p.f.listeners, l.address)
		l.p.f.mu.Unlock()

		// Close the connections that were dialed but never accepted.
		close(l.done)
		for {
			select {
			case c := <-l.conns:
				_ = c.Close()
				continue
			default:
			}
			return
		}
	})
	return nil
}

// flow is one direction of a connection. Guarded by Fabric.mu.
type flow struct {
	f             *Fabric
	from, to      int
	dialed        [2]int // the connection's dialer and listener
	changed       *sync.Cond
	queue         []packet
	queuedBytes   int
	lastArrival   time.Time // arrival time of the last packet
	writeClosed   bool      // by the sender
	readClosed    bool      // by the receiver
	broken        bool      // reset
	readDeadline  time.Time
	writeDeadline time.Time
}

// packet is written data that becomes readable at a given time.
type packet struct {
	arrival time.Time
	data    []byte
}

// newFlowLocked creates and registers one direction of a connection.
func (f *Fabric) newFlowLocked(from, to int) *flow {
	fl := &flow{f: f, from: from, to: to}
	fl.changed = sync.NewCond(&f.mu)
	f.flows[fl] = struct{}{}
	return fl
}

// waitLocked blocks until the flow changes or the earliest non-zero time arrives.
func (fl *flow) waitLocked(times ...time.Time) {
	var earliest time.Time
	for _, t := range times {
		if !t.IsZero() && (earliest.IsZero() || t.Before(earliest)) {
			earliest = t
		}
	}

	if earliest.IsZero() {
		fl.changed.Wait()
		return
	}

	timer := time.AfterFunc(time.Until(earliest), func() {
		fl.f.mu.Lock()
		defer fl.f.mu.Unlock()
		fl.changed.Broadcast()
	})
	fl.changed.Wait()
	timer.Stop()
}

var errReset = errors.New("connection reset by peer")

// read blocks until a packet has arrived, the deadline passes or the connection ends.
func (fl *flow) read(b []byte) (int, error) {
	fl.f.mu.Lock()
	defer fl.f.mu.Unlock()

	for {
		now := time.Now()
		tooLarge := len(fl.queue) > 0 && len(fl.queue[0].data) > maxSmallPacket
		cut := fl.f.cut[[2]int{fl.from, fl.to}] || fl.f.blocked[fl.dialed] ||
			(tooLarge && (fl.f.smallMTU[fl.from] || fl.f.smallMTU[fl.to]))
		var nextArrival time.Time
		switch {
		case fl.readClosed:
			return 0, net.ErrClosed
		case fl.broken:
			return 0, errReset
		case !fl.readDeadline.IsZero() && !now.Before(fl.readDeadline):
			return 0, os.ErrDeadlineExceeded
		case cut: // nothing arrives until the link is restored
		case len(fl.queue) > 0 && !now.Before(fl.queue[0].arrival):
			return fl.dequeueLocked(b), nil
		case len(fl.queue) > 0:
			nextArrival = fl.queue[0].arrival
		case fl.writeClosed:
			return 0, io.EOF
		}
		fl.waitLocked(fl.readDeadline, nextArrival)
	}
}

// dequeueLocked moves data from the first queued packet into b and returns its length.
func (fl *flow) dequeueLocked(b []byte) int {
	n := copy(b, fl.queue[0].data)
	fl.queue[0].data = fl.queue[0].data[n:]
	if len(fl.queue[0].data) == 0 {
		fl.queue = fl.queue[1:]
	}
	fl.queuedBytes -= n
	fl.changed.Broadcast()
	return n
}

// write queues b for delivery after the link's delay. It blocks while the buffer is full.
func (fl *flow) write(b []byte) (n int, err error) {
	fl.f.mu.Lock()
	defer fl.f.mu.Unlock()

	for len(b) > 0 {
		now := time.Now()
		switch {
		case fl.writeClosed:
			return n, net.ErrClosed
		case fl.broken || (fl.readClosed && !fl.f.cut[[2]int{fl.to, fl.from}]):
			return n, errReset
		case !fl.writeDeadline.IsZero() && !now.Before(fl.writeDeadline):
			return n, os.ErrDeadlineExceeded
		case fl.queuedBytes == flowBytes:
			fl.waitLocked(fl.writeDeadline)
			continue
		}

		chunkBytes := min(len(b), flowBytes-fl.queuedBytes)
		delay := max(fl.f.delays[[2]int{fl.from, fl.to}], baseDelay)

		// Keep packets in order when the delay shrinks.
		fl.lastArrival = now.Add(delay)
		if len(fl.queue) > 0 && fl.queue[len(fl.queue)-1].arrival.After(fl.lastArrival) {
			fl.lastArrival = fl.queue[len(fl.queue)-1].arrival
		}

		if rate := fl.f.rates[fl.from]; rate > 0 {
			fl.lastArrival = fl.lastArrival.Add(time.Duration(chunkBytes) * time.Second / time.Duration(rate))
		}

		fl.queue = append(fl.queue, packet{fl.lastArrival, slices.Clone(b[:chunkBytes])})
		fl.queuedBytes += chunkBytes
		n += chunkBytes
		b = b[chunkBytes:]
		fl.changed.Broadcast()
	}
	return n, nil
}

// fabricConn is one end of a connection.
type fabricConn struct {
	address string
	in, out *flow
}

func (c *fabricConn) Read(b []byte) (int, error)  { return c.in.read(b) }
func (c *fabricConn) Write(b []byte) (int, error) { return c.out.write(b) }
func (c *fabricConn) LocalAddr() net.Addr         { return memoryAddr(c.address) }
func (c *fabricConn) RemoteAddr() net.Addr        { return memoryAddr(c.address) }

func (c *fabricConn) Close() error {
	f := c.in.f
	f.mu.Lock()
	defer f.mu.Unlock()

	c.out.writeClosed = true
	c.in.readClosed = true
	c.in.queue = nil
	c.in.queuedBytes = 0
	c.in.changed.Broadcast()
	c.out.changed.Broadcast()
	for _, fl := range []*flow{c.in, c.out} {
		if fl.writeClosed && fl.readClosed {
			delete(f.flows, fl)
		}
	}
	return nil
}

func (c *fabricConn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

func (c *fabricConn) SetReadDeadline(t time.Time) error {
	c.in.f.mu.Lock()
	defer c.in.f.mu.Unlock()
	c.in.readDeadline = t
	c.in.changed.Broadcast()
	return nil
}

func (c *fabricConn) SetWriteDeadline(t time.Time) error {
	c.out.f.mu.Lock()
	defer c.out.f.mu.Unlock()
	c.out.writeDeadline = t
	c.out.changed.Broadcast()
	return nil
}
