package tier

import (
	"context"

	"github.com/kvtier/kvtier/paging"
)

// A prefix that is wanted on the device passes through RAM, where all of it would
// have to be at once. One that is long beside RAM is therefore brought up in pieces,
// one after another, of which only the copies on the device stay held: they are one
// Hold in the end.

// pieceShare is the part of a tenant's RAM that one piece takes: others have to find
// room beside it.
const pieceShare = 4

// pieces is how many rows of a request are brought up at a time; 0: all of them.
func (h *Hierarchy) pieces(req *FetchRequest) (rows int, blockTokens int64) {
	if req.Target != paging.TierHBM || req.Mode != ModePrefix || req.Resident || req.NoWait {
		return 0, 0
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	n, err := h.namespaceLocked(req.Namespace)
	if err != nil || !n.plain { // which pages the others need depends on how far the prefix goes
		return 0, 0
	}
	parts := req.Parts
	if parts == 0 {
		parts = n.all
	}
	if n.check(len(req.Hashes), req.First, parts) != nil {
		return 0, 0
	}
	rows = int(max(1, h.ramLimit(n.tenant)/pieceShare/max(1, n.slotsOf(parts))))
	if len(req.Hashes) <= rows {
		return 0, 0
	}
	return rows, int64(n.ns.Layout.BlockTokens)
}

// fetchPieces is fetch for a prefix that is brought up in pieces of so many rows.
func (h *Hierarchy) fetchPieces(ctx context.Context, req FetchRequest, rows int, blockTokens int64) (*PinnedPages, error) {
	near := req
	near.NoWait = true
	whole, err := h.fetch(ctx, near)
	if whole != nil || err != nil { // nothing has to be brought up
		return whole, err
	}
	for done := 0; done < len(req.Hashes); {
		piece := req
		piece.Hashes, piece.First = req.Hashes[done:min(len(req.Hashes), done+rows)], req.First+done
		hold, err := h.fetch(ctx, piece)
		if err != nil {
			if whole != nil {
				whole.Release()
			}
			return nil, err
		}
		if whole == nil {
			whole = hold
		} else {
			whole.join(hold, done)
		}
		done += len(piece.Hashes)
		if hold.Usable < len(piece.Hashes) {
			whole.endAt(done, len(req.Hashes), blockTokens)
			break
		}
	}
	return whole, nil
}

// join adds the rows of a hold that go on where hold ends.
func (hold *PinnedPages) join(next *PinnedPages, at int) {
	hold.Usable += next.Usable
	hold.Tokens += next.Tokens
	hold.Slots = append(hold.Slots, next.Slots...)
	hold.Tiers = append(hold.Tiers, next.Tiers...)
	hold.ids = append(hold.ids, next.ids...)
	hold.refs = append(hold.refs, next.refs...)
	for _, s := range next.Misses {
		s.Block += at
		hold.Misses = append(hold.Misses, s)
	}
	h := hold.h
	h.mu.Lock()
	defer h.mu.Unlock()
	h.mu.metrics.Holds--
	h.mu.metrics.Fetches--
}

// endAt says that the rows from done to n were not tried: what ended the piece before
// them is their reason too.
func (hold *PinnedPages) endAt(done, n int, blockTokens int64) {
	if rest := n - done; rest > 0 {
		if last := len(hold.Misses) - 1; last >= 0 {
			hold.Misses[last].Count += rest
		}
		h := hold.h
		h.mu.Lock()
		defer h.mu.Unlock()
		m := &h.mu.metrics
		m.RequestedBlocks += int64(rest)
		m.MissedBlocks += int64(rest)
		m.addTokens(blockTokens, rest, nil)
	}
}
