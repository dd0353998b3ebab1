//go:build simulation

package simulation

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/netip"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/server/cluster/member"
	"github.com/kvtier/kvtier/server/config"
)

const (
	clientPort = 7440
	peerPort   = 7441
	gossipPort = 7442

	// dialLatency keeps a loop of refused connections from stopping fake time.
	dialLatency = 200 * time.Microsecond
	// synInterval is how often TCP repeats an unanswered connection request.
	synInterval = time.Second
	// gossipBacklog stands for the kernel's buffers. Further packets are dropped.
	gossipBacklog = 256
)

// link is one direction between two machines, by their indexes.
type link struct{ from, to int }

// network adds datagrams and overlapping cuts to the streams of a Fabric.
type network struct {
	*clustertest.Fabric
	cuts   map[link]int // how many faults cut each link
	delays [maxMachines][maxMachines]time.Duration
	gossip map[int]*gossipTransport // the latest of each machine
}

func newNetwork() *network {
	return &network{Fabric: clustertest.NewFabric(), cuts: map[link]int{}, gossip: map[int]*gossipTransport{}}
}

// cut drops all traffic on the links until repair is called.
func (n *network) cut(links ...link) (repair func()) {
	change := func(delta int) {
		for _, l := range links {
			n.cuts[l] += delta
			n.SetCut(l.from, l.to, n.cuts[l] > 0)
		}
	}
	change(1)
	return func() { change(-1) }
}

func (n *network) delay(l link, latency time.Duration) {
	n.delays[l.from][l.to] = latency
	n.SetDelay(l.from, l.to, latency)
}

// carriesRaft reports whether two machines can form a quorum. A leader steps down unless its followers answer within
// four fifths of the election timeout, and its heartbeats take up to another fifth to start.
func (n *network) carriesRaft(a, b int) bool {
	roundTrip := n.delays[a][b] + n.delays[b][a]
	return n.Connected(a, b) && roundTrip < config.DefaultElectionTimeout*3/5
}

// address returns a loopback address, because a client sends its token to no other without TLS.
func address(machine int, port uint16) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, byte(machine + 1)}), port)
}

func machineAt(address string) int { return int(netip.MustParseAddrPort(address).Addr().As4()[3]) - 1 }

// sockets is one process's access to the network. It implements peer.Network.
type sockets struct {
	network  *network
	machine  int
	opened   []io.Closer
	isClosed bool
}

// closeAll does what the kernel does when a process dies.
func (s *sockets) closeAll() {
	s.isClosed = true
	for _, socket := range s.opened {
		socket.Close()
	}
	s.opened = nil
}

func (s *sockets) own(conn net.Conn, err error) (net.Conn, error) {
	if err != nil {
		return nil, err
	}
	if s.isClosed {
		conn.Close()
		return nil, net.ErrClosed
	}
	s.opened = append(s.opened, conn)
	return conn, nil
}

func (s *sockets) Listen(ctx context.Context, address string) (net.Listener, error) {
	if s.isClosed {
		return nil, net.ErrClosed
	}
	l, err := s.network.Port(s.machine).Listen(ctx, address)
	if err != nil {
		return nil, err
	}
	s.opened = append(s.opened, l)
	return listener{l, s}, nil
}

func (s *sockets) Dial(ctx context.Context, address string) (net.Conn, error) {
	time.Sleep(dialLatency)

	// Not even a refusal crosses a cut link.
	for !s.network.Connected(s.machine, machineAt(address)) {
		if err := sleep(ctx, synInterval); err != nil {
			return nil, err
		}
	}
	if s.isClosed {
		return nil, net.ErrClosed
	}
	return s.own(s.network.Port(s.machine).Dial(ctx, address))
}

func sleep(ctx context.Context, duration time.Duration) error {
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

type listener struct {
	net.Listener
	sockets *sockets
}

func (l listener) Accept() (net.Conn, error) { return l.sockets.own(l.Listener.Accept()) }

// gossipTransport implements memberlist.Transport.
type gossipTransport struct {
	sockets  *sockets
	listener net.Listener // nil if the process was killed before it started gossip
	packets  chan *memberlist.Packet
	streams  chan net.Conn
}

func (s *sockets) openGossip() member.Transport {
	g := &gossipTransport{
		sockets: s,
		packets: make(chan *memberlist.Packet, gossipBacklog),
		streams: make(chan net.Conn, gossipBacklog),
	}
	if s.isClosed {
		return g
	}

	s.network.gossip[s.machine] = g
	g.listener = must(s.Listen(context.Background(), address(s.machine, gossipPort).String()))
	go func() {
		for conn, err := g.listener.Accept(); err == nil; conn, err = g.listener.Accept() {
			g.streams <- conn
		}
	}()
	return g
}

func (g *gossipTransport) PacketCh() <-chan *memberlist.Packet { return g.packets }
func (g *gossipTransport) StreamCh() <-chan net.Conn           { return g.streams }

func (g *gossipTransport) Shutdown() error {
	if g.listener == nil {
		return nil
	}
	return g.listener.Close()
}

func (g *gossipTransport) FinalAdvertiseAddr(ip string, port int) (net.IP, int, error) {
	return net.ParseIP(ip).To4(), port, nil
}

func (g *gossipTransport) DialTimeout(address string, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	return g.sockets.Dial(ctx, address)
}

func (g *gossipTransport) WriteTo(data []byte, to string) (time.Time, error) {
	route := link{g.sockets.machine, machineAt(to)}
	receiver := g.sockets.network.gossip[route.to]
	isListening := receiver != nil && !receiver.sockets.isClosed && len(receiver.packets) < gossipBacklog
	if isListening && !g.sockets.isClosed && g.sockets.network.cuts[route] == 0 {
		from := net.UDPAddrFromAddrPort(address(route.from, gossipPort))
		receiver.packets <- &memberlist.Packet{Buf: bytes.Clone(data), From: from, Timestamp: time.Now()}
	}
	return time.Now(), nil
}
