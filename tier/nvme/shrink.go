package nvme

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"maps"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/pebbledb"
	"github.com/kvtier/kvtier/tier/storage"
)

// shrinkBatchPages is the number of pages that are moved or deleted per commit.
const shrinkBatchPages = 4096

// shrink fits the segments into a lowered budget, before recovery. It keeps the whole blocks with
// the highest tier.MetaRank (by priority, then by last use), and moves their pages out of the space
// that will be removed. It increments heartbeat to show progress to the watchdog.
//
// Bytes are synced before their records are written, as in a normal store, so after a crash the
// next start only repeats the remaining work.
func (t *Tier) shrink(ctx context.Context, heartbeat *atomic.Int64) error {
	blocks, err := t.readBlocks(ctx, heartbeat)
	if err != nil {
		return err
	}

	// Plan the whole change in memory before touching the disk.
	plan := shrinkPlan{kept: blocks, alloc: newAllocator(), heartbeat: heartbeat}
	plan.selectSegments(slices.Collect(maps.Values(t.segments)), t.cfg.BudgetBytes)
	plan.selectBlocks()
	plan.placeBlocks()
	deletes, moves := plan.changes()
	t.log.Warn("the nvme budget was lowered; dropping the least valuable blocks",
		"budget_bytes", t.cfg.BudgetBytes, "kept_blocks", len(plan.kept), "dropped_blocks", len(plan.dropped),
		"dropped_bytes", totalBytes(plan.dropped), "moved_pages", len(moves))

	// Delete the dropped blocks first, because the moved pages may overwrite their slots. Truncate
	// last, when no record points into the removed space.
	for refs := range slices.Chunk(deletes, shrinkBatchPages) {
		if err := t.index.commit(nil, refs); err != nil {
			return pebbledb.ClassifyError(err)
		}
		heartbeat.Add(1)
	}
	for pages := range slices.Chunk(moves, shrinkBatchPages) {
		if err := t.movePages(ctx, pages, heartbeat); err != nil {
			return err
		}
	}
	return t.truncateSegments(plan.sizes, heartbeat)
}

// storedBlock holds the pages of one block that are on this disk.
type storedBlock struct {
	rank  uint64 // tier.MetaRank
	bytes int64  // total size of its slots
	pages []storedPage
}

// storedPage is a page with its current slot and its slot after the shrink.
type storedPage struct {
	from, to storage.Ref // to is 0 until the page has a place in the plan
	bytes    uint32
}

func totalBytes(blocks []storedBlock) (bytes int64) {
	for _, b := range blocks {
		bytes += b.bytes
	}
	return bytes
}

// readBlocks returns all blocks in the index, most valuable first.
func (t *Tier) readBlocks(ctx context.Context, heartbeat *atomic.Int64) ([]storedBlock, error) {
	// Blocks are keyed by a 64-bit fingerprint to save memory. If two collide, they are merely kept
	// or dropped together.
	seed := maphash.MakeSeed()
	byFingerprint := map[uint64]int{}
	var blocks []storedBlock
	addPage := func(rec record) {
		fingerprint := maphash.Comparable(seed, rec.hash) + uint64(rec.namespace)
		i, ok := byFingerprint[fingerprint]
		if !ok {
			i = len(blocks)
			byFingerprint[fingerprint] = i
			blocks = append(blocks, storedBlock{})
		}

		t.segments[locationOf(rec.ref).Extent].writtenSlot = rec.ref
		b := &blocks[i]
		b.rank = max(b.rank, tier.MetaRank(rec.meta))
		b.bytes += int64(roundUp(int(rec.bytes)))
		b.pages = append(b.pages, storedPage{from: rec.ref, bytes: rec.bytes})
	}

	err := t.index.scan(ctx, ctx.Done(), func(key, value []byte) error {
		heartbeat.Add(1)

		// Skip invalid records and those without a segment. Recovery drops them afterwards.
		if rec, err := decodeRecord(key, value); err == nil && t.segments[locationOf(rec.ref).Extent] != nil {
			addPage(rec)
		}
		return nil
	})
	if err != nil {
		return nil, pebbledb.ClassifyError(err)
	}

	slices.SortFunc(blocks, func(a, b storedBlock) int { return cmp.Compare(b.rank, a.rank) })
	heartbeat.Add(1)
	return blocks, nil
}

// shrinkPlan decides which blocks stay and where. It does no I/O.
type shrinkPlan struct {
	kept      []storedBlock // most valuable first
	dropped   []storedBlock
	sizes     map[paging.ExtentID]int64 // new size of each segment; 0 to delete it
	alloc     *allocator
	heartbeat *atomic.Int64
}

// selectSegments sets the new size of each segment. To minimize copying, it prefers the segments
// that hold the most bytes of the blocks that are likely to be kept. The last segment that it keeps
// is truncated to fit the budget.
func (p *shrinkPlan) selectSegments(segments []*segment, budget int64) {
	keptBytes := map[paging.ExtentID]int64{}
	for i, freeBytes := 0, budget; i < len(p.kept) && freeBytes > 0; i++ {
		freeBytes -= p.kept[i].bytes
		for _, page := range p.kept[i].pages {
			keptBytes[locationOf(page.from).Extent] += int64(page.bytes)
		}
	}
	slices.SortFunc(segments, func(a, b *segment) int {
		return cmp.Or(cmp.Compare(keptBytes[b.id], keptBytes[a.id]), cmp.Compare(a.id, b.id))
	})

	p.sizes = map[paging.ExtentID]int64{}
	for _, s := range segments {
		p.sizes[s.id] = min(s.bytes, budget&^(paging.UnitBytes-1))
		budget -= p.sizes[s.id]
	}

	// Never truncate in the middle of a page, whose first part could then be overwritten before the
	// page has moved.
	for _, b := range p.kept {
		for _, page := range b.pages {
			at := locationOf(page.from)
			if offset := int64(at.Offset); offset+int64(page.bytes) > p.sizes[at.Extent] {
				p.sizes[at.Extent] = min(p.sizes[at.Extent], offset)
			}
		}
	}
}

// selectBlocks keeps the most valuable blocks that fit by size, and leaves their pages in place
// where it can.
func (p *shrinkPlan) selectBlocks() {
	var freeBytes, largestSegmentBytes int64
	for id, bytes := range p.sizes {
		p.alloc.addSegment(id, bytes)
		freeBytes += bytes
		largestSegmentBytes = max(largestSegmentBytes, bytes)
	}

	// Visit the blocks from most to least valuable. A block that does not fit is skipped, and a
	// smaller one may still take the remaining room.
	tooLarge := func(page storedPage) bool { return int64(page.bytes) > largestSegmentBytes }
	candidates := p.kept
	p.kept = p.kept[:0]
	for _, b := range candidates {
		p.heartbeat.Add(1)
		if b.bytes > freeBytes || slices.ContainsFunc(b.pages, tooLarge) {
			p.dropped = append(p.dropped, b)
			continue
		}

		// Allocate the current slot of each page that lies in the space that remains. placeBlocks finds
		// slots for the others.
		freeBytes -= b.bytes
		p.kept = append(p.kept, b)
		for i, page := range b.pages {
			if p.alloc.allocAt(page.from, page.bytes, 0) {
				b.pages[i].to = page.from
			}
		}
	}
}

// placeBlocks finds slots for the pages that must move. If the free space is too fragmented, the
// least valuable blocks are dropped.
func (p *shrinkPlan) placeBlocks() {
	for next := 0; next < len(p.kept); p.heartbeat.Add(1) {
		if p.placeBlock(p.kept[next]) {
			next++
			continue
		}

		last := p.kept[len(p.kept)-1]
		p.kept = p.kept[:len(p.kept)-1]
		p.dropped = append(p.dropped, last)
		for _, page := range last.pages {
			if page.to != 0 {
				p.alloc.free(page.to)
			}
		}
	}
}

// placeBlock allocates a slot for each page of b that has none, and reports whether all of them
// fit.
func (p *shrinkPlan) placeBlock(b storedBlock) bool {
	for i, page := range b.pages {
		if page.to == 0 {
			b.pages[i].to = p.alloc.alloc(page.bytes, 0)
		}
		if b.pages[i].to == 0 {
			return false
		}
	}
	return true
}

// changes returns the records to delete and the pages to move.
func (p *shrinkPlan) changes() (deletes []storage.Ref, moves []storedPage) {
	for _, b := range p.dropped {
		for _, page := range b.pages {
			deletes = append(deletes, page.from)
		}
	}
	for _, b := range p.kept {
		for _, page := range b.pages {
			if page.to != page.from {
				moves = append(moves, page)
			}
		}
	}
	return deletes, moves
}

// movePages copies pages to their new slots, and then switches their records in one commit.
func (t *Tier) movePages(ctx context.Context, pages []storedPage, heartbeat *atomic.Int64) error {
	copies, ctx := errgroup.WithContext(ctx)
	copies.SetLimit(t.cfg.WriteDepth)
	written := map[*segment]bool{}
	sources := make([]storage.Ref, len(pages))
	for i, page := range pages {
		sources[i] = page.from
		written[t.segments[locationOf(page.to).Extent]] = true
		copies.Go(func() error {
			defer heartbeat.Add(1)
			return t.copyPage(ctx, page)
		})
	}
	if err := copies.Wait(); err != nil {
		return err
	}

	// The bytes must be durable before any record points to them.
	for s := range written {
		if err := s.file.Sync(); err != nil {
			return fmt.Errorf("sync segment %d: %w: %w", s.id, err, paging.ErrIO)
		}
		heartbeat.Add(1)
	}

	// One batch writes the new records and deletes the old ones, so after a crash each page has
	// exactly one record.
	records, err := t.index.get(sources)
	if err != nil {
		return pebbledb.ClassifyError(err)
	}
	for i := range records {
		records[i].ref = pages[i].to
	}
	if err := t.index.commit(records, sources); err != nil {
		return pebbledb.ClassifyError(err)
	}
	return nil
}

// copyPage copies a page's bytes to its new slot. A bad sector must not keep the disk from opening,
// so unreadable bytes are replaced by zeros. The page then fails its checksum when it is loaded.
func (t *Tier) copyPage(ctx context.Context, page storedPage) error {
	buffer := t.bounceBuffers.get()
	defer t.bounceBuffers.put(buffer)

	from, to := locationOf(page.from), locationOf(page.to)
	size := roundUp(int(page.bytes))
	for done := 0; done < size && ctx.Err() == nil; done += len(buffer) {
		chunk := buffer[:min(len(buffer), size-done)]
		err := t.readPage(new(ioTimer), t.segments[from.Extent], chunk, int64(from.Offset)+int64(done))
		if errors.Is(err, paging.ErrUnavailable) {
			return err
		}
		if err != nil {
			clear(chunk)
		}

		if err := t.segments[to.Extent].file.WriteAt([][]byte{chunk}, int64(to.Offset)+int64(done)); err != nil {
			return fmt.Errorf("write segment %d: %w: %w", to.Extent, err, paging.ErrIO)
		}
		t.counters.writeBytes.Add(int64(len(chunk)))
	}
	return ctx.Err()
}

// truncateSegments cuts the segment files to the given sizes, and deletes those of size 0.
func (t *Tier) truncateSegments(sizes map[paging.ExtentID]int64, heartbeat *atomic.Int64) error {
	for id, bytes := range sizes {
		var err error
		switch s := t.segments[id]; {
		case bytes == 0:
			t.mu.Lock()
			delete(t.segments, id)
			t.mu.Unlock()
			err = errors.Join(s.file.Close(), t.vol.Remove(segmentName(id)))

		case bytes < s.bytes:
			s.bytes = bytes
			s.writtenSlot = 0
			err = s.file.Truncate(bytes)
		}
		if err != nil {
			return fmt.Errorf("shrink segment %d: %w: %w", id, err, paging.ErrIO)
		}
		heartbeat.Add(1)
	}
	return nil
}
