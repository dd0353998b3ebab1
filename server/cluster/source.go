package cluster

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/transport"
	"github.com/kvtier/kvtier/tier"
)

// pageSource adapts a Node to transport.Source, through which the page transport serves local pages
// to peers.
type pageSource Node

// Open implements transport.Source.
func (s *pageSource) Open(_ context.Context, from ids.NodeID, r *transport.PageRequest) (transport.Pages, error) {
	n := (*Node)(s)
	h := n.tier.Load()
	if h == nil {
		return nil, errStarting
	}
	if err := n.cfg.CheckServing(); err != nil {
		return nil, err
	}

	tenant, limits := h.LimitsOf(r.Namespace)
	if !r.Terms.Limits.Satisfies(limits) {
		n.laxPeers.Store(laxPeer{from, tenant}, time.Now())
		return nil, paging.ErrIncompatible
	}
	n.laxPeers.Delete(laxPeer{from, tenant})

	open := h.OpenPeerReader
	isBackup := len(r.Blocks) > 0 && n.backupTargets.has(ClaimKey(r.Namespace, r.Blocks[0].Hash), from)
	if r.Terms.IsCopy || isBackup {
		open = h.OpenBackupReader
	}
	reader, err := open(r.Namespace, r.Blocks)
	if err != nil {
		return nil, err
	}

	// A purge raises the namespace's generation. If the generations differ, one of the two nodes has
	// not applied a purge yet, so they must not share pages.
	if reader.Generation() != r.Generation {
		reader.Close()
		return nil, fmt.Errorf("namespace %s is in another generation: %w", r.Namespace.Short(),
			paging.ErrUnknownNamespace)
	}

	if r.Urgency.IsAwaited {
		reader.SetAwaited(r.Urgency.Due)
	}

	p := &servedPages{peer: from, request: r, reader: reader}
	n.checkStaleClaims(r, p)
	return p, nil
}

// checkStaleClaims triggers a reconciliation if peers keep requesting a block that this node claims
// but does not store. A claim is a directory record that a node stores a block.
func (n *Node) checkStaleClaims(r *transport.PageRequest, p *servedPages) {
	claimer := n.claimer.Load()
	if claimer == nil {
		return // nothing is claimed yet
	}

	now := time.Now()

	// Look at each missing block once, although it may have several pages in the request.
	for i, lastBlock := 0, -1; i < r.Len(); i++ {
		block, _, _ := r.At(i)
		if block == lastBlock || p.Page(i).Reason != paging.ReasonNotFound {
			continue
		}

		lastBlock = block
		k := ClaimKey(r.Namespace, r.Blocks[block].Hash)
		if !n.hints.recordLocalMiss(k, now) {
			continue
		}

		// The requests may stem from a peer's lagging replica, so reconcile only if the local
		// replica still reflects the claim.
		for _, h := range n.FindClaimants([]ids.BlockKey{k})[0].Up {
			if h.Node == n.cfg.ID {
				claimer.RequestReconcile()
				return
			}
		}
	}
}

// maxSuspectPages limits the verification queue. Dropping a report is safe: the next receiver of
// the page reports it again.
const maxSuspectPages = 64

// ReportCorruption implements transport.Source.
func (s *pageSource) ReportCorruption(_ ids.NodeID, p paging.PageID) {
	select {
	case s.suspectPages <- p:
	default:
	}
}

// verifyLoop rechecks the pages that peers reported as corrupt.
func (n *Node) verifyLoop() {
	for {
		select {
		case <-n.ctx.Done():
			return
		case p := <-n.suspectPages:
			n.tier.Load().Cluster().VerifyPage(n.ctx, p)
		}
	}
}

// servedPages gives the transport the pages of one peer request. It implements transport.Pages.
type servedPages struct {
	peer    ids.NodeID
	request *transport.PageRequest
	reader  *tier.PeerReader
}

// Page implements transport.Pages.
func (p *servedPages) Page(i int) transport.Content {
	block, part, length := p.request.At(i)
	if l := p.reader.Layout(); part >= len(l.Parts) || l.Parts[part].PageBytes != uint64(length) {
		return transport.Content{Reason: transport.ReasonMismatch}
	}
	b, sum, disk, reason := p.reader.Page(block, part)
	return transport.Content{Bytes: b, Checksum: sum, Stored: disk, Reason: reason, LastUsed: p.reader.LastUsed(block)}
}

// Load implements transport.Pages.
func (p *servedPages) Load(indexes []int, done func(i int, data []byte, sum uint64, err error)) {
	pages := make([]tier.PeerPage, len(indexes))
	for k, i := range indexes {
		pages[k].Block, pages[k].Part, _ = p.request.At(i)
	}
	p.reader.Load(p.peer.String(), pages, func(k int, data []byte, sum uint64, err error) {
		done(indexes[k], data, sum, err)
	})
}

// Release implements transport.Pages.
func (p *servedPages) Release(n int) { p.reader.Release(n) }

// WasContended implements transport.Pages.
func (p *servedPages) WasContended() bool { return p.reader.WasContended() }

// Close implements transport.Pages.
func (p *servedPages) Close() { p.reader.Close() }
