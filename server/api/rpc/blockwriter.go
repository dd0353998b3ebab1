package rpc

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tier"
)

// blockWriter stores the pages of a WritePages stream, one block at a time. When the first page of
// a block arrives, it commits the previous block and reserves space for the new one. A block's
// pages, one per part, are buffered on the heap, verified and then committed together. It is not
// safe for concurrent use.
type blockWriter struct {
	chain
	hier          *tier.Hierarchy
	counters      *streamCounters
	firstBlock    int // chain position of hashes[0]
	options       tier.CommitOptions
	deadline      time.Time
	outcomes      []byte   // a paging.Outcome per block
	buffers       [][]byte // one buffer per part, allocated on first use
	releaseBudget func()

	// The block being received.
	block       int               // -1 before the first page
	reservation *tier.Reservation // nil if the block is not being stored
	reserved    paging.PartSet    // parts that the node does not have yet
	verified    paging.PartSet    // parts that arrived and passed their checksum
	corrupt     bool              // a page failed its checksum

	// The page being received.
	part int
	page []byte
}

// newBlockWriter validates the stream's header and charges one block of buffers to the caller's
// tenant. The caller must call close.
func (p *pagesService) newBlockWriter(
	ctx context.Context,
	caller auth.Caller,
	h *kvtierv1.WritePagesHeader,
) (_ *blockWriter, err error) {
	if h == nil {
		return nil, invalid("the first message of WritePages must be the header")
	}

	w := &blockWriter{hier: p.Hierarchy, counters: &p.counters, firstBlock: int(h.GetFirstBlock()), block: -1}
	w.deadline, _ = ctx.Deadline()
	w.options.Durable = h.GetDurable()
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
	w.buffers = make([][]byte, len(w.layout.Parts))

	// The buffers live on the Go heap but count against the RAM budget.
	var blockBytes int64
	for _, part := range w.parts.All() {
		blockBytes += int64(w.layout.Parts[part].PageBytes)
	}

	if w.releaseBudget, err = p.Attachments.ChargeStaging(caller.Tenant, blockBytes); err != nil {
		return nil, fmt.Errorf("allocate receive buffer: %w", err)
	}
	return w, nil
}

// beginPage returns the buffer for the next page, valid until the next call, or nil if the page is
// not needed. Blocks must arrive in ascending order, their parts in any order.
func (w *blockWriter) beginPage(ctx context.Context, block, part int, bytes uint64) ([]byte, error) {
	switch {
	case block < w.block || block >= len(w.outcomes):
		return nil, fmt.Errorf(
			"got block %d after block %d of %d; blocks must be in range and in ascending order: %w",
			block, w.block, len(w.outcomes), paging.ErrInvalid)
	case part >= len(w.layout.Parts) || !w.layout.PagesAt(w.firstBlock+block, w.parts).Has(part):
		return nil, fmt.Errorf("block %d has no page of part %d in this write: %w", block, part, paging.ErrInvalid)
	case bytes != w.layout.Parts[part].PageBytes:
		return nil, fmt.Errorf("page has %d bytes, but part %q has pages of %d: %w",
			bytes, w.layout.Parts[part].Name, w.layout.Parts[part].PageBytes, paging.ErrInvalid)
	}

	// The first page of a new block ends the previous one, whose buffers are then reused.
	if block != w.block {
		if err := w.commitBlock(ctx); err != nil {
			return nil, err
		}
		if err := w.reserveBlock(ctx, block); err != nil {
			return nil, err
		}
	}

	// Skip a page that the reservation does not need, or that has already arrived.
	w.part = part
	w.page = nil
	if w.reserved.Has(part) && !w.verified.Has(part) {
		if w.buffers[part] == nil {
			w.buffers[part] = make([]byte, bytes)
		}
		w.page = w.buffers[part]
	}
	return w.page, nil
}

// finishPage verifies the current page against the sender's checksum.
func (w *blockWriter) finishPage(sum uint64) {
	w.counters.writtenPageBytes.Add(uint64(len(w.page)))
	if paging.Checksum(w.page) != sum {
		w.corrupt = true
		w.counters.corruptUploads.Add(1)
		return
	}
	w.verified = w.verified.With(w.part)
}

// reserveBlock reserves space for the next block.
func (w *blockWriter) reserveBlock(ctx context.Context, block int) error {
	w.block = block
	reservation, outcomes, _, err := w.hier.Reserve(ctx, tier.ReserveRequest{
		Namespace: w.namespace, Hashes: w.hashes[block : block+1], FirstBlock: w.firstBlock + block,
		Parts: w.parts, Deadline: w.deadline, Durable: w.options.Durable,
	})
	if err != nil {
		return err
	}

	w.outcomes[block] = byte(outcomes[0])
	if reservation != nil {
		w.reservation, w.reserved = reservation, reservation.Parts(0)
	}
	return nil
}

// commitBlock commits the current block if it is complete and intact, and aborts it otherwise.
func (w *blockWriter) commitBlock(ctx context.Context) error {
	// Take the block's state, and reset it for the next one.
	reservation := w.reservation
	block := w.block
	complete := w.verified == w.reserved && !w.corrupt
	corrupt := w.corrupt
	w.reservation = nil
	w.reserved = paging.PartSet{}
	w.verified = paging.PartSet{}
	w.corrupt = false

	// A block is stored whole or not at all. A bad block fails only its own outcome, not the stream.
	switch {
	case reservation == nil:
		return nil
	case corrupt:
		reservation.Abort()
		w.outcomes[block] = byte(paging.OutcomeCorrupt)
		return nil
	case !complete:
		reservation.Abort()
		w.outcomes[block] = byte(paging.OutcomeNotReached)
		return nil
	}

	// Commit takes one source buffer per part, in the order of the parts.
	src := make([][]byte, 0, w.parts.Len())
	for _, part := range w.parts.All() {
		src = append(src, w.buffers[part])
	}

	got, err := reservation.Commit(ctx, []tier.CommitRow{{Row: 0, Src: src}}, w.options)
	reservation.Abort() // does not affect a committed row
	if err != nil {
		return err
	}
	w.outcomes[block] = byte(got[0])
	return nil
}

// close commits the last block, unless the stream was cancelled, and returns an outcome per block.
// It also refunds the charge for the buffers.
func (w *blockWriter) close(ctx context.Context) ([]byte, error) {
	defer w.releaseBudget()
	if err := ctx.Err(); err != nil {
		if w.reservation != nil {
			w.reservation.Abort()
		}
		return nil, err
	}
	return w.outcomes, w.commitBlock(ctx)
}
