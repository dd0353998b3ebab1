// Package dialback checks that the addresses that nodes advertise lead to them.
//
// A node cannot check its own. In a bridged container, the private address works only from the inside, and
// the published one may work only from the outside. So it connects to each of its join addresses, and the two
// nodes dial each other's advertised addresses and exchange the results. That works before either has a cluster.
//
// The results are only reported. A pair that has passed is not checked again until one of them restarts, so a
// later partition is left to the link monitor of package cluster. So is an address that only some nodes can reach.
package dialback

import (
	"bufio"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/discovery"
	"github.com/kvtier/kvtier/server/cluster/member"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

const (
	// The pause between rounds doubles while no problem is known.
	minInterval = time.Second
	maxInterval = time.Minute

	exchangeTimeout = 15 * time.Second
	knockTimeout    = 2 * time.Second  // for a token that has been sent to arrive
	resultTTL       = 20 * time.Second // after which the problems with a node that has stopped are forgotten

	maxConcurrentChecks = 64
	maxMessageBytes     = 4 << 10
	maxResults          = 1024
)

// Local describes the local node.
type Local struct {
	Name     string
	Port     *peer.Mux
	Peers    []string // host:port at which other nodes may respond
	Resolver discovery.Resolver
	Gossip   *member.Members // nil until the node has a cluster
	// PeerAddress returns the address that the node advertises, or will advertise, to the node at remote.
	PeerAddress func(ctx context.Context, remote string) string

	passed sync.Map // the addresses of Peers that need no further check
}

// Checker runs a node's checks and keeps their results. It is safe for concurrent use.
type Checker struct {
	ctx   context.Context
	log   *slog.Logger
	local atomic.Pointer[Local]
	wake  chan struct{}

	verified sync.Map // this node's addresses at which another node has reached it

	mu      sync.Mutex
	results map[ids.NodeID]result // of the latest check with each node, if it failed
}

// result holds the problems that a check has found, by the node that advertises the address.
type result struct {
	problems map[ids.NodeID]*kvtierv1.Diagnosis
	at       time.Time
}

// New returns a Checker that works from the first call of Use until ctx ends.
func New(ctx context.Context, log *slog.Logger) *Checker {
	return &Checker{ctx: ctx, log: log, wake: make(chan struct{}, 1), results: map[ids.NodeID]result{}}
}

// Use starts the checks anew. Call it when the peer port opens, and when the node joins a cluster.
func (c *Checker) Use(local *Local) {
	c.local.Store(local)
	local.Port.AfterDiscovery(func(conn *peer.Conn) { c.exchange(c.ctx, local, conn, false /* isDialer */) })
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// Run calls Check from time to time, until the Checker's context ends.
func (c *Checker) Run() {
	for interval := minInterval; ; {
		select {
		case <-c.ctx.Done():
			return
		case <-c.wake:
			interval = minInterval
		case <-time.After(interval):
			interval = min(2*interval, maxInterval)
		}

		if c.Check(c.ctx); len(c.Problems()) > 0 {
			interval = minInterval
		}
	}
}

// Check checks the addresses with each peer that has not passed yet. It skips those that do not respond, and
// those that end the connection after discovery.
func (c *Checker) Check(ctx context.Context) {
	local := c.local.Load()
	if local == nil {
		return
	}

	addresses, _ := local.Resolver.Resolve(ctx, local.Peers) // a later round retries the other names
	var checks errgroup.Group
	checks.SetLimit(maxConcurrentChecks)
	for _, address := range addresses {
		if _, ok := local.passed.Load(address); ok {
			continue
		}
		checks.Go(func() error {
			return local.Port.DiscoverAnd(ctx, address, func(conn *peer.Conn) {
				if c.exchange(ctx, local, conn, true /* isDialer */) {
					local.passed.Store(address, true)
				}
			})
		})
	}
	_ = checks.Wait() // package discovery reports the join addresses that do not respond
}

// exchange runs one side of a check, and reports whether it need not be repeated.
func (c *Checker) exchange(ctx context.Context, local *Local, conn *peer.Conn, isDialer bool) (hasPassed bool) {
	ctx, cancel := context.WithTimeout(ctx, exchangeTimeout)
	defer cancel()
	context.AfterFunc(ctx, func() { _ = conn.Close() })

	// Most connections end after discovery, so the listener does nothing until the dialer has continued.
	reader := bufio.NewReader(conn)
	if !isDialer {
		if _, err := reader.Peek(1); err != nil {
			return false
		}
	}

	// In each step, both sides add to their message and send it. After an error, no step does any I/O.
	var ours, theirs kvtierv1.AddressCheck
	var err error
	swap := func() {
		if err == nil {
			_, err = protodelim.MarshalTo(conn, &ours)
		}
		if err == nil {
			err = protodelim.UnmarshalOptions{MaxSize: maxMessageBytes}.UnmarshalFrom(reader, &theirs)
		}
	}

	var knocked <-chan struct{}
	ours.Name, ours.PeerAddress = local.Name, local.PeerAddress(ctx, conn.RemoteAddr().String())
	if local.Gossip != nil {
		ours.GossipAddress, ours.GossipToken = local.Gossip.Address(), rand.Text()
		knocked = local.Gossip.ExpectKnock(ctx, ours.GetGossipToken())
	}
	if swap(); err != nil {
		return false
	}

	// A gossip port does not identify itself, so its owner reports whether a token has arrived there.
	checksGossip := local.Gossip != nil && theirs.GetGossipAddress() != ""
	ours.PeerFault, ours.ReachedWrongNode = dialPeerPort(ctx, local, conn.Node, &theirs)
	if checksGossip && ours.GetPeerFault() == "" {
		local.Gossip.Knock(theirs.GetGossipAddress(), theirs.GetGossipToken())
	}
	if swap(); err == nil && checksGossip && theirs.GetPeerFault() == "" {
		select {
		case <-knocked:
			c.verified.Store(ours.GetGossipAddress(), true)
		case <-ctx.Done():
		case <-time.After(knockTimeout):
			_, isVerified := c.verified.Load(ours.GetGossipAddress())
			ours.TokenMissing = !isVerified
		}
	}
	if err == nil && theirs.GetPeerFault() == "" {
		c.verified.Store(ours.GetPeerAddress(), true)
	}
	_, ours.Verified = c.verified.Load(ours.GetPeerAddress())
	if swap(); err != nil || ctx.Err() != nil {
		return false
	}

	problems := map[ids.NodeID]*kvtierv1.Diagnosis{}
	if problem := diagnose(&ours, &theirs); problem != nil {
		problems[local.Port.ID()] = problem
	}
	if problem := diagnose(&theirs, &ours); problem != nil {
		problems[conn.Node] = problem
	}
	c.record(conn.Node, problems)
	return len(problems) == 0 && (local.Gossip == nil || checksGossip)
}

// dialPeerPort returns a line for the operator if node cannot be reached at the peer address in its message, or "".
func dialPeerPort(
	ctx context.Context,
	local *Local,
	node ids.NodeID,
	owner *kvtierv1.AddressCheck,
) (fault string, reachedWrongNode bool) {
	address := owner.GetPeerAddress()
	blameAddress := func(outcome string) string {
		return fmt.Sprintf("advertised address %s does not lead to %s: %s %s; set peer-advertise on %[2]s to the "+
			"host and port at which other nodes reach it, or check the firewalls",
			address, owner.GetName(), local.Name, outcome)
	}

	intro, err := local.Port.Discover(ctx, address, "")
	tlsErr, failsTLS := errors.AsType[*peer.TLSError](err)
	switch {
	case errors.Is(err, peer.ErrSelf):
		return blameAddress("reaches itself there"), true
	case failsTLS: // a failed handshake does not show who has answered
		return fmt.Sprintf("%s cannot reach %s at %s: %v; if that is another server's address, "+
			"set peer-advertise on %[2]s", local.Name, owner.GetName(), address, tlsErr), false
	case err != nil:
		return blameAddress(fmt.Sprintf("cannot connect (%v)", err)), false
	case intro.Node != node:
		return blameAddress(fmt.Sprintf("reaches node %s there", intro.Node.Short())), true
	}
	return "", false
}

// diagnose returns the problem with the addresses of owner, or nil. Both sides of a check get the same text.
func diagnose(owner, prober *kvtierv1.AddressCheck) *kvtierv1.Diagnosis {
	switch {
	case prober.GetPeerFault() != "":
		if owner.GetVerified() && !prober.GetReachedWrongNode() {
			return nil // the address has worked, so this is a partition
		}
		text := prober.GetPeerFault()
		return &kvtierv1.Diagnosis{Cause: kvtierv1.Cause_CAUSE_PEER_ADDRESS, NodeName: owner.GetName(), Text: text}
	case owner.GetTokenMissing():
		text := fmt.Sprintf("advertised gossip address %s does not lead to %s: a message from %s did not arrive; "+
			"set gossip-advertise on %[2]s to the IP address and port at which other nodes reach it, "+
			"or check the firewalls and gossip-key", owner.GetGossipAddress(), owner.GetName(), prober.GetName())
		return &kvtierv1.Diagnosis{Cause: kvtierv1.Cause_CAUSE_GOSSIP_ADDRESS, NodeName: owner.GetName(), Text: text}
	}
	return nil
}

// record replaces the result of the previous check with a node, and logs the problems that are new.
func (c *Checker) record(with ids.NodeID, problems map[ids.NodeID]*kvtierv1.Diagnosis) {
	known := c.Problems()
	for node, problem := range problems {
		if known[node] == nil {
			c.log.Warn("a node cannot be reached at its advertised address", "problem", problem.GetText())
		}
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.results, with)
	if len(problems) > 0 && len(c.results) < maxResults {
		c.results[with] = result{problems, time.Now()}
	}
}

// Problems returns a diagnosis for each node, including this one, whose advertised address does not lead to it.
// c may be nil.
func (c *Checker) Problems() map[ids.NodeID]*kvtierv1.Diagnosis {
	if c == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()

	all := map[ids.NodeID]*kvtierv1.Diagnosis{}
	for with, r := range c.results {
		if time.Since(r.at) > resultTTL {
			delete(c.results, with)
			continue
		}
		for node, problem := range r.problems {
			if all[node] == nil || compareTexts(problem, all[node]) < 0 { // the same one in each call
				all[node] = problem
			}
		}
	}
	return all
}

func compareTexts(a, b *kvtierv1.Diagnosis) int { return cmp.Compare(a.GetText(), b.GetText()) }

// Diagnoses returns the values of Problems in order. c may be nil.
func (c *Checker) Diagnoses() []*kvtierv1.Diagnosis {
	return slices.SortedFunc(maps.Values(c.Problems()), compareTexts)
}

// Lines returns the texts of Diagnoses. c may be nil.
func (c *Checker) Lines() (lines []string) {
	for _, d := range c.Diagnoses() {
		lines = append(lines, d.GetText())
	}
	return lines
}
