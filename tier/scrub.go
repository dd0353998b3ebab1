package tier

import (
	"context"
	"fmt"
	"math"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file implements scrubbing: reading stored pages and comparing them with their checksums, to
// find corruption before a fetch does. A copy of a page is called damaged if it is corrupt or cannot
// be read.

// maxScrubTime limits one call of Scrub, so that its caller can report progress.
const maxScrubTime = time.Second

// ScrubRequest selects the next blocks to scrub.
type ScrubRequest struct {
	Cursor   uint64 // ScrubResult.Next of the previous call, or 0 to start
	MaxBytes int64  // stop after the block that reaches this many bytes; 0 means no limit
	Repair   bool   // drop damaged copies
}

// ScrubResult is the outcome of one call of Scrub. Each copy of a page counts separately.
type ScrubResult struct {
	Next    uint64 // 0 if no blocks remain
	Pages   int64
	Bytes   int64
	Damaged []DamagedPage
}

// DamagedPage is a copy of a page that is corrupt or could not be read.
type DamagedPage struct {
	Block paging.BlockID
	PageInfo
}

// Scrub verifies every copy of the next blocks in index order, for about a second at most. A series
// of calls covers each block that stays stored. Its reads have a lower priority than fetches and
// bypass the cache, so without Repair a scrub changes neither what is stored nor the eviction
// order.
//
// It returns paging.ErrInvalid for a bad cursor, paging.ErrClosed, or ctx's error.
func (h *Hierarchy) Scrub(ctx context.Context, req ScrubRequest) (ScrubResult, error) {
	if req.Cursor >= math.MaxInt32 {
		return ScrubResult{}, fmt.Errorf("cursor %d is out of range: %w", req.Cursor, paging.ErrInvalid)
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	var result ScrubResult
	index := h.catalog.index
	v := &verifier{repair: req.Repair}
	deadline := time.Now().Add(maxScrubTime)
	for id := blockID(req.Cursor + 1); id <= index.blocks.Last; id++ {
		// maybeYield may release the lock, and the record may then be freed or reused. Resolving the
		// ref afterwards detects that.
		ref := index.at(id).ref()
		h.mu.maybeYield(lookupCost)
		if h.lifecycle.closed {
			return ScrubResult{}, paging.ErrClosed
		}
		b := index.resolve(ref)
		if b == nil {
			continue
		}

		blockKey := paging.BlockID{Namespace: index.namespaceOf(b).id, Hash: b.hash}
		for _, page := range h.inspectPagesLocked(ctx, b, v) {
			result.Pages++
			result.Bytes += page.Bytes
			if page.Verdict != verdictOK {
				result.Damaged = append(result.Damaged, DamagedPage{Block: blockKey, PageInfo: page})
			}
		}

		// An interrupted read does not mean that its page is damaged, so discard the results.
		if h.lifecycle.closed {
			return ScrubResult{}, paging.ErrClosed
		}
		if err := ctx.Err(); err != nil {
			return ScrubResult{}, err
		}

		// Stop between blocks once the byte or time limit is reached. The next call resumes after
		// this block.
		if (req.MaxBytes > 0 && result.Bytes >= req.MaxBytes) || time.Now().After(deadline) {
			result.Next = uint64(id)
			break
		}
	}
	return result, nil
}

// VerifyPage rechecks the block of a page that a peer reported as corrupt, and drops any bad copy.
func (cl Cluster) VerifyPage(ctx context.Context, id paging.PageID) {
	_, _, _ = cl.h.Block(ctx, id.BlockID, true /* verify */) // an error means that the block is gone already
}

// verdictOK is the PageInfo.Verdict of an intact page.
const verdictOK = "ok"

// verifier holds the settings of a series of page checks.
type verifier struct {
	repair bool
}

// verifyLocked checks the copy of a page in l, and sets page.Verdict and page.Dropped. The caller has
// pinned b in RAM. The lock is released while reading.
func (h *Hierarchy) verifyLocked(ctx context.Context, v *verifier, l *level, b *block, page *PageInfo) {
	page.Verdict = verdictOK
	if l == h.catalog.ram {
		h.verifyRAMLocked(b, page)
		return
	}

	// Pages on a disk or device are read into a private buffer, so that the check does not fill the
	// cache. The read itself verifies the checksum.
	ref := l.ref(b, page.Part)
	f := &flow{priority: copyPriority, keepCorrupt: !v.repair}
	err := h.scheduler.checkLocked(ctx, f, l, b, page.Part)
	if err == nil {
		return
	}

	// A read also fails if the page was removed, and its slot reused, while the read was queued.
	page.Dropped = f.discardedPages > 0
	if page.Dropped || l.ref(b, page.Part) == ref {
		page.Verdict = err.Error()
	}
}

// verifyRAMLocked checks the RAM copy of a page, and sets page.Verdict if it is corrupt. The lock
// is released while computing the checksum.
func (h *Hierarchy) verifyRAMLocked(b *block, page *PageInfo) {
	c := h.catalog
	data := c.ram.arena.Bytes(c.ram.ref(b, page.Part), uint32(page.Bytes))

	h.mu.Unlock()
	sum := paging.Checksum(data)
	h.mu.Lock()
	if sum != page.Checksum {
		page.Verdict = fmt.Sprintf("checksum %016x, want %016x", sum, page.Checksum)
	}
}

// dropCorruptFromRAMLocked removes the RAM pages that failed verification, and marks them as Dropped.
func (h *Hierarchy) dropCorruptFromRAMLocked(ref blockRef, pages []PageInfo) {
	c := h.catalog
	for i := range pages {
		page := &pages[i]
		if page.Tier != paging.TierRAM || page.Verdict == verdictOK {
			continue
		}

		page.Dropped = true
		if b := c.index.resolve(ref); b != nil && c.ram.ref(b, page.Part) != 0 {
			h.cfg.Logger.Error("dropping a corrupt page from RAM", "block", b.hash.Short(), "part", page.PartName)
			c.discardPage(c.ram, b, page.Part)
		}
	}
}
