package sessions

import (
	"context"
	"errors"
	"slices"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// This file decides which sessions keep their pages on their owner, and brings the pages there.

// isPlain reports whether a session has neither a priority nor a mirror. It then only names a chain, whose blocks are
// pooled and evicted as if the session did not exist. Otherwise a conversation that visits the nodes in turn would
// leave a copy on each of them.
func isPlain(rec *dirstate.Session) bool {
	return !rec.GetMirror() && rec.GetRetention().GetPriority() == 0
}

// adoptBlocks makes the copies of a session's blocks that this node has borrowed from peers its own, unless the
// session is plain.
func (e *env) adoptBlocks(rec *dirstate.Session, hashes []paging.BlockHash) {
	if isPlain(rec) {
		return
	}
	for _, ns := range e.familyIDs(rec) {
		_ = e.tier.Adopt(ns, hashes, rec.GetMirror()) // fails only if no block is here
	}
}

// gather starts copying a session's whole chain to this node, from wherever its pages are. wait is as for
// tier.Hierarchy.Gather.
func (e *env) gather(rec *dirstate.Session, chain []paging.BlockHash) (wait func(context.Context) error) {
	var waits []func(context.Context) error
	family := e.familyIDs(rec)
	for _, ns := range family {
		// Engines of several tensor-parallel sizes may each have stored a part of the chain.
		first, end := 0, len(chain)
		if len(family) > 1 {
			first, end = e.rangeOnPeers(ns, chain)
		}
		if first < end {
			waits = append(waits, e.tier.Gather(ns, first, chain[first:end], rec.GetMirror()))
		}
	}

	return func(ctx context.Context) (err error) {
		for _, wait := range waits {
			err = errors.Join(err, wait(ctx))
		}
		return err
	}
}

// rangeOnPeers returns the shortest range of a chain that has all the blocks that peers list in one namespace.
func (e *env) rangeOnPeers(ns paging.NamespaceID, chain []paging.BlockHash) (first, end int) {
	listed := make([]paging.PartSet, len(chain))
	e.cluster.Locate(ns, chain, listed)
	for i := range listed {
		if listed[i].IsEmpty() {
			continue
		}
		if end == 0 {
			first = i
		}
		end = i + 1
	}
	return first, end
}

// gatherForPriorityLocked gathers a session's chain in the background and raises it to the retention r, unless that
// has been done for such a priority since this node loaded the session. The session's lock must be held.
//
// A new owner therefore does it too, which covers a session that gained its priority during the migration.
func (s *Service) gatherForPriorityLocked(rec *dirstate.Session, r *kvtierv1.RetainSession, state *sessionState) {
	if state.chain == nil || r.GetPriority() <= state.gatheredPriority.Load() {
		return
	}
	state.gatheredPriority.Store(r.GetPriority())
	chain, _ := state.chain.Hashes(0, state.chain.End().Blocks) // fails only beyond the chain's end
	if len(chain) == 0 {
		return
	}

	chain = slices.Clone(chain)
	wait := s.gather(rec, chain)
	s.applyRetention(rec, r, chain, tier.RetainRaise)

	s.runInBackground(func() {
		err := wait(s.ctx)
		current := s.records.get(rec.GetSession())
		if s.ctx.Err() != nil || ownerOf(current) != s.cfg.Self {
			return
		}

		// The last window or state has arrived only now, and an engine may have saved blocks that no node had.
		s.retainBlocks(current, chain)
		if err != nil {
			state.gatheredPriority.Store(0)
			s.puller.warn("cannot copy a session's blocks to its owner, so they lack its priority",
				"session", rec.GetSession(), "error", err)
		}
	})
}

// countLocalBlocks returns how many of the hashes, which start at position first of a session, precede the first block
// that this node lacks. Windows and states do not count, because engines save them for only a few blocks.
func (e *env) countLocalBlocks(rec *dirstate.Session, first int, hashes []paging.BlockHash) (int, error) {
	family, err := e.family(rec)
	if err != nil {
		return 0, err
	}

	length := max(int(rec.GetChain().GetBlocks()), first+len(hashes))
	isLocal := make([]bool, len(hashes))
	for _, ns := range family {
		required := ns.Layout.AllParts().Minus(ns.Layout.TrailingParts())
		eachStoredBlock(e.tier.ReadableParts, ns.ID(), hashes, func(i int, stored paging.PartSet, _ paging.Tier) {
			// One part is enough, because the other tensor-parallel ranks may run on other nodes.
			needed := ns.Layout.NeededParts(length, first+i, required)
			isLocal[i] = isLocal[i] || needed.IsEmpty() || stored.Overlaps(needed)
		})
	}

	if gap := slices.Index(isLocal, false); gap >= 0 {
		return gap, nil
	}
	return len(hashes), nil
}
