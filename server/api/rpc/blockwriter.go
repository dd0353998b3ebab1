package rpc

import (
	"cmp"
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tier"
)

const (
	// writeBatchBytes limits the blocks that a WritePages stream stores together, unless one block is
	// larger. A durable write waits for the disk once per batch.
	writeBatchBytes = 16 << 20
	// writeBatchMemory is what all streams together may buffer beyond one block each. A stream that
	// finds it used up stores smaller batches.
	writeBatchMemory = 64 << 20
)

// blockWriter stores the pages of a WritePages stream. It buffers and verifies a batch of blocks on
// the heap, and then stores them with one Reserve and one Commit, as a local engine does. Nothing is
// reserved while it waits for the client. It is not safe for concurrent use.
type blockWriter struct {
	chain
	hier       *tier.Hierarchy
	counters   *streamCounters
	firstBlock int              // chain position of hashes[0]
	parent     paging.BlockHash // of hashes[0]
	beganAfter *uint64          // see tier.ReserveRequest
	handover   bool             // see tier.ReserveRequest
	local      bool             // likewise
	options    tier.CommitOptions
	outcomes   []byte // a paging.Outcome per block

	// The first block of a batch is charged to the tenant's staging budget for the whole call, so
	// that the stream can always continue. The others are charged to batchMemory.
	tenant         string
	blockBytes     int64
	releaseStaging func()
	batchMemory    *auth.FairLimiter

	batch []receivedBlock // in ascending order; the last one is being received
	part  int             // of the page being received
}

// receivedBlock is a block of the current batch.
type receivedBlock struct {
	index    int            // in the stream's header
	pages    [][]byte       // one per part of the write; nil until the page begins
	verified paging.PartSet // parts that arrived and passed their checksum
	corrupt  bool           // a page failed its checksum
}

// newBlockWriter validates the stream's header and charges one block of buffers to the caller's
// tenant. The caller must call close.
func (p *pagesService) newBlockWriter(
	caller auth.Caller,
	h *kvtierv1.WritePagesHeader,
) (_ *blockWriter, err error) {
	if h == nil {
		return nil, invalid("the first message of WritePages must be the header")
	}

	w := &blockWriter{
		hier: p.Hierarchy, counters: &p.counters, firstBlock: int(h.GetFirstBlock()),
		tenant: caller.Tenant, batchMemory: p.batchMemory, handover: h.GetHandover(),
		local:      h.GetLocal() || h.GetRetention().GetPriority() > 0 || h.GetRetention().GetLowValue(),
		beganAfter: cmp.Or(h.BeganAfter, new(p.Hierarchy.LatestPurge())),
	}
	w.options.Durable = h.GetDurable()
	if w.parent, err = decodeParent(h.GetParentHash()); err != nil {
		return nil, err
	}
	if w.options.Retention, err = decodeRetention(h.GetRetention()); err != nil {
		return nil, err
	}
	if w.chain, err = p.resolveChain(caller, new(decoder), h, h.GetParts()); err != nil {
		return nil, err
	}

	if err := attach.CheckPageCount(len(w.hashes), w.parts); err != nil {
		return nil, err
	}

	w.outcomes = make([]byte, len(w.hashes))

	// A block counts as at least one unit, which also bounds the number of blocks in a batch.
	for _, part := range w.parts.All() {
		w.blockBytes += int64(w.layout.Parts[part].PageBytes)
	}
	w.blockBytes = max(w.blockBytes, paging.UnitBytes)

	if w.releaseStaging, err = p.Attachments.ChargeStaging(caller.Tenant, w.blockBytes); err != nil {
		return nil, fmt.Errorf("allocate receive buffer: %w", err)
	}

	p.Tap.ObserveSave(&tier.ReserveRequest{
		Namespace: w.namespace, Hashes: w.hashes, FirstBlock: w.firstBlock, Parent: w.parent, Parts: w.parts,
	})
	return w, nil
}

// currentBlock returns the block that is being received. The batch must not be empty.
func (w *blockWriter) currentBlock() *receivedBlock { return &w.batch[len(w.batch)-1] }

// beginPage returns the buffer for the next page, or nil if that page has already arrived. Blocks
// must arrive in ascending order, their parts in any order.
func (w *blockWriter) beginPage(ctx context.Context, block, part int, bytes uint64) ([]byte, error) {
	previous := -1
	if len(w.batch) > 0 {
		previous = w.currentBlock().index
	}

	switch {
	case block >= len(w.outcomes):
		return nil, invalid("got block %d, but the header has %d blocks", block, len(w.outcomes))
	case block < previous:
		return nil, invalid("got block %d after block %d; blocks must be in ascending order", block, previous)
	case part >= len(w.layout.Parts) || !w.layout.PagesAt(w.firstBlock+block, w.parts).Has(part):
		return nil, fmt.Errorf("block %d has no page of part %d in this write: %w", block, part, paging.ErrInvalid)
	case bytes != w.layout.Parts[part].PageBytes:
		return nil, fmt.Errorf("page has %d bytes, but part %q has pages of %d: %w",
			bytes, w.layout.Parts[part].Name, w.layout.Parts[part].PageBytes, paging.ErrInvalid)
	}

	if block != previous {
		if err := w.beginBlock(ctx, block); err != nil {
			return nil, err
		}
	}

	current, column := w.currentBlock(), w.parts.Column(part)
	if current.verified.Has(part) {
		return nil, nil
	}
	if current.pages[column] == nil {
		current.pages[column] = make([]byte, bytes)
	}
	w.part = part
	return current.pages[column], nil
}

// beginBlock adds a block to the batch. If it does not fit, the batch is stored first.
func (w *blockWriter) beginBlock(ctx context.Context, block int) error {
	if len(w.batch) > 0 {
		// Blocks that the client skipped count too, because the reservation covers them.
		fits := int64(block-w.batch[0].index+1)*w.blockBytes <= writeBatchBytes
		if !fits || w.batchMemory.TryAcquire(w.tenant, w.blockBytes) != nil {
			if err := w.storeBatch(ctx); err != nil {
				return err
			}
		}
	}
	w.batch = append(w.batch, receivedBlock{index: block, pages: make([][]byte, w.parts.Len())})
	return nil
}

// finishPage verifies the current page against the sender's checksum.
func (w *blockWriter) finishPage(sum uint64) {
	current := w.currentBlock()
	page := current.pages[w.parts.Column(w.part)]
	w.counters.writtenPageBytes.Add(uint64(len(page)))
	if paging.Checksum(page) != sum {
		current.corrupt = true
		w.counters.corruptUploads.Add(1)
		return
	}
	current.verified = current.verified.With(w.part)
}

// storeBatch stores the complete and intact blocks of the batch, unless the stream was cancelled.
// It empties the batch in any case.
func (w *blockWriter) storeBatch(ctx context.Context) error {
	batch := w.batch
	w.batch = nil
	if len(batch) > 1 {
		defer w.batchMemory.Release(w.tenant, int64(len(batch)-1)*w.blockBytes)
	}
	if len(batch) == 0 || ctx.Err() != nil {
		return ctx.Err()
	}

	first, end := batch[0].index, batch[len(batch)-1].index+1
	deadline, _ := ctx.Deadline()
	reservation, outcomes, _, err := w.hier.Reserve(ctx, tier.ReserveRequest{
		Namespace: w.namespace, Hashes: w.hashes[first:end], FirstBlock: w.firstBlock + first,
		Parent: paging.ParentOf(w.parent, w.hashes, first), Handover: w.handover, Local: w.local,
		Parts: w.parts, Deadline: deadline, Durable: w.options.Durable, BeganAfter: w.beganAfter,
	})
	if err != nil {
		return err
	}

	// A block is stored whole or not at all. A bad block fails only its own outcome, not the stream,
	// and an incomplete one keeps OutcomeNotReached.
	var rows []tier.CommitRow
	for _, block := range batch {
		switch row := block.index - first; {
		case outcomes[row] != paging.OutcomeReserved:
			w.outcomes[block.index] = byte(outcomes[row])
		case block.corrupt:
			w.outcomes[block.index] = byte(paging.OutcomeCorrupt)
		case block.verified.Contains(reservation.Parts(row)):
			rows = append(rows, tier.CommitRow{Row: row, Src: block.pages})
		}
	}
	if reservation == nil {
		return nil
	}
	defer reservation.Abort() // does not affect committed rows

	committed, err := reservation.Commit(ctx, rows, w.options)
	for i, outcome := range committed {
		w.outcomes[first+rows[i].Row] = byte(outcome)
	}
	return err
}

// close stores the last batch and returns an outcome per block. It also refunds the charge for the
// buffers.
func (w *blockWriter) close(ctx context.Context) ([]byte, error) {
	defer w.releaseStaging()
	return w.outcomes, w.storeBatch(ctx)
}
