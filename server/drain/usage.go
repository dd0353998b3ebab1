package drain

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/server/sessions/placement"
	"github.com/kvtier/kvtier/tier"
)

// This file collects the planner's input: each node's capacity, sessions, hit throughput and
// unreplicated blocks, which are the blocks that no other live node holds.
//
// Sizing a session reads all of its hashes, and most sessions are abandoned conversations. So a plan sizes only
// those that were used within a window, the most recent first. The others count as empty.

// defaultHotWindow is how long a block or session stays hot after its last use.
const defaultHotWindow = time.Minute

// endlessWindow includes every session, however idle.
const endlessWindow time.Duration = math.MaxInt64

// hotWindowOf converts the hot window option to a duration. 0 selects the default.
func hotWindowOf(ms uint64) time.Duration {
	if ms == 0 {
		return defaultHotWindow
	}
	return time.Duration(ms) * time.Millisecond
}

// hitTraffic estimates this node's hit throughput.
type hitTraffic struct {
	sampledAt      time.Time
	hitBlocks      int64 // cumulative hits at sampledAt
	bytesPerSecond int64
}

// sampleTraffic updates the hit throughput from the hits since the last sample and the mean block
// size.
func (r *Runner) sampleTraffic(now time.Time) {
	m := r.tier.Metrics()
	_, used := r.cfg.Tiers()
	hits := m.DeviceHitBlocks + m.RAMHitBlocks + m.DiskHitBlocks + m.TransferredBlocks // a handover is load too
	r.mu.Lock()
	defer r.mu.Unlock()
	t := &r.mu.hitTraffic
	if took := now.Sub(t.sampledAt).Seconds(); !t.sampledAt.IsZero() && took > 0 && m.Blocks > 0 {
		t.bytesPerSecond = int64(float64(hits-t.hitBlocks) * float64(used.Sum()) / float64(m.Blocks) / took)
	}
	t.sampledAt = now
	t.hitBlocks = hits
}

// replicaFinder works out which local blocks have no copy on another live node. It relies on
// claims, the directory's records of which node holds which block.
type replicaFinder struct {
	r          *Runner
	up         map[ids.NodeID]bool // peers that accept copies
	trusted    map[ids.NodeID]bool // peers whose claims count
	hasDisks   map[ids.NodeID]bool // includes this node
	namespaces map[paging.NamespaceID]*paging.Namespace
	misplaced  int // blocks in which describe has left out pages
}

// newReplicaFinder takes a snapshot of the live peers and the local namespaces.
func (r *Runner) newReplicaFinder() *replicaFinder {
	finder := &replicaFinder{
		r:          r,
		up:         map[ids.NodeID]bool{},
		trusted:    map[ids.NodeID]bool{},
		hasDisks:   map[ids.NodeID]bool{},
		namespaces: map[paging.NamespaceID]*paging.Namespace{},
	}

	r.directory().Read(func(s *dirstate.State) {
		for _, n := range s.Nodes() {
			finder.hasDisks[n.ID] = n.HasDisks()
			takesPages := n.State == nodeUp && !n.Stopping() && !n.DirectoryOnly()
			if n.ID != r.cfg.Self && takesPages {
				finder.up[n.ID] = true
				finder.trusted[n.ID] = !n.MissedBatch // a lost batch of updates may leave wrong claims
			}
		}
	})

	for _, ns := range r.tier.Namespaces() {
		finder.namespaces[ns.ID()] = ns
	}
	return finder
}

// isDurable reports whether a peer has disks, or this node has none either.
func (finder *replicaFinder) isDurable(peer ids.NodeID) bool {
	return finder.hasDisks[peer] || !finder.hasDisks[finder.r.cfg.Self]
}

// hasPeerBesides reports whether a peer other than the given one is in service.
func (finder *replicaFinder) hasPeerBesides(peer ids.NodeID) bool {
	if finder.up[peer] {
		return len(finder.up) > 1
	}
	return len(finder.up) > 0
}

// onlyStoreIsLeft reports whether there is an object store, and no other node is in service.
func (finder *replicaFinder) onlyStoreIsLeft() bool {
	return len(finder.up) == 0 && finder.r.cfg.ObjectStore != nil
}

// unreplicatedBlock is a local block of which no peer has confirmed a copy.
type unreplicatedBlock struct {
	tier.Worth // LastUsed is in Unix milliseconds

	id     paging.BlockID
	parent paging.BlockHash // zero if unknown
	peer   ids.NodeID       // to ask first, because it claims all of the parts or owns the session; else zero
	parts  paging.PartSet
	bytes  int64 // of those parts
	onDisk bool

	ownRank tier.Rank // which peers go by; sorting may raise Worth.Rank
}

// isClaimed reports whether the directory lists a copy of a block that describe has returned.
func (b *unreplicatedBlock) isClaimed() bool { return b.peer != ids.NodeID{} }

// newUnreplicatedBlock describes the given parts of a local block.
func newUnreplicatedBlock(ns *paging.Namespace, b *tier.BlockState, parts paging.PartSet) unreplicatedBlock {
	return unreplicatedBlock{
		Worth:   b.Worth(),
		ownRank: b.Rank,
		onDisk:  !b.Disk.IsEmpty(),
		id:      b.ID,
		parent:  b.Parent,
		parts:   parts,
		bytes:   int64(ns.Layout.BytesOf(ns.Layout.PagesAt(int(b.Position), parts))),
	}
}

// lookupChunkBlocks limits the lookups per hold of the directory lock.
const lookupChunkBlocks = 2048

// eachChunk calls f with all local blocks, some at a time.
func (finder *replicaFinder) eachChunk(f func([]unreplicatedBlock)) {
	chunk := make([]tier.BlockState, 0, lookupChunkBlocks)
	finder.r.tier.ScanBlocks(func(b tier.BlockState) {
		if chunk = append(chunk, b); len(chunk) == lookupChunkBlocks {
			f(finder.describe(chunk))
			chunk = chunk[:0]
		}
	})
	f(finder.describe(chunk))
}

// describeOrdinary returns those of the given blocks that are stored, and not low-value.
func (finder *replicaFinder) describeOrdinary(ns paging.NamespaceID, hashes ...paging.BlockHash) []unreplicatedBlock {
	var states []tier.BlockState
	for _, hash := range hashes {
		b := finder.r.tier.BlockState(paging.BlockID{Namespace: ns, Hash: hash})
		if !b.Parts.IsEmpty() && b.Rank != tier.RankLow {
			states = append(states, b)
		}
	}
	return finder.describe(states)
}

// describe looks up the claims of local blocks. A claim may be stale, or list a block by mistake.
func (finder *replicaFinder) describe(blocks []tier.BlockState) []unreplicatedBlock {
	keys := make([]ids.BlockKey, len(blocks))
	for i := range blocks {
		keys[i] = ids.KeyOfBlock(blocks[i].ID)
	}

	out := make([]unreplicatedBlock, 0, len(blocks))
	for i, claimants := range finder.r.cluster.FindClaimants(keys) {
		b := &blocks[i]
		ns := finder.namespaces[b.ID.Namespace]
		if ns == nil {
			continue // the namespace was just registered; the next scan sees it
		}

		// No node can pull a page that does not exist at the block's position. An engine stores one by writing
		// a block at two positions.
		parts := b.Parts.Minus(b.Pageless)
		if parts != b.Parts {
			finder.misplaced++
		}

		// The receiver would not know that these pages are spare, and would evict better ones for them.
		parts = parts.Minus(b.Spare)
		if parts.IsEmpty() {
			continue
		}

		block := newUnreplicatedBlock(ns, b, parts)
		for _, holder := range claimants.Up {
			isBetter := !block.isClaimed() || !finder.isDurable(block.peer)
			if isBetter && finder.trusted[holder.Node] && holder.Parts.Contains(parts) {
				block.peer = holder.Node
			}
		}
		out = append(out, block)
	}
	return out
}

// localUsage computes the planner's input for this node.
func (r *Runner) localUsage(
	ctx context.Context,
	req *kvtierv1.GetNodeUsageRequest,
) (*kvtierv1.GetNodeUsageResponse, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}

	var toSize []placement.SessionUsage
	r.eachSession(func(rec *dirstate.Session, now int64) {
		if toNodeID(rec.GetOwner()) != r.cfg.Self {
			return
		}
		if session := describeSession(rec, now); uint64(session.Idle.Milliseconds()) < req.GetHotWindowMs() {
			toSize = append(toSize, session)
		}
	})

	sizingCtx, cancel := context.WithTimeout(ctx, sizingTimeout)
	defer cancel()

	chains, err := r.cfg.Sessions.Chains(sizingCtx, namesByRecency(toSize))
	if err != nil {
		return nil, err
	}

	sessionBytes := chains.Bytes()
	resp := &kvtierv1.GetNodeUsageResponse{
		Shared:       encodeShared(chains),
		SpilledBytes: uint64(sessionBytes[placement.Spilled]),
	}

	r.newReplicaFinder().eachChunk(func(blocks []unreplicatedBlock) {
		for _, b := range blocks {
			if !b.isClaimed() {
				resp.UnreplicatedBytes += uint64(b.bytes)
			}
		}
	})

	budget, _ := r.cfg.Tiers()
	for i, t := range []kvtierv1.Tier{kvtierv1.Tier_TIER_HBM, kvtierv1.Tier_TIER_RAM, kvtierv1.Tier_TIER_NVME} {
		resp.Tiers = append(resp.Tiers, &kvtierv1.TierUse{
			Tier:         t,
			BudgetBytes:  uint64(budget[i]),
			SessionBytes: uint64(sessionBytes[i]),
		})
	}

	r.mu.Lock()
	resp.HitBytesPerSecond = uint64(max(0, r.mu.hitTraffic.bytesPerSecond))
	r.mu.Unlock()
	return resp, nil
}

// tierIndex returns a tier's index in placement.TierBytes, or false if the tier is unknown.
func tierIndex(t kvtierv1.Tier) (int, bool) {
	switch t {
	case kvtierv1.Tier_TIER_HBM:
		return placement.HBM, true
	case kvtierv1.Tier_TIER_RAM:
		return placement.RAM, true
	case kvtierv1.Tier_TIER_NVME:
		return placement.NVMe, true
	default:
		return 0, false
	}
}

// tierBytes returns a session's bytes per tier.
func tierBytes(u *kvtierv1.SessionUsage) (b placement.TierBytes) {
	b[placement.Spilled] = int64(u.GetSpilledBytes())
	for _, use := range u.GetTiers() {
		if t, ok := tierIndex(use.GetTier()); ok {
			b[t] += int64(use.GetBytes())
		}
	}
	return b
}

// eachSession calls f with every session, a shard at a time.
func (r *Runner) eachSession(f func(rec *dirstate.Session, now int64)) {
	for shard := range dirstate.Shards {
		r.directory().Read(func(s *dirstate.State) {
			s.SessionShard(shard, func(rec *dirstate.Session) bool {
				f(rec, s.NowMillis())
				return true
			})
		})
	}
}

// sessionsOf returns the sorted names of a node's sessions.
func (r *Runner) sessionsOf(node ids.NodeID) (out []string) {
	r.eachSession(func(rec *dirstate.Session, _ int64) {
		if toNodeID(rec.GetOwner()) == node {
			out = append(out, rec.GetSession())
		}
	})
	slices.Sort(out)
	return out
}

// describeSession returns the planner's view of a session, without its size.
func describeSession(rec *dirstate.Session, now int64) placement.SessionUsage {
	return placement.SessionUsage{
		ID:    ids.SessionID(rec.GetSession()),
		Owner: toNodeID(rec.GetOwner()),
		Epoch: ids.Epoch(rec.GetEpoch()),
		Idle:  time.Duration(max(0, now-rec.GetUsedUnixMs())) * time.Millisecond,
	}
}

// namesByRecency sorts sessions, the most recently used first, and returns their names.
func namesByRecency(sessions []placement.SessionUsage) []string {
	slices.SortFunc(sessions, func(a, b placement.SessionUsage) int {
		return cmp.Or(cmp.Compare(a.Idle, b.Idle), cmp.Compare(a.ID, b.ID))
	})

	names := make([]string, len(sessions))
	for i := range sessions {
		names[i] = string(sessions[i].ID)
	}
	return names
}

// gatherDrainUsage collects the planner's input for the drain of a node.
func (r *Runner) gatherDrainUsage(
	ctx context.Context,
	o *kvtierv1.PlanOptions,
	node ids.NodeID,
) (*placement.Usage, []placement.UnplacedData, error) {
	return r.gatherUsage(ctx, o, hotWindowOf(o.GetHotWindowMs()), node)
}

// gatherUsage collects the planner's input, and sizes the sessions used within window. If onlyNodes is not empty, it
// sizes just those nodes' sessions. Nodes that do not respond in time are treated as down. The notes tell the
// operator what is missing.
func (r *Runner) gatherUsage(
	ctx context.Context,
	o *kvtierv1.PlanOptions,
	window time.Duration,
	onlyNodes ...ids.NodeID,
) (u *placement.Usage, notes []placement.UnplacedData, err error) {
	var nodes []dirstate.Node
	r.directory().Read(func(s *dirstate.State) { nodes = s.Nodes() })
	u = &placement.Usage{}
	shared := map[ids.NodeID][]*kvtierv1.SharedRun{}
	var mu sync.Mutex
	var calls sync.WaitGroup

	// Query the live nodes in parallel. The source of a drain is included, even if it has been drained before.
	for _, n := range nodes {
		isDrainedAgain := n.Drained() && slices.Contains(onlyNodes, n.ID)
		if !n.InService() && !isDrainedAgain {
			continue
		}

		calls.Go(func() {
			resp, err := r.getNodeUsage(ctx, n.ID, window)
			node := placement.NodeUsage{ID: n.ID, Name: n.Name, Status: topology.NodeStatus(n.State)}
			node.DirectoryOnly = n.DirectoryOnly()
			if n.Stopping() {
				node.Status = topology.Down // so that it is no target
			}
			decodeUsage(&node, resp)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				node.Status = topology.Down
				notes = append(notes, unresponsiveNote(&n, slices.Contains(onlyNodes, n.ID)))
			}
			u.Nodes, shared[n.ID] = append(u.Nodes, node), resp.GetShared()
		})
	}

	// Gather the sessions while the node queries run, because those may use up the timeout.
	sessions, unsized, err := r.gatherSessions(ctx, window, onlyNodes)
	calls.Wait()

	for i := range u.Nodes {
		if n := &u.Nodes[i]; unsized[n.ID] > 0 && n.Status != topology.Down {
			notes = append(notes, placement.UnplacedData{
				Node: n.ID,
				Reason: fmt.Sprintf("%s did not size its idlest %s in time, which the plan counts as empty",
					n.Name, units.Count(unsized[n.ID], "session")),
			})
		}
	}

	// The responses arrive in any order. Sort them so that equal usage gives an equal plan.
	slices.SortFunc(u.Nodes, func(a, b placement.NodeUsage) int { return slices.Compare(a.ID[:], b.ID[:]) })
	slices.SortFunc(notes, func(a, b placement.UnplacedData) int { return slices.Compare(a.Node[:], b.Node[:]) })
	u.Sessions = sessions
	apportionTraffic(u, hotWindowOf(o.GetHotWindowMs()))
	applyShared(u, shared)
	return u, notes, err
}

// unresponsiveNote tells the operator how an unresponsive node affects the plan.
func unresponsiveNote(n *dirstate.Node, drained bool) placement.UnplacedData {
	note := placement.UnplacedData{
		Node:   n.ID,
		Reason: n.Name + " did not report its usage in time and is left out of the plan",
	}
	if drained {
		note.Reason = n.Name + " did not report its usage in time; " +
			"its sessions and its other blocks are not sized"
	}
	return note
}

// decodeUsage fills in a node's usage from its report.
func decodeUsage(node *placement.NodeUsage, resp *kvtierv1.GetNodeUsageResponse) {
	node.UnreplicatedBytes = int64(resp.GetUnreplicatedBytes())
	node.HitBytesPerSecond = int64(resp.GetHitBytesPerSecond())

	var sessionBytes uint64
	for _, use := range resp.GetTiers() {
		if t, ok := tierIndex(use.GetTier()); ok {
			node.Budget[t] = int64(use.GetBudgetBytes())
			sessionBytes += use.GetSessionBytes()
		}
	}
	node.SessionBytes = int64(sessionBytes + resp.GetSpilledBytes())
}

// gatherSessions returns the active sessions that were used within window, and all those of the given nodes. It sizes
// the ones that a plan may copy, and counts by owner those for which the time ran out.
func (r *Runner) gatherSessions(
	ctx context.Context,
	window time.Duration,
	onlyNodes []ids.NodeID,
) (out []placement.SessionUsage, unsized map[ids.NodeID]int, err error) {
	var toSize []placement.SessionUsage
	r.eachSession(func(rec *dirstate.Session, now int64) {
		// A session that is already migrating cannot be planned.
		if rec.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE {
			return
		}

		session := describeSession(rec, now)
		isRecent, isDrained := session.Idle < window, slices.Contains(onlyNodes, session.Owner)
		switch {
		case isRecent && (isDrained || len(onlyNodes) == 0):
			toSize = append(toSize, session)
		case isDrained || isRecent: // it must move, or counts as the load of a target
			out = append(out, session)
		}
	})

	ctx, cancel := context.WithTimeout(ctx, sizingTimeout)
	defer cancel()

	usage, err := r.cfg.Sessions.SessionUsage(ctx, namesByRecency(toSize))
	if err != nil {
		return nil, nil, fmt.Errorf("get session usage: %w", err)
	}

	unsized = map[ids.NodeID]int{}
	for _, session := range toSize {
		sessionUsage, isSized := usage[string(session.ID)]
		if !isSized && ctx.Err() != nil { // otherwise it has just moved or closed
			unsized[session.Owner]++
		}
		session.Bytes = tierBytes(sessionUsage)
		out = append(out, session)
	}
	slices.SortFunc(out, func(a, b placement.SessionUsage) int { return cmp.Compare(a.ID, b.ID) })
	return out, unsized, nil
}

// apportionTraffic sets each session's hit throughput. Hits are not counted per session, so a node's
// throughput is divided among its hot sessions by size.
func apportionTraffic(u *placement.Usage, hotWindow time.Duration) {
	total := map[ids.NodeID]int64{}
	for i := range u.Sessions {
		if session := &u.Sessions[i]; session.Idle < hotWindow {
			total[session.Owner] += session.Bytes.Sum()
		}
	}

	hitTraffic := map[ids.NodeID]int64{}
	for i := range u.Nodes {
		hitTraffic[u.Nodes[i].ID] = u.Nodes[i].HitBytesPerSecond
	}

	for i := range u.Sessions {
		if session := &u.Sessions[i]; session.Idle < hotWindow && total[session.Owner] > 0 {
			session.HitBytesPerSecond = int64(float64(hitTraffic[session.Owner]) * float64(session.Bytes.Sum()) /
				float64(total[session.Owner]))
		}
	}
}
