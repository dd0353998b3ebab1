package cluster

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

const (
	// linkProbeBytes is far above any MTU, so that a path that loses large packets fails the probe.
	linkProbeBytes = 64 << 10
	// tlsFailureByte is set in a reply if a certificate makes the peer's own probes fail.
	tlsFailureByte = 9

	linkProbeInterval = 5 * time.Second
	linkRetryInterval = time.Second // for a link that is failing
	minLinkTimeout    = 3 * time.Second

	// At most maxProbesPerTick probes start per tick, which limits the traffic in a large cluster.
	linkTickInterval = 250 * time.Millisecond
	maxProbesPerTick = 2

	minGossipFailures = 2 // in a row, after which a gossip port is reported
)

// linkMonitor tests this node's link to each live peer. Gossip cannot do that: it uses another port,
// sends only small packets, and routes around a broken link.
//
// A probe opens a new connection to the peer port, and sends linkProbeBytes each way. The first byte
// of the reply says how often the peer's own probes of this node have failed, so both ends learn of
// a fault that affects only one direction. The peer's wall clock follows. If that works, the gossip port
// is tested too. A fault there is only reported, because pages and Raft do not use that port. It is safe
// for concurrent use.
type linkMonitor struct {
	mux     *peer.Mux
	timeout time.Duration // for one probe
	clock   func() time.Time
	log     *slog.Logger

	mu    sync.Mutex
	links map[ids.NodeID]*link
}

// link is the state of the link to one peer. Guarded by linkMonitor.mu.
type link struct {
	topology.Link
	peer         probeTarget
	probing      bool
	probedAt     time.Time // when the latest probe ended
	failingSince time.Time
	lastErr      error
	peerFailsTLS bool           // a certificate is the cause of PeerFailures
	clockOffset  *time.Duration // how far the peer's clock is ahead; nil unless the latest probe measured it

	gossipFailures int // in a row
	gossipErr      error
}

// probeTarget is a node that gossip knows.
type probeTarget struct {
	topology.NodeInfo
	alive   bool // only live nodes are probed
	suspect bool // other traffic to it has just failed
}

// newLinkMonitor starts answering the probes of other nodes.
func newLinkMonitor(mux *peer.Mux, peerTimeout time.Duration, clock func() time.Time, log *slog.Logger) *linkMonitor {
	m := &linkMonitor{mux: mux, timeout: max(minLinkTimeout, peerTimeout), log: log, links: map[ids.NodeID]*link{}}
	if m.clock = clock; clock == nil {
		m.clock = time.Now
	}
	mux.Handle(peer.Probe, m.answerProbe)
	return m
}

// run probes the nodes that targets returns until ctx ends.
func (m *linkMonitor) run(ctx context.Context, targets func() []probeTarget, members Members) {
	tick := time.NewTicker(linkTickInterval)
	defer tick.Stop()

	var probes sync.WaitGroup
	defer probes.Wait()

	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}

		for node, l := range m.startDueProbes(targets(), time.Now()) {
			probes.Go(func() {
				reply, err := m.probe(ctx, node.ID)
				if ctx.Err() != nil {
					return
				}

				m.recordProbe(l, reply, err)
				if err == nil {
					m.recordGossipProbe(l, members.Probe(node))
				}
			})
		}
	}
}

// startDueProbes updates the set of peers, and returns the links that the caller must probe now.
func (m *linkMonitor) startDueProbes(targets []probeTarget, now time.Time) map[topology.NodeInfo]*link {
	m.mu.Lock()
	defer m.mu.Unlock()

	// A link keeps its state while gossip loses sight of the peer, so that unsteady gossip cannot make
	// it appear to work. Only a restart of the peer resets it.
	links := make(map[ids.NodeID]*link, len(targets))
	var due []*link
	for _, target := range targets {
		l := m.links[target.ID]
		if l == nil || l.peer.Incarnation != target.Incarnation {
			l = &link{}
		}
		l.peer = target
		links[target.ID] = l

		interval := linkProbeInterval
		if l.Failing() || target.suspect {
			interval = linkRetryInterval
		}
		if target.alive && !l.probing && now.Sub(l.probedAt) >= interval {
			due = append(due, l)
		}
	}
	m.links = links

	slices.SortFunc(due, func(a, b *link) int { return a.probedAt.Compare(b.probedAt) })
	started := map[topology.NodeInfo]*link{}
	for _, l := range due[:min(len(due), maxProbesPerTick)] {
		l.probing = true
		started[l.peer.NodeInfo] = l
	}
	return started
}

// probeReply is what a successful probe learns about the peer.
type probeReply struct {
	failures    int            // of its own probes of this node
	failsTLS    bool           // a certificate is their cause
	clockOffset *time.Duration // how far its clock is ahead; nil if the probe has failed
}

// probe tests the link to a peer.
func (m *linkMonitor) probe(ctx context.Context, id ids.NodeID) (reply probeReply, err error) {
	ctx, cancel := context.WithTimeout(ctx, m.timeout)
	defer cancel()

	conn, err := m.mux.DialKind(ctx, id, peer.Probe)
	if refused, ok := errors.AsType[*peer.RefusedError](err); ok && refused.Reason == peer.WrongVersion {
		return reply, refused
	}
	if tlsErr, ok := errors.AsType[*peer.TLSError](err); ok {
		return reply, tlsErr
	}
	if peer.SuggestsTLSMismatch(err) {
		return reply, errNoHandshake
	}
	if err != nil {
		return reply, errNoConnection
	}
	context.AfterFunc(ctx, func() { _ = conn.Close() })

	payload := make([]byte, linkProbeBytes)
	if _, err = conn.Write(payload); err == nil {
		_, err = io.ReadFull(conn, payload)
	}
	if err != nil {
		return reply, errNoTransfer
	}

	reply.failures = int(payload[0])
	reply.failsTLS = payload[tlsFailureByte] != 0
	peerTime := time.UnixMilli(int64(binary.LittleEndian.Uint64(payload[1:])))
	reply.clockOffset = new(peerTime.Sub(m.clock()))
	return reply, nil
}

// The ways in which a probe can fail without a stated reason. With TLS, the handshake itself has large packets.
var (
	errNoConnection = errors.New("connections to its peer port fail; " +
		"check firewalls, routes, the MTU and peer-advertise")
	errNoHandshake = errors.New("connected, but it hangs up during the handshake; " +
		"check that both nodes use TLS or neither does, and check its peer-advertise")
	errNoTransfer = errors.New("it accepts connections, but a 64 KiB transfer fails; check the MTU")
)

// answerProbe is the receiving side of probe.
func (m *linkMonitor) answerProbe(conn *peer.Conn) {
	payload := make([]byte, linkProbeBytes)
	if conn.SetDeadline(time.Now().Add(m.timeout)) != nil {
		return
	}
	if _, err := io.ReadFull(conn, payload); err != nil {
		return
	}

	m.mu.Lock()
	if l := m.links[conn.Node]; l != nil {
		payload[0] = byte(min(l.Failures, math.MaxUint8))
		if _, failsTLS := errors.AsType[*peer.TLSError](l.lastErr); failsTLS {
			payload[tlsFailureByte] = 1
		}
	}
	m.mu.Unlock()
	binary.LittleEndian.PutUint64(payload[1:], uint64(m.clock().UnixMilli()))
	_, _ = conn.Write(payload) // the prober notices a failure
}

// recordProbe updates a link with the result of a probe.
func (m *linkMonitor) recordProbe(l *link, reply probeReply, err error) {
	m.mu.Lock()
	before, now := l.Link, time.Now()
	l.Tested, l.probing, l.probedAt, l.lastErr = true, false, now, err
	l.PeerFailures, l.peerFailsTLS, l.clockOffset = reply.failures, reply.failsTLS, reply.clockOffset
	l.Failures++
	if err == nil {
		l.Failures = 0
	}

	if !before.Failing() || !l.Failing() {
		l.failingSince = now
	}
	l.FailingFor = now.Sub(l.failingSince)
	after, name := l.Link, l.peer.Name
	m.mu.Unlock()

	switch {
	case after.BrokenOutbound() && !before.BrokenOutbound():
		m.log.Warn("cannot reach a node that gossip sees", "name", name, "error", err)
	case before.BrokenOutbound() && !after.BrokenOutbound():
		m.log.Info("can reach a node again", "name", name)
	}
}

// recordGossipProbe updates a link with the result of a probe of the gossip port.
func (m *linkMonitor) recordGossipProbe(l *link, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	l.gossipErr = err
	l.gossipFailures++
	if err == nil {
		l.gossipFailures = 0
	}
}

// state returns the state of the link to a live peer, and the zero value for any other node.
func (m *linkMonitor) state(id ids.NodeID) topology.Link {
	m.mu.Lock()
	defer m.mu.Unlock()
	if l := m.links[id]; l != nil && l.peer.alive {
		return l.Link
	}
	return topology.Link{}
}

// brokenLinks describes each broken direction of a link to a live peer. self is this node's name, and
// address is its peer address.
func (m *linkMonitor) brokenLinks(self, address string) (problems []string) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, l := range m.links {
		switch {
		case !l.peer.alive:
		case l.BrokenOutbound():
			problems = append(problems,
				fmt.Sprintf("%s cannot reach %s at %s: %v", self, l.peer.Name, l.peer.PeerAddress, l.lastErr))
		case l.BrokenInbound() && l.peerFailsTLS:
			problems = append(problems, fmt.Sprintf("%s cannot reach %s, because the TLS handshake fails; "+
				"kvtier status on %[1]s names the certificate's fault", l.peer.Name, self))
		case l.BrokenInbound():
			problems = append(problems, fmt.Sprintf("%s cannot reach %s, although %s can reach %s; "+
				"check the firewall of the peer port, and that its advertised address %s is right (peer-advertise)",
				l.peer.Name, self, self, l.peer.Name, address))
		case l.gossipFailures >= minGossipFailures:
			problems = append(problems,
				fmt.Sprintf("%s cannot reach %s at %s: %v", self, l.peer.Name, l.peer.GossipAddress, l.gossipErr))
		}
	}
	slices.Sort(problems)
	return problems
}

// BrokenLinks describes this node's broken links to live nodes, one line each.
func (n *Node) BrokenLinks() []string {
	return n.links.brokenLinks(n.Directory().NodeName(n.cfg.ID), n.PeerAddress())
}

// probeTargets lists the other nodes for the linkMonitor, and tells the transport which of them have restarted.
func (n *Node) probeTargets() (targets []probeTarget) {
	for _, info := range n.members.View().Nodes {
		n.pages.ObserveIncarnation(info.ID, info.Incarnation)
		if info.ID == n.cfg.ID || info.Left {
			continue
		}
		alive := info.Seen || time.Since(n.Directory().LastContact(info.ID)) < n.cfg.DownAfter
		targets = append(targets, probeTarget{NodeInfo: info, alive: alive, suspect: !n.pages.Reachable(info.ID)})
	}
	return targets
}

// membersWithLinks returns the nodes that gossip knows, with the state of this node's links to them.
func (n *Node) membersWithLinks() []topology.Member {
	members := n.members.View().Members(time.Now())
	for i := range members {
		members[i].Link = n.links.state(members[i].ID)
	}
	return members
}
