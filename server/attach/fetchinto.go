package attach

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// FetchIntoRequest asks for pages to be copied into a region, which is engine memory that was
// registered with the node. Empty Parts selects all parts of the region.
type FetchIntoRequest struct {
	tier.FetchRequest
	Region  uint32
	Blocks  []uint32      // region block for each block hash
	Timeout time.Duration // how long to wait for loads; 0 copies only resident pages
	Wait    *Fence        // optional; must be reached before the region is written
	Signal  *Fence        // optional; signaled when the call has finished
}

// FetchInto copies the longest available prefix into a region. It creates no lease.
func (a *Attachment) FetchInto(ctx context.Context, r *FetchIntoRequest) (*kvtierv1.FetchIntoResponse, error) {
	// Begin with the fences, so that the signal fence is raised even if the request is rejected.
	fence, err := a.fences.beginCall(r.Wait, r.Signal, nil)
	if err != nil {
		return nil, err
	}
	defer fence.end()

	layout, err := a.resolveLayout(r.Namespace)
	if err != nil {
		return nil, err
	}
	if err := checkBlocksDistinct(r.Blocks); err != nil {
		return nil, err
	}

	reg, err := a.regions.acquire(r.Region, r.Namespace, r.Parts, r.Blocks, len(r.Hashes))
	if err != nil {
		return nil, err
	}
	defer a.regions.release(reg)

	r.Device, r.NUMANodes = a.deviceIndex(), a.numaNodes
	transfer := &regionCopy{
		hier:     a.mgr.hier,
		hbm:      a.hbm,
		shutdown: a.mgr.serving.Done(),
		region:   reg,
		request:  r,
		layout:   layout,
		parts:    cmp.Or(r.Parts, reg.parts),
		fence:    &fence,
		deadline: time.Now().Add(r.Timeout),
	}

	if err := transfer.run(ctx); err != nil {
		return nil, err
	}

	// Several chunks may request the same block, so count hits and misses once, from the final result.
	r.Parts, r.SkipHitStats = transfer.parts, a.readsSameBlocksAsRankZero()
	a.mgr.hier.CountDelivery(&r.FetchRequest, transfer.tiers[:transfer.copiedBlocks], transfer.misses)

	return &kvtierv1.FetchIntoResponse{
		UsableBlocks: uint32(transfer.copiedBlocks),
		UsableTokens: uint64(transfer.copiedBlocks) * uint64(layout.BlockTokens),
		Tiers:        AppendEnums(nil, transfer.tiers),
		Misses:       EncodeMisses(transfer.misses, 0),
	}, nil
}

// checkBlocksDistinct rejects a destination block that is listed twice.
func checkBlocksDistinct(blocks []uint32) error {
	seen := make(map[uint32]int, len(blocks))
	for i, b := range blocks {
		if first, duplicate := seen[b]; duplicate {
			return fmt.Errorf("region_blocks[%d] and [%d] are both %d: one page would overwrite the other: %w",
				first, i, b, paging.ErrInvalid)
		}
		seen[b] = i
	}
	return nil
}

// regionCopy is the state of one FetchInto call.
type regionCopy struct {
	hier     *tier.Hierarchy
	hbm      HBM
	shutdown <-chan struct{}
	region   *region
	request  *FetchIntoRequest
	layout   *paging.Layout
	parts    paging.PartSet
	fence    *fencedCall
	deadline time.Time // for loads, if the request has a timeout

	copiedBlocks int                // length of the prefix copied so far
	tiers        []paging.Tier      // source tier of each block
	misses       []paging.MissRange // from the latest chunk
}

// run copies as many leading blocks as are available, and records the result in c.
func (c *regionCopy) run(ctx context.Context) error {
	// Leading blocks that are already in HBM are copied within the device.
	hashes := c.request.Hashes
	inHBM, err := c.countLeadingInHBM()
	if err == nil && inHBM > 0 {
		err = c.copyChunk(ctx, paging.TierHBM, hashes[:inHBM])
	}
	if err != nil {
		return err
	}

	// The rest passes through RAM, in several chunks if it does not fit at once.
	for c.copiedBlocks < len(hashes) {
		before := c.copiedBlocks
		if err := c.copyChunk(ctx, paging.TierRAM, hashes[c.copiedBlocks:]); err != nil {
			return err
		}
		ramFull := len(c.misses) > 0 && c.misses[0].Reason == paging.ReasonNoSpace
		if c.copiedBlocks == before || !ramFull || !c.isSplittable() {
			break
		}
	}
	return nil
}

// isSplittable reports whether the prefix can be cut at any block. That is not the case with
// sliding-window parts or pages that span several blocks.
func (c *regionCopy) isSplittable() bool {
	for _, part := range c.parts.All() {
		if p := &c.layout.Parts[part]; p.LastBlocks != 0 || p.BlocksPerPage > 1 {
			return false
		}
	}
	return true
}

// countLeadingInHBM returns the number of leading blocks that can be copied within the device.
func (c *regionCopy) countLeadingInHBM() (int, error) {
	r := c.request
	if c.region.file != nil {
		return 0, nil
	}

	// Which pages a sliding window needs depends on the final prefix length, not yet known here.
	for _, part := range c.parts.All() {
		if c.layout.Parts[part].LastBlocks != 0 {
			return 0, nil
		}
	}

	p, err := c.hier.Lookup(
		tier.FetchRequest{Namespace: r.Namespace, Hashes: r.Hashes, Parts: c.parts, SkipHitStats: true})
	if err != nil || r.FirstBlock != 0 {
		return 0, err
	}

	n := 0
	for n < p.UsableBlocks && p.Tiers[n] == paging.TierHBM {
		n++
	}
	return n, nil
}

// copyChunk fetches the next blocks into sourceTier, copies them to the region and advances
// c.copiedBlocks.
func (c *regionCopy) copyChunk(ctx context.Context, sourceTier paging.Tier, hashes []paging.BlockHash) error {
	loadCtx := ctx
	if c.request.Timeout > 0 {
		var cancel context.CancelFunc
		loadCtx, cancel = context.WithDeadline(ctx, c.deadline)
		defer cancel()
	}

	// The pages stay pinned only until this chunk has been copied, which frees RAM for the next
	// one.
	pinned, err := c.hier.Fetch(loadCtx, tier.FetchRequest{
		Namespace:    c.request.Namespace,
		Hashes:       hashes,
		FirstBlock:   c.request.FirstBlock + c.copiedBlocks,
		Parts:        c.parts,
		Target:       sourceTier,
		Device:       c.request.Device,
		NUMANodes:    c.request.NUMANodes,
		PrefillRate:  c.request.PrefillRate,
		SkipHitStats: true,
		ResidentOnly: sourceTier == paging.TierHBM || c.request.Timeout <= 0,
	})
	if err != nil {
		return err
	}
	defer pinned.Release()

	// Wait only now, so that loading overlaps with the engine's device work.
	if err := c.fence.await(ctx); err != nil {
		return err
	}

	// Convert the result from positions in the chunk to positions in the request.
	c.tiers = append(c.tiers[:min(c.copiedBlocks, len(c.tiers))], pinned.Tiers...)
	c.misses = slices.Clone(pinned.Misses)
	for i := range c.misses {
		c.misses[i].Block += c.copiedBlocks
	}
	if c.region.file != nil {
		c.writeToFile(ctx, pinned)
		return nil
	}

	firstCorrupt, err := c.copyToDevice(pinned, sourceTier == paging.TierHBM)
	if firstCorrupt < pinned.UsableBlocks {
		// If the corrupt page was in HBM, run retries the block through RAM.
		c.truncate(firstCorrupt, paging.ReasonCorrupt)
	} else {
		c.copiedBlocks += pinned.UsableBlocks
	}
	return err
}

// copyToDevice copies pinned pages into a region in device memory. It returns the first row (block)
// with a corrupt source page, or the number of rows if there is none.
func (c *regionCopy) copyToDevice(pinned *tier.PinnedPages, fromHBM bool) (firstFailedRow int, err error) {
	// A source page is named by its ref if it is in HBM, and by its bytes if it is in RAM.
	var b scatterBatch
	for i, s := range pinned.Slots {
		row, column := i/pinned.Columns, i%pinned.Columns
		ref := pinned.Ref(row, column)
		if ref == 0 {
			continue
		}

		var page []byte
		if !fromHBM {
			ref = 0
			page = pinned.Page(row, column)
		}

		b.pages = append(b.pages, tier.Page{Bytes: s.Bytes, Checksum: s.Checksum})
		b.refs = append(b.refs, ref)
		b.host = append(b.host, page)
		b.dst = append(b.dst, c.region.spans(c.request.Blocks[c.copiedBlocks+row], pinned.Parts.PartAt(column)))
		b.slotIndex = append(b.slotIndex, i)
	}

	errs := make([]error, len(b.pages))
	if len(b.pages) > 0 {
		start := time.Now()
		c.hbm.Scatter(b.pages, b.refs, b.host, b.dst, errs)
		c.hier.CountReadWait(c.request.Namespace, tier.StageDevice, time.Since(start))
	}

	firstFailedRow = len(pinned.Tiers)
	for j, err := range errs {
		if done := paging.PendingIO(err); done != nil {
			// The device may still be copying, so neither side's memory can be released yet.
			select {
			case <-done:
			case <-c.shutdown:
				c.fence.abandoned = true
			}
		}

		// A corrupt source page is a miss rather than a failure of the call.
		if row := b.slotIndex[j] / pinned.Columns; errors.Is(err, paging.ErrCorrupt) &&
			pinned.Damaged(row, b.slotIndex[j]%pinned.Columns) {
			firstFailedRow, errs[j] = min(firstFailedRow, row), nil
		}
	}
	return firstFailedRow, errors.Join(errs...)
}

// writeToFile copies pinned pages into a memory file. The first failed row ends the prefix.
func (c *regionCopy) writeToFile(ctx context.Context, pinned *tier.PinnedPages) {
	reasons := pinned.WriteTo(ctx, func(row, part int) io.WriterAt {
		return hostPage{c.region.file, c.region.spans(c.request.Blocks[c.copiedBlocks+row], part)}
	})
	firstFailedRow := slices.IndexFunc(reasons, func(r paging.Reason) bool { return r != paging.ReasonNone })
	if firstFailedRow < 0 {
		c.copiedBlocks += pinned.UsableBlocks
		return
	}
	c.truncate(firstFailedRow, reasons[firstFailedRow])
}

// truncate keeps the given number of leading rows of the current chunk, or none if the prefix
// cannot be cut there. It reports all later blocks as misses.
func (c *regionCopy) truncate(rows int, reason paging.Reason) {
	if c.isSplittable() {
		c.copiedBlocks += rows
	}
	c.tiers = c.tiers[:c.copiedBlocks]
	c.misses = []paging.MissRange{
		{Block: c.copiedBlocks, Count: len(c.request.Blocks) - c.copiedBlocks, Reason: reason},
	}
}

// scatterBatch holds the parallel argument slices of one Scatter call.
type scatterBatch struct {
	pages     []tier.Page
	refs      []tier.Ref
	host      [][]byte
	dst       [][]tier.Span
	slotIndex []int // index of each page among the pinned slots
}
