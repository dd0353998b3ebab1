package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/transport"
	"github.com/kvtier/kvtier/tier"
)

// This file implements tier.Peers, through which the local tiers find and fetch blocks on other
// nodes. The holders of a block are the nodes that claim it in the directory.

// reachabilityCache memoizes the state of peers for the duration of one call.
type reachabilityCache struct {
	n     *Node
	known map[ids.NodeID]peerState
}

// peerState is what a fetch needs to know about a holder.
type peerState struct{ reachable, degraded bool }

// stateOf returns the state of a node. This node itself counts as unreachable.
func (r *reachabilityCache) stateOf(id ids.NodeID) peerState {
	state, known := r.known[id]
	if !known {
		state = peerState{reachable: id != r.n.cfg.ID && r.n.Reachable(id), degraded: r.n.pages.Degraded(id)}
		if r.known == nil {
			r.known = map[ids.NodeID]peerState{}
		}
		r.known[id] = state
	}
	return state
}

// Reachable reports whether a node is alive according to gossip, the transport and the link probes.
func (n *Node) Reachable(id ids.NodeID) bool {
	if !n.pages.Reachable(id) || n.links.state(id).BrokenOutbound() {
		return false
	}
	info, known := n.members.View().Find(id)
	return known && info.Seen && !info.Left
}

// monitorPeer implements peer.Monitor.
//
// A restarted node is ready once the directory has its incarnation, which gossip may report only later. An operator's
// next command, such as a drain, must reach it from then on.
func (n *Node) monitorPeer(ctx context.Context, id ids.NodeID) (context.Context, error) {
	if n.Directory() != nil && !n.pages.Reachable(id) {
		rec, _ := n.nodeRecord(id)
		n.pages.ObserveIncarnation(id, rec.Incarnation)
	}
	return n.pages.Monitor(ctx, id)
}

// ServesPages reports whether a node is reachable, and fast enough for its pages to count as hits.
func (n *Node) ServesPages(id ids.NodeID) bool { return n.Reachable(id) && !n.pages.Degraded(id) }

// SlowPeers describes the reachable peers that are far slower than the others, one line each.
func (n *Node) SlowPeers() (problems []string) {
	for _, p := range n.pages.Peers() {
		if p.SpeedProblem != "" && n.Reachable(p.Node) {
			problems = append(
				problems,
				fmt.Sprintf("peer %s is degraded: %s", n.Directory().NodeName(p.Node), p.SpeedProblem),
			)
		}
	}
	slices.Sort(problems)
	return problems
}

// TransferProblems describes what slows down transfers from reachable peers, one line each.
func (n *Node) TransferProblems() (problems []string) {
	if n.cfg.RDMA != nil {
		for _, problem := range n.cfg.RDMA.Problems() {
			problems = append(problems, "RDMA: "+problem)
		}
	}

	for _, p := range n.pages.Peers() {
		if !n.Reachable(p.Node) {
			continue
		}

		name := n.Directory().NodeName(p.Node)
		for _, l := range p.Links {
			if l.Err != nil {
				problems = append(problems,
					fmt.Sprintf("link %s to %s is down, so pages use the others: %v", l.Name, name, l.Err))
			} else if l.RDMAErr != nil {
				problems = append(problems,
					fmt.Sprintf("RDMA failed on link %s to %s, so pages use TCP: %v", l.Name, name, l.RDMAErr))
			}
		}
	}
	slices.Sort(problems)
	return problems
}

// Locate implements tier.Peers: it reads the local replica of the directory.
func (n *Node) Locate(ns paging.NamespaceID, hashes []paging.BlockHash, peerParts []paging.PartSet) {
	reachability := reachabilityCache{n: n}
	n.visitHolders(ClaimKeys(ns, hashes), func(i int, k ids.BlockKey, holders []dirstate.Holder) {
		for _, h := range holders {
			// A degraded peer's pages are misses, unless a migration or a drain is moving them off it.
			tooSlow := reachability.stateOf(h.Node).degraded && !n.pullSources.has(k, h.Node)
			if reachability.stateOf(h.Node).reachable && !tooSlow && !n.hints.hasPeerMiss(k, h.Node) {
				peerParts[i] = peerParts[i].Union(h.Parts)
			}
		}
	})
}

// HasUnreachableHolder implements tier.Peers.
func (n *Node) HasUnreachableHolder(ns paging.NamespaceID, hash paging.BlockHash) bool {
	c := n.FindClaimants([]ids.BlockKey{ClaimKey(ns, hash)})[0]
	return len(c.Down) > 0 || slices.ContainsFunc(c.Up,
		func(h dirstate.Holder) bool { return h.Node != n.cfg.ID && !n.ServesPages(h.Node) })
}

// visitHolders calls f with the holders of each block.
func (n *Node) visitHolders(keys []ids.BlockKey, f func(i int, k ids.BlockKey, holders []dirstate.Holder)) {
	for i, c := range n.FindClaimants(keys) {
		f(i, keys[i], n.pullSources.prepend(keys[i], c.Up))
	}
}

// FetchRemote implements tier.Peers.
func (n *Node) FetchRemote(
	ctx context.Context,
	ns paging.NamespaceID,
	pages []tier.RemotePage,
	done func(i int, sum uint64, err error),
) {
	// A block's pages are adjacent, so group them and look each block up once.
	var hashes []paging.BlockHash
	firstPageOf := make([]int, 0, len(pages)+1) // index of each block's first page
	for i := range pages {
		if i == 0 || pages[i].Hash != pages[i-1].Hash {
			hashes = append(hashes, pages[i].Hash)
			firstPageOf = append(firstPageOf, i)
		}
	}

	firstPageOf = append(firstPageOf, len(pages))
	sink := &fetchSink{hints: n.hints, pages: pages, keys: make([]ids.BlockKey, len(pages)), done: done}
	req := transport.FetchRequest{Namespace: ns, Pages: make([]transport.WantedPage, len(pages)), Sink: sink}
	req.Generation = n.tier.Load().Generation(ns)
	_, req.Terms.Limits = n.tier.Load().LimitsOf(ns)
	req.Terms.IsCopy = req.Terms.Limits.MaxAgeSeconds != 0 && len(pages) > 0 && pages[0].IsCopy
	reachability := reachabilityCache{n: n}

	var inStore []paging.PartSet
	if n.cfg.Store != nil {
		inStore = make([]paging.PartSet, len(hashes))
		n.cfg.Store.Locate(ns, hashes, inStore)
	}

	// List the possible sources of each page: the reachable holders of its part that have not
	// recently missed, and the store.
	n.visitHolders(ClaimKeys(ns, hashes), func(block int, k ids.BlockKey, holders []dirstate.Holder) {
		holders = slices.DeleteFunc(slices.Clone(holders),
			func(h dirstate.Holder) bool {
				return !reachability.stateOf(h.Node).reachable || n.hints.hasPeerMiss(k, h.Node)
			})
		if inStore != nil {
			holders = append(holders, dirstate.Holder{Node: transport.StoreID, Parts: inStore[block]})
		}
		for i := firstPageOf[block]; i < firstPageOf[block+1]; i++ {
			page := &pages[i]
			sink.keys[i] = k
			wanted := &req.Pages[i]
			*wanted = transport.WantedPage{Hash: page.Hash, Part: page.Part, Bytes: uint32(len(page.Dst))}
			for _, h := range holders {
				if h.Parts.Has(page.Part) {
					wanted.Holders = append(wanted.Holders, h.Node)
				}
			}
		}
	})

	sink.fetch(ctx, n.pages, &req)
}

// StoreOnly implements tier.Peers for a standalone node with an object store.
type StoreOnly struct{ *transport.Transport }

// Locate implements tier.Peers.
func (StoreOnly) Locate(paging.NamespaceID, []paging.BlockHash, []paging.PartSet) {}

// HasUnreachableHolder implements tier.Peers.
func (StoreOnly) HasUnreachableHolder(paging.NamespaceID, paging.BlockHash) bool { return false }

// AskToKeep implements tier.Peers.
func (StoreOnly) AskToKeep(context.Context, tier.Offer) []paging.BlockHash { return nil }

// Forecast implements tier.Peers.
func (StoreOnly) Forecast(context.Context, paging.NamespaceID, []paging.BlockHash, time.Time) tier.PeerForecast {
	return tier.PeerForecast{}
}

// FetchRemote implements tier.Peers.
func (s StoreOnly) FetchRemote(
	ctx context.Context,
	ns paging.NamespaceID,
	pages []tier.RemotePage,
	done func(i int, sum uint64, err error),
) {
	sink, holders := &fetchSink{pages: pages, done: done}, []ids.NodeID{transport.StoreID}
	req := transport.FetchRequest{Namespace: ns, Pages: make([]transport.WantedPage, len(pages)), Sink: sink}
	for i, p := range pages {
		req.Pages[i] = transport.WantedPage{Hash: p.Hash, Part: p.Part, Bytes: uint32(len(p.Dst)), Holders: holders}
	}
	sink.fetch(ctx, s.Transport, &req)
}

// fetchSink receives the pages of one FetchRemote.
type fetchSink struct {
	hints *hints // nil without peers
	pages []tier.RemotePage
	keys  []ids.BlockKey
	done  func(i int, sum uint64, err error)
}

// fetch runs a request whose sink is s.
func (s *fetchSink) fetch(ctx context.Context, t *transport.Transport, req *transport.FetchRequest) {
	if len(s.pages) > 0 {
		isCopy, dueTime := s.pages[0].IsCopy, s.pages[0].Due
		req.Urgency = func() transport.Urgency {
			due := dueTime.Get()
			return transport.Urgency{IsAwaited: !isCopy || !due.IsZero(), Due: due}
		}
	}

	if err := t.Fetch(ctx, req); err != nil { // the sink was not called
		for i := range s.pages {
			s.done(i, 0, err)
		}
	}
}

// Slot implements transport.Sink.
func (s *fetchSink) Slot(i int) ([]byte, error) { return s.pages[i].Dst, nil }

// Done implements transport.Sink.
func (s *fetchSink) Done(i int, r transport.Result) {
	// Skip a holder for a while if it turned out not to have the page.
	var pageErr *transport.PageError
	if errors.As(r.Err, &pageErr) && pageErr.From != transport.StoreID &&
		(pageErr.Reason == paging.ReasonNotFound || pageErr.Reason == transport.ReasonMismatch) {
		s.hints.recordPeerMiss(s.keys[i], pageErr.From)
	}
	s.pages[i].FromStore = r.Err == nil && r.From == transport.StoreID
	if !s.pages[i].FromStore {
		s.pages[i].From = tier.PeerID(r.From)
	}
	s.pages[i].LastUsed = r.LastUsed
	s.done(i, r.Checksum, r.Err)
}
