package admin

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/cluster"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/tier"
)

// This file implements Explain, which tells an operator why each block of a prompt hits or misses.
//
// It gathers evidence from three sources: the local tiers, the directory's claims (records that a
// node holds a block, which may be stale), and each node's history of removed blocks. From that
// evidence it derives one verdict per block, such as "hit on disk" or "evicted".

// BlockHistory serves a peer's request for the history of blocks on this node.
func (s *Service) BlockHistory(req *kvtierv1.GetBlockHistoryRequest) (*kvtierv1.GetBlockHistoryResponse, error) {
	ns, hashes, err := decodeBlocks(req.GetNamespaceId(), req.GetBlockHashes())
	if err != nil {
		return nil, err
	}
	return s.localHistory(ns, hashes)
}

// localHistory reports what this node holds of each block, or when and why it was removed.
func (s *Service) localHistory(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
) (*kvtierv1.GetBlockHistoryResponse, error) {
	removals, complete, err := s.Hierarchy.History(ns, hashes)
	if err != nil {
		return nil, err
	}

	resp := &kvtierv1.GetBlockHistoryResponse{}
	if complete {
		resp.Since = timestamppb.New(s.Monitor.Started)
	}

	listed := make([]paging.PartSet, len(hashes))
	if node := s.Cluster.Node(); node != nil {
		node.Holders(ns, hashes, func(i int, holders []dirstate.Holder) {
			for _, h := range holders {
				if h.Node == s.Identity.Node {
					listed[i] = h.Parts
				}
			}
		})
	}

	for i, removal := range removals {
		h := &kvtierv1.BlockHistory{Cause: kvtierv1.AbsenceCause(removal.Reason), Parts: removal.Block.Parts.Words()}
		h.Unclaimed = s.Cluster.Node() != nil && !s.Cluster.Node().WouldClaim(&removal.Block)
		h.Listed = listed[i].Contains(removal.Block.Parts)
		if removal.Reason != tier.RemovalUnknown {
			h.At = timestamppb.New(removal.At)
		}
		resp.Blocks = append(resp.Blocks, h)
	}
	return resp, nil
}

// maxExplainBlocks limits the blocks in one Explain call, so that a peer's response fits in one
// message.
const maxExplainBlocks = 8192

// decodeBlocks decodes a namespace ID and packed block hashes.
func decodeBlocks(id, packed []byte) (ns paging.NamespaceID, hashes []paging.BlockHash, err error) {
	if len(id) != len(ns) {
		return ns, nil, invalid("namespace_id has %d bytes, want 32", len(id))
	}
	if len(packed) == 0 || len(packed)%paging.HashBytes != 0 || len(packed)/paging.HashBytes > maxExplainBlocks {
		return ns, nil, invalid("block_hashes has %d bytes, want 32 for each of 1 to %d blocks",
			len(packed), maxExplainBlocks)
	}
	hashes, err = paging.UnpackHashes(packed)
	return paging.NamespaceID(id), hashes, err
}

// Explain reports why blocks hit or miss the cache.
func (s *Service) Explain(ctx context.Context, req *kvtierv1.ExplainRequest) (*kvtierv1.ExplainResponse, error) {
	// The namespace may be given in full, as a prefix, or not at all.
	id := req.GetNamespaceId()
	if len(id) > 0 && len(id) < len(paging.NamespaceID{}) {
		found, err := s.namespaceByPrefix(hex.EncodeToString(id))
		if err != nil {
			return nil, err
		}
		id = found[:]
		if len(req.GetBlockHashes())+len(req.GetTokens()) == 0 {
			return &kvtierv1.ExplainResponse{NamespaceId: id}, nil
		}
	}

	if len(id) == 0 && len(req.GetBlockHashes()) >= len(paging.BlockHash{}) {
		found, err := s.namespaceOfBlock(paging.BlockHash(req.GetBlockHashes()))
		if err != nil {
			return nil, err
		}
		id = found[:]
	}

	// The blocks may be given as hashes or as tokens.
	packed := req.GetBlockHashes()
	if len(req.GetTokens()) > 0 {
		var err error
		if packed, err = s.hashTokens(id, req.GetTokens(), req.GetCacheSalt(), req.GetExtraKey()); err != nil {
			return nil, err
		}
	}

	ns, hashes, err := decodeBlocks(id, packed)
	if err != nil {
		return nil, err
	}

	namespace, err := s.Locator.Namespace(ns)
	if err != nil {
		return nil, err
	}

	// Gather the evidence, then derive the verdicts.
	evidence := blockEvidence{svc: s, id: ns, ns: namespace, hashes: hashes, nodeNames: map[ids.NodeID]string{}}
	if req.GetMissedAt() != nil {
		evidence.missedAt = req.GetMissedAt().AsTime()
	}
	evidence.collect(ctx)
	evidence.collectStored()
	evidence.collectResharded(ctx)
	evidence.searchOtherNamespaces(ctx)
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	out := &kvtierv1.ExplainResponse{NamespaceId: ns[:], Tenant: namespace.Tenant, Model: namespace.Layout.Model}

	// The usable prefix counts parts on any reachable node, because a fetch can get them from peers.
	out.UsableBlocks = uint32(
		namespace.Layout.UsablePrefix(0, len(hashes), namespace.Layout.AllParts(),
			func(i int) paging.PartSet { return evidence.reachable[i] }),
	)
	for i := range hashes {
		b := evidence.verdict(i, int(out.UsableBlocks))
		b.BlockHash = hashes[i][:]
		if !evidence.missedAt.IsZero() {
			b.AtMiss = evidence.verdictAtMiss(i, b)
		}
		out.Blocks = append(out.Blocks, b)
	}
	return out, nil
}

// namespaceOfBlock finds a namespace that contains the block, looking locally, in the directory and
// then on the peers.
func (s *Service) namespaceOfBlock(hash paging.BlockHash) (id paging.NamespaceID, err error) {
	all := s.Locator.Namespaces()
	for id := range all {
		held, _, err := s.Hierarchy.StoredParts(id, []paging.BlockHash{hash}, paging.PartSet{})
		if err == nil && !held[0].IsEmpty() {
			return id, nil
		}
	}

	for id := range all {
		if s.isClaimed(id, hash) {
			return id, nil
		}
	}

	return id, fmt.Errorf("block %s is not in any namespace; specify its expected namespace for details: %w",
		hash.Short(), paging.ErrNotFound)
}

// namespaceByPrefix resolves a unique hex prefix of a namespace ID.
func (s *Service) namespaceByPrefix(digits string) (paging.NamespaceID, error) {
	if len(digits) < minPrefixDigits {
		return paging.NamespaceID{}, invalid("namespace %q: want at least %d hex digits", digits, minPrefixDigits)
	}

	var found []paging.NamespaceID
	for id := range s.Locator.Namespaces() {
		if strings.HasPrefix(id.String(), strings.ToLower(digits)) {
			found = append(found, id)
		}
	}

	switch len(found) {
	case 0:
		return paging.NamespaceID{}, fmt.Errorf("no namespace ID starts with %s: %w",
			digits, paging.ErrUnknownNamespace)
	case 1:
		return found[0], nil
	}
	slices.SortFunc(found, func(a, b paging.NamespaceID) int { return slices.Compare(a[:], b[:]) })
	return paging.NamespaceID{}, ambiguousPrefix(digits, "namespaces", found, paging.NamespaceID.String)
}

// isClaimed reports whether the directory lists a holder of the block.
func (s *Service) isClaimed(id paging.NamespaceID, hash paging.BlockHash) (claimed bool) {
	if s.Cluster.Node() != nil {
		s.Cluster.Node().Holders(id, []paging.BlockHash{hash},
			func(_ int, holders []dirstate.Holder) { claimed = len(holders) > 0 })
	}
	return claimed
}

// hashTokens returns the packed block hashes of little-endian uint32 tokens.
func (s *Service) hashTokens(id, tokens []byte, salt, extraKey string) ([]byte, error) {
	if len(id) != len(paging.NamespaceID{}) {
		return nil, invalid("tokens require a namespace_id, which determines the hash algorithm")
	}
	if len(tokens)%4 != 0 || len(tokens)/4 > maxExplainBlocks*1024 {
		return nil, invalid("tokens has %d bytes, want 4 for each token", len(tokens))
	}

	ns, err := s.Locator.Namespace(paging.NamespaceID(id))
	if err != nil {
		return nil, err
	}

	list := make([]uint32, len(tokens)/4)
	for i := range list {
		list[i] = binary.LittleEndian.Uint32(tokens[4*i:])
	}

	hashes, err := paging.HashTokensWithExtraKey(&ns.Layout, list, salt, extraKey)
	if err != nil {
		return nil, err
	}
	if len(hashes) == 0 {
		return nil, invalid(
			"%d tokens do not fill one block of %d",
			len(list),
			ns.Layout.BlockTokens+ns.Layout.HashLookahead,
		)
	}
	return paging.PackHashes(hashes[:min(len(hashes), maxExplainBlocks)]), nil
}

// blockEvidence holds the evidence for one Explain call. Its slices are indexed like hashes.
type blockEvidence struct {
	svc    *Service
	id     paging.NamespaceID
	ns     *paging.Namespace
	hashes []paging.BlockHash

	missedAt time.Time // zero unless an earlier miss is to be explained too

	local               []paging.PartSet         // parts on this node
	tiers               []paging.Tier            // where this node stores them
	reachable           []paging.PartSet         // parts on reachable nodes, including this one
	holders             [][]string               // node names; unreachable ones are in parentheses
	claims              [][]dirstate.Holder      // the directory's claims
	staleClaimant       []string                 // name of a node whose claim is out of date, or ""
	unreachableClaimant []string                 // name of an unreachable node that claims the block, or ""
	unclaimed           []unclaimedCopy          // parts on peers that the directory does not list
	removals            []*kvtierv1.BlockHistory // the most recent removal on any node
	removedOn           []string                 // the node of that removal
	movedFrom           []string                 // a node that evicted the block because a peer kept it
	reshardedFrom       []uint32                 // the tensor-parallel size of the sibling that serves the block, or 0

	// These describe the call as a whole.
	since           time.Time                 // all nodes' histories go back to this time
	historyComplete bool                      // every node responded with its full history
	unresponsive    string                    // a node that did not respond
	otherNamespaces map[int]*paging.Namespace // by block: another namespace with the same hash
	nodeNames       map[ids.NodeID]string     // cache of display names
}

// unclaimedCopy describes parts that nodes hold but the directory does not list.
type unclaimedCopy struct {
	parts     paging.PartSet
	nodes     []string
	permanent bool // a holder does not intend to claim its parts
}

// nodeName returns the display name of a node, or its short ID if it has none.
func (e *blockEvidence) nodeName(id ids.NodeID) string {
	name, ok := e.nodeNames[id]
	if !ok {
		name = id.Short()
		if info, known := e.svc.Cluster.Node().Members().View().Find(id); known && info.Name != "" {
			name = info.Name
		}
		e.nodeNames[id] = name
	}
	return name
}

// collect queries this node, the directory and the peers.
func (e *blockEvidence) collect(ctx context.Context) {
	s, count := e.svc, len(e.hashes)
	e.local = make([]paging.PartSet, count)
	e.tiers = make([]paging.Tier, count)
	if held, tiers, err := s.Hierarchy.StoredParts(e.id, e.hashes, paging.PartSet{}); err == nil {
		e.local = held
		e.tiers = tiers
	}

	e.reachable = slices.Clone(e.local)
	e.holders = make([][]string, count)
	e.claims = make([][]dirstate.Holder, count)
	e.staleClaimant = make([]string, count)
	e.unreachableClaimant = make([]string, count)
	e.unclaimed = make([]unclaimedCopy, count)
	e.removals = make([]*kvtierv1.BlockHistory, count)
	e.removedOn = make([]string, count)
	e.movedFrom = make([]string, count)
	self := s.Locator.Self()
	for i := range e.local {
		if !e.local[i].IsEmpty() {
			e.holders[i] = append(e.holders[i], self.Name)
		}
	}

	// The history counts as complete until some node fails to supply all of its own.
	e.historyComplete = true
	if history, err := s.localHistory(e.id, e.hashes); err == nil {
		e.recordHistory(self.Name, history)
	}
	if s.Cluster.Node() != nil {
		e.collectFromPeers(ctx)
	}
}

// collectStored adds the blocks in the object store.
func (e *blockEvidence) collectStored() {
	stored := make([]paging.PartSet, len(e.hashes))
	e.svc.Monitor.ObjectStore.Locate(e.id, e.hashes, stored)
	for i, parts := range stored {
		if !parts.IsEmpty() {
			e.reachable[i] = e.reachable[i].Union(parts)
			e.holders[i] = append(e.holders[i], "the object store")
		}
	}
}

// collectResharded adds the blocks that only a sibling namespace can serve.
func (e *blockEvidence) collectResharded(ctx context.Context) {
	all := e.ns.Layout.AllParts()
	e.reshardedFrom = make([]uint32, len(e.hashes))
	for _, sibling := range e.svc.Locator.Siblings(e.ns) {
		for _, h := range e.svc.Locator.AddResharded(ctx, nil, e.ns, sibling, e.hashes, false /* claimsOnly */) {
			for i, parts := range h.Parts {
				if parts.IsEmpty() || e.reachable[i].Contains(all) {
					continue
				}
				e.reachable[i], e.reshardedFrom[i] = all, sibling.Layout.TP
				e.holders[i] = []string{h.Node.Name}
				if h.Node.ID == e.svc.Identity.Node {
					e.local[i], e.tiers[i] = all, h.Tiers[i]
				}
			}
		}
	}
}

// searchOtherNamespaces looks for otherwise unknown blocks in other namespaces, which points to a
// layout or tenant mismatch.
func (e *blockEvidence) searchOtherNamespaces(ctx context.Context) {
	// Skip the blocks whose absence a recorded removal already explains. To explain an earlier
	// miss, include those that are present now.
	var indexes []int // indexes into e.hashes
	var hashes []paging.BlockHash
	for i, hash := range e.hashes {
		absent := len(e.holders[i]) == 0 && e.unclaimed[i].parts.IsEmpty() && e.staleClaimant[i] == ""
		if e.removals[i] == nil && (absent || !e.missedAt.IsZero()) {
			indexes = append(indexes, i)
			hashes = append(hashes, hash)
		}
	}

	if len(hashes) == 0 {
		return
	}

	e.otherNamespaces = map[int]*paging.Namespace{}

	family := e.ns.Family()

	// Check each other namespace locally and in the directory.
	for id, ns := range e.svc.Locator.Namespaces() {
		if ctx.Err() != nil {
			return
		}
		if ns.Family() == family {
			continue
		}
		if held, _, err := e.svc.Hierarchy.StoredParts(id, hashes, paging.PartSet{}); err == nil {
			for i, parts := range held {
				if !parts.IsEmpty() {
					e.recordOther(indexes[i], ns)
				}
			}
		}

		if e.svc.Cluster.Node() != nil {
			e.svc.Cluster.Node().Holders(id, hashes, func(i int, holders []dirstate.Holder) {
				if len(holders) > 0 {
					e.recordOther(indexes[i], ns)
				}
			})
		}
	}
}

// recordOther records that ns has block i. Unrelated models have the same hashes for the same
// tokens, so a namespace of the same model takes precedence.
func (e *blockEvidence) recordOther(i int, ns *paging.Namespace) {
	if known := e.otherNamespaces[i]; known == nil || known.Layout.Model != e.ns.Layout.Model {
		e.otherNamespaces[i] = ns
	}
}

// collectFromPeers compares the directory's claims with what the peers actually hold.
func (e *blockEvidence) collectFromPeers(ctx context.Context) {
	s := e.svc
	s.Cluster.Node().Holders(e.id, e.hashes, func(i int, holders []dirstate.Holder) {
		e.claims[i] = slices.Clone(holders)
	})
	actual := map[ids.NodeID]*locate.NodeBlocks{}
	for _, holding := range s.Locator.VerifiedNodeBlocks(ctx, e.id, e.hashes) {
		actual[holding.Node.ID] = holding
	}

	// Classify each claim. A node that is missing from actual did not respond.
	for i, holders := range e.claims {
		for _, claim := range holders {
			switch holding := actual[claim.Node]; {
			case claim.Node == s.Identity.Node: // collect has already recorded the local parts
			case holding == nil:
				e.unreachableClaimant[i] = e.nodeName(claim.Node)
				e.holders[i] = append(e.holders[i], "("+e.nodeName(claim.Node)+")")
			case holding.Parts[i].IsEmpty():
				e.staleClaimant[i] = e.nodeName(claim.Node)
			default:
				e.reachable[i] = e.reachable[i].Union(holding.Parts[i])
				e.holders[i] = append(e.holders[i], e.nodeName(claim.Node))
			}
		}
	}

	// Holders omits the claims of nodes that are marked down, so read those separately.
	for i, claimants := range s.Cluster.Node().FindClaimants(cluster.ClaimKeys(e.id, e.hashes)) {
		for _, h := range claimants.Down {
			e.unreachableClaimant[i] = e.nodeName(h.Node)
			e.holders[i] = append(e.holders[i], "("+e.unreachableClaimant[i]+")")
		}
	}
	e.collectPeerHistory(ctx)
}

// collectPeerHistory asks every peer for its history of the blocks.
func (e *blockEvidence) collectPeerHistory(ctx context.Context) {
	s := e.svc
	req := &kvtierv1.GetBlockHistoryRequest{NamespaceId: e.id[:], BlockHashes: paging.PackHashes(e.hashes)}
	ctx, cancel := context.WithTimeout(ctx, s.Locator.QueryTimeout)
	defer cancel()

	var others []topology.NodeInfo
	for _, info := range s.Cluster.Node().Members().View().Nodes {
		if info.ID != s.Identity.Node {
			others = append(others, info)
		}
	}

	// Each goroutine writes only its own element, so no lock is needed. nil means no valid
	// response.
	responses := make([]*kvtierv1.GetBlockHistoryResponse, len(others))
	var wg sync.WaitGroup
	for k, info := range others {
		wg.Go(func() {
			history, err := s.Cluster.Node().Peer(info.ID).GetBlockHistory(ctx, req)
			if err == nil && len(history.GetBlocks()) == len(e.hashes) {
				responses[k] = history
			}
		})
	}

	wg.Wait()

	// A member that is missing from gossip was not queried, so the history is incomplete.
	s.Cluster.Node().Directory().Read(func(state *dirstate.State) {
		for _, r := range state.Nodes() {
			if r.ID != s.Identity.Node &&
				!slices.ContainsFunc(others, func(o topology.NodeInfo) bool { return o.ID == r.ID }) {
				e.historyComplete = false
				e.unresponsive = cmp.Or(r.Name, r.ID.Short())
			}
		}
	})

	for k, history := range responses {
		if history == nil {
			e.historyComplete, e.unresponsive = false, e.nodeName(others[k].ID)
			continue
		}
		e.recordHistory(e.nodeName(others[k].ID), history)
		for i, b := range history.GetBlocks() {
			e.recordUnclaimed(i, others[k].ID, b)
		}
	}
}

// recordUnclaimed records the parts of block i that a node holds beyond its claim.
func (e *blockEvidence) recordUnclaimed(i int, node ids.NodeID, b *kvtierv1.BlockHistory) {
	parts, err := paging.PartSetFromWords(b.GetParts())
	if err != nil {
		return // ignore a malformed response
	}

	for _, h := range e.claims[i] {
		if h.Node == node {
			parts = parts.Minus(h.Parts)
		}
	}

	if parts.IsEmpty() {
		return
	}

	// The directory lists runs, so this node may have missed a claim for lack of the block's neighbors.
	if b.GetListed() {
		e.reachable[i] = e.reachable[i].Union(parts)
		if name := e.nodeName(node); !slices.Contains(e.holders[i], name) {
			e.holders[i] = append(e.holders[i], name)
		}
		return
	}

	u := &e.unclaimed[i]
	u.parts = u.parts.Union(parts)
	u.nodes = append(u.nodes, e.nodeName(node))
	u.permanent = u.permanent || b.GetUnclaimed()
}

// recordHistory merges one node's history, keeping the latest removal of each block.
func (e *blockEvidence) recordHistory(node string, history *kvtierv1.GetBlockHistoryResponse) {
	// The combined history is complete only since the latest start of any node.
	if history.GetSince() == nil {
		e.historyComplete = false
	} else if t := history.GetSince().AsTime(); t.After(e.since) {
		e.since = t
	}

	for i, b := range history.GetBlocks() {
		if b.GetCause() == kvtierv1.AbsenceCause_ABSENCE_CAUSE_UNSPECIFIED {
			continue
		}

		// A node that handed the block over did not lose it, so any other removal explains a miss better.
		if b.GetCause() == kvtierv1.AbsenceCause_ABSENCE_CAUSE_KEPT_BY_PEER {
			e.movedFrom[i] = node
			if e.removals[i] == nil {
				e.removals[i], e.removedOn[i] = b, node
			}
			continue
		}
		isWeaker := e.removals[i] == nil || e.removals[i].GetCause() == kvtierv1.AbsenceCause_ABSENCE_CAUSE_KEPT_BY_PEER
		if isWeaker || b.GetAt().AsTime().After(e.removals[i].GetAt().AsTime()) {
			e.removals[i], e.removedOn[i] = b, node
		}
	}
}

// moveRemark returns a remark on the node that spilled block i or gave it up as a duplicate, or "".
func (e *blockEvidence) moveRemark(i int) string {
	if e.movedFrom[i] == "" {
		return ""
	}
	return ", moved from " + e.movedFrom[i]
}

// verdict explains block i of a chain with the given usable prefix. The cases are ordered from best to worst.
func (e *blockEvidence) verdict(i, usableBlocks int) *kvtierv1.BlockExplanation {
	required := e.ns.Layout.PagesAt(i, e.ns.Layout.AllParts())
	if i < usableBlocks {
		// A hit reads window pages and states only at its end, so the others are not missing.
		required = e.ns.Layout.NeededParts(usableBlocks, i, required)
	}

	b := &kvtierv1.BlockExplanation{Nodes: e.holders[i]}
	result := func(v kvtierv1.Verdict, format string, args ...any) *kvtierv1.BlockExplanation {
		b.Verdict = v
		b.Text = fmt.Sprintf(format, args...)
		if e.reshardedFrom[i] != 0 {
			b.Text += fmt.Sprintf(", resharded from tensor-parallel size %d", e.reshardedFrom[i])
		}
		return b
	}

	switch {
	case e.local[i].Contains(required) && !e.local[i].IsEmpty() && e.tiers[i] == paging.TierNVMe:
		return result(kvtierv1.Verdict_VERDICT_HIT_DISK, "on this node's disk")
	case e.local[i].Contains(required) && !e.local[i].IsEmpty():
		return result(kvtierv1.Verdict_VERDICT_HIT_HERE, "in this node's %v", e.tiers[i])
	case e.reachable[i].Contains(required) && !e.reachable[i].IsEmpty():
		return result(
			kvtierv1.Verdict_VERDICT_HIT_REMOTE,
			"on %s%s",
			strings.Join(e.holders[i], " and "),
			e.moveRemark(i),
		)
	case i < usableBlocks && required.IsEmpty():
		return result(kvtierv1.Verdict_VERDICT_HIT_HERE, "the hit needs no page of it")
	case !e.unclaimed[i].parts.IsEmpty() && e.reachable[i].Union(e.unclaimed[i].parts).Contains(required):
		reason := "the claim is pending"
		if e.unclaimed[i].permanent {
			reason = "the claim budget is full or the node is drained"
		}
		return result(kvtierv1.Verdict_VERDICT_NOT_CLAIMED, "on %s but not in the directory: %s",
			strings.Join(e.unclaimed[i].nodes, " and "), reason)
	case !e.reachable[i].IsEmpty():
		return result(
			kvtierv1.Verdict_VERDICT_PART_MISSING,
			"missing parts: %s",
			e.partNames(required.Minus(e.reachable[i])),
		)
	case e.unreachableClaimant[i] != "":
		return result(
			kvtierv1.Verdict_VERDICT_OWNER_UNREACHABLE,
			"on %s, which is unreachable",
			e.unreachableClaimant[i],
		)
	case e.staleClaimant[i] != "":
		return result(kvtierv1.Verdict_VERDICT_CLAIM_OUTDATED,
			"claimed by %s, which no longer has it; the claim is being repaired", e.staleClaimant[i])
	}
	return e.explainAbsent(i, result)
}

// verdictAtMiss explains why block i was absent at e.missedAt, given its verdict now.
func (e *blockEvidence) verdictAtMiss(i int, now *kvtierv1.BlockExplanation) *kvtierv1.BlockExplanation {
	result := func(v kvtierv1.Verdict, format string, args ...any) *kvtierv1.BlockExplanation {
		return &kvtierv1.BlockExplanation{Verdict: v, Text: fmt.Sprintf(format, args...)}
	}

	switch now.GetVerdict() {
	case kvtierv1.Verdict_VERDICT_PART_MISSING, kvtierv1.Verdict_VERDICT_OWNER_UNREACHABLE,
		kvtierv1.Verdict_VERDICT_CLAIM_OUTDATED, kvtierv1.Verdict_VERDICT_NOT_CLAIMED:
		return result(now.GetVerdict(), "%s", now.GetText()) // the cause of the miss still applies
	}

	// Only the last removal is recorded. If it happened after the miss, it cannot explain the miss.
	if removal := e.removals[i]; removal != nil && removal.GetAt().AsTime().After(e.missedAt) {
		return result(kvtierv1.Verdict_VERDICT_UNKNOWN, "it has been written again since, which replaced its history")
	}

	b := e.explainAbsent(i, result)
	if b.GetVerdict() == kvtierv1.Verdict_VERDICT_NEVER_STORED {
		b.Text = "no node has a record of an earlier copy since " + e.since.UTC().Format(time.RFC3339)
	}
	return b
}

// explainAbsent explains a block that no node holds or claims. result builds the return value from
// a verdict and its text.
func (e *blockEvidence) explainAbsent(
	i int,
	result func(kvtierv1.Verdict, string, ...any) *kvtierv1.BlockExplanation,
) *kvtierv1.BlockExplanation {
	if removal := e.removals[i]; removal != nil {
		when := removal.GetAt().AsTime().UTC().Format(time.RFC3339)
		switch removal.GetCause() {
		case kvtierv1.AbsenceCause_ABSENCE_CAUSE_DROPPED:
			return result(kvtierv1.Verdict_VERDICT_DROPPED, "dropped by %s at %s", e.removedOn[i], when)
		case kvtierv1.AbsenceCause_ABSENCE_CAUSE_BEING_WRITTEN:
			return result(kvtierv1.Verdict_VERDICT_IN_FLIGHT, "being written on %s", e.removedOn[i])
		case kvtierv1.AbsenceCause_ABSENCE_CAUSE_LEASE_LOST:
			return result(kvtierv1.Verdict_VERDICT_LEASE_LOST,
				"evicted by %s at %s, after an overdue lease was revoked", e.removedOn[i], when)
		case kvtierv1.AbsenceCause_ABSENCE_CAUSE_KEPT_BY_PEER:
			return result(kvtierv1.Verdict_VERDICT_EVICTED,
				"evicted by %s at %s, after moving it to a peer that no longer has it", e.removedOn[i], when)
		case kvtierv1.AbsenceCause_ABSENCE_CAUSE_UNFINISHED:
			return result(kvtierv1.Verdict_VERDICT_PART_MISSING,
				"dropped by %s at %s because some parts were not committed in time", e.removedOn[i], when)
		default:
			return result(
				kvtierv1.Verdict_VERDICT_EVICTED,
				"evicted by %s at %s%s",
				e.removedOn[i],
				when,
				e.moveRemark(i),
			)
		}
	}

	// No removal is recorded. The block may have been stored under another tenant, layout or salt.
	if other := e.otherNamespaces[i]; other != nil {
		if other.Tenant != e.ns.Tenant {
			return result(kvtierv1.Verdict_VERDICT_OTHER_TENANT,
				"stored only for tenant %s; tenants do not share blocks", other.Tenant)
		}

		differs := paging.DiffLayouts(&e.ns.Layout, &other.Layout)
		if differs == "" {
			differs = "the cache salt"
		}
		obstacle := cmp.Or(e.ns.Layout.ReshardObstacle, other.Layout.ReshardObstacle)
		if obstacle != "" &&
			(e.ns.Layout.TP != other.Layout.TP || e.ns.Layout.ReshardFormat != other.Layout.ReshardFormat) {
			differs += "; pages are not resharded because " + obstacle
		}

		return result(kvtierv1.Verdict_VERDICT_LAYOUT_DIFFERS, "stored in namespace %s, which differs: %s",
			other.ID().Short(), differs)
	}

	// "Never stored" is certain only if every node supplied its full history.
	if e.historyComplete {
		return result(kvtierv1.Verdict_VERDICT_NEVER_STORED, "not stored on any node since %s",
			e.since.UTC().Format(time.RFC3339))
	}
	if e.unresponsive != "" {
		return result(kvtierv1.Verdict_VERDICT_UNKNOWN, "not on any responding node; no history available from %s",
			e.unresponsive)
	}
	return result(kvtierv1.Verdict_VERDICT_UNKNOWN, "not on any node; the removal history is incomplete")
}

// partNames returns the names of parts as a comma-separated list.
func (e *blockEvidence) partNames(parts paging.PartSet) string {
	var names []string
	for i := range e.ns.Layout.Parts {
		if parts.Has(i) {
			names = append(names, e.ns.Layout.Parts[i].Name)
		}
	}
	return strings.Join(names, ", ")
}
