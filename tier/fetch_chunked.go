package tier

import (
	"context"

	"github.com/kvtier/kvtier/paging"
)

// Pages reach HBM through RAM, and a fetch pins all its rows at once. A prefix that is large
// relative to RAM is therefore fetched in chunks. Each chunk keeps only its HBM pins, and the
// results are merged.

// One chunk uses at most 1/chunkShare of the tenant's RAM, leaving space for other requests.
const chunkShare = 4

// chunkBlocks returns the number of rows per chunk, or 0 if the request should not be split.
func (h *Hierarchy) chunkBlocks(req *FetchRequest) (rows int, blockTokens int64) {
	if req.Target != paging.TierHBM || req.Mode != ModePrefix || req.Resident || req.NoWait {
		return 0, 0
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(req.Namespace)
	if err != nil || !n.plain { // in other layouts the needed pages depend on the prefix length
		return 0, 0
	}

	parts := req.Parts
	if parts.IsEmpty() {
		parts = n.all
	}
	if n.check(len(req.Hashes), req.First, parts) != nil {
		return 0, 0
	}

	rows = int(max(1, h.ramLimit(n.tenant)/chunkShare/max(1, n.slotsOf(parts))))
	if len(req.Hashes) <= rows {
		return 0, 0
	}
	return rows, int64(n.ns.Layout.BlockTokens)
}

// fetchChunked fetches a prefix in chunks of the given number of rows.
func (h *Hierarchy) fetchChunked(
	ctx context.Context,
	req FetchRequest,
	rows int,
	blockTokens int64,
) (*PinnedPages, error) {
	probe := req
	probe.NoWait = true
	whole, err := h.fetch(ctx, probe)
	if whole != nil || err != nil { // already resident, or invalid
		return whole, err
	}

	for done := 0; done < len(req.Hashes); {
		chunk := req
		chunk.Hashes = req.Hashes[done:min(len(req.Hashes), done+rows)]
		chunk.First = req.First + done
		pinned, err := h.fetch(ctx, chunk)
		if err != nil {
			if whole != nil {
				whole.Release()
			}
			return nil, err
		}

		if whole == nil {
			whole = pinned
		} else {
			whole.appendChunk(pinned, done)
		}

		done += len(chunk.Hashes)
		if pinned.Usable < len(chunk.Hashes) {
			whole.extendLastMiss(done, len(req.Hashes), blockTokens)
			break
		}
	}
	return whole, nil
}

// appendChunk merges the result of the chunk that starts at row at.
func (pinned *PinnedPages) appendChunk(next *PinnedPages, at int) {
	pinned.Usable += next.Usable
	pinned.Tokens += next.Tokens
	pinned.Slots = append(pinned.Slots, next.Slots...)
	pinned.Tiers = append(pinned.Tiers, next.Tiers...)
	pinned.ids = append(pinned.ids, next.ids...)
	pinned.refs = append(pinned.refs, next.refs...)
	for _, s := range next.Misses {
		s.Block += at
		pinned.Misses = append(pinned.Misses, s)
	}

	// The chunks count as a single fetch.
	h := pinned.h
	h.mu.Lock()
	defer h.mu.Unlock()
	h.mu.metrics.Holds--
	h.mu.metrics.Fetches--
}

// extendLastMiss reports the untried rows [done, n) as misses, with the reason that ended the last
// chunk.
func (pinned *PinnedPages) extendLastMiss(done, n int, blockTokens int64) {
	if rest := n - done; rest > 0 {
		if last := len(pinned.Misses) - 1; last >= 0 {
			pinned.Misses[last].Count += rest
		}
		h := pinned.h
		h.mu.Lock()
		defer h.mu.Unlock()
		m := &h.mu.metrics
		m.RequestedBlocks += int64(rest)
		m.MissedBlocks += int64(rest)
		m.addTokens(blockTokens, rest, nil)
	}
}
