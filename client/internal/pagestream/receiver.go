// Package pagestream receives page contents from gRPC streams, for remote clients.
package pagestream

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// Page is a verified page in private memory.
type Page struct {
	Data     []byte
	Checksum uint64
}

// Receiver assembles the pages of one ReadPages stream. A chunk that does not match the request
// fails the stream. A page with a wrong checksum is left out.
type Receiver struct {
	// The request, set by the caller.
	Layout     *paging.Layout
	Parts      paging.PartSet
	FirstBlock int // chain position of the first block
	Blocks     int
	SetMode    bool                     // blocks are independent rather than a prefix
	Alloc      func(size uint64) []byte // returns the buffer for one page

	// The result, complete once Receive has returned nil.
	UsableBlocks  int
	UsableTokens  int64
	Rows          int // blocks that Pages covers
	Tiers         []byte
	Misses        []*kvtierv1.MissRange // as reported by the node
	Pages         []Page                // row-major, one column per part
	Corrupt       []int                 // the block index of each corrupt page
	ReceivedPages int64
	ReceivedBytes int64

	// The page being received.
	block, part int
	index       int // index in Pages
	page        []byte
	received    uint64 // bytes of page received so far
	sum         paging.Hasher
}

// Receive reads a ReadPages stream to its end.
func (in *Receiver) Receive(
	ctx context.Context,
	transfer *conn.Transfer,
	stream kvtierv1.PagesService_ReadPagesClient,
) error {
	for {
		m, err := stream.Recv()
		switch {
		case errors.Is(err, io.EOF):
			return in.finish()
		case err != nil:
			return transfer.Err(ctx, err)
		}

		if err := in.handle(m); err != nil {
			return err
		}
		transfer.Received()
	}
}

// handle processes one message. It ignores kinds of message that it does not know.
func (in *Receiver) handle(m *kvtierv1.ReadPagesResponse) error {
	switch {
	case m.GetHeader() != nil:
		return in.handleHeader(m.GetHeader())
	case m.GetChunk() != nil:
		return in.handleChunk(m.GetChunk())
	}
	return nil
}

// handleHeader validates the stream's first message against the request and allocates Pages.
func (in *Receiver) handleHeader(h *kvtierv1.ReadPagesHeader) error {
	usable := int(h.GetUsableBlocks())
	rows := int(h.GetUsableBlocks())
	if in.SetMode {
		rows = in.Blocks
	}

	tiersOK := len(h.GetTiers()) == rows || len(h.GetTiers()) == 0
	secondHeader := in.Pages != nil
	if secondHeader || usable > in.Blocks || !tiersOK || !slices.Equal(h.GetParts(), in.Parts.Words()) {
		return fmt.Errorf("unexpected header with %d usable blocks, %d tiers, part set %#x: %w",
			usable, len(h.GetTiers()), h.GetParts(), paging.ErrInvalid)
	}

	in.UsableBlocks = usable
	in.UsableTokens = int64(h.GetUsableTokens())
	in.Rows = rows
	in.Tiers = h.GetTiers()
	in.Misses = h.GetMisses()
	in.Pages = make([]Page, rows*in.Parts.Len())
	return nil
}

// handleChunk copies a chunk's data into its page. Chunks must arrive in order, one page at a time.
func (in *Receiver) handleChunk(c *kvtierv1.PageChunk) error {
	block, part, size := int(c.GetBlock()), int(c.GetPart()), uint64(len(c.GetData()))
	if block >= in.Rows || part >= len(in.Layout.Parts) || !in.Parts.Has(part) {
		return fmt.Errorf("unrequested chunk for block %d part %d: %w", block, part, paging.ErrInvalid)
	}

	// The first chunk of a page allocates its buffer.
	if c.GetOffset() == 0 {
		want := in.Layout.Parts[part].PageBytes
		index := block*in.Parts.Len() + in.Parts.Column(part)
		duplicate := in.Pages[index].Data != nil
		inLayout := in.Layout.PagesAt(in.FirstBlock+block, in.Parts).Has(part)
		if c.GetPageBytes() != want || duplicate || !inLayout {
			return fmt.Errorf("unexpected or duplicate page of %d bytes for block %d part %d: %w",
				c.GetPageBytes(), block, part, paging.ErrInvalid)
		}

		in.block = block
		in.part = part
		in.index = index
		in.received = 0
		in.page = in.Alloc(want)
		in.sum.Reset()
	}

	// The chunk must continue the current page exactly where the last one ended, and stay inside
	// it.
	inOrder := in.page != nil && block == in.block && part == in.part && c.GetOffset() == in.received
	sizeOK := size > 0 && size <= wire.MaxChunkBytes && size <= uint64(len(in.page))-in.received
	if !inOrder || !sizeOK {
		return fmt.Errorf("chunk of %d bytes at offset %d of block %d part %d is out of order: %w",
			size, c.GetOffset(), block, part, paging.ErrInvalid)
	}

	copy(in.page[in.received:], c.GetData())

	// Checksum each chunk as it arrives, which avoids a second pass over the page.
	_, _ = in.sum.Write(c.GetData()) // never fails
	in.received += size
	if in.received < uint64(len(in.page)) {
		return nil
	}

	// The page is complete. Keep it only if its checksum matches.
	if sum := in.sum.Sum64(); sum == c.GetChecksum() {
		in.Pages[in.index] = Page{Data: in.page, Checksum: sum}
		in.ReceivedPages++
		in.ReceivedBytes += int64(in.received)
	} else {
		in.Corrupt = append(in.Corrupt, block)
	}
	in.page = nil
	return nil
}

// finish trims the result to the blocks that arrived intact.
func (in *Receiver) finish() error {
	if in.page != nil {
		return fmt.Errorf("stream ended inside the page of block %d part %d: %w", in.block, in.part, paging.ErrInvalid)
	}

	// In set mode, a block counts only if all of its pages arrived intact.
	if in.SetMode {
		in.UsableBlocks = 0
		for row := range in.Rows {
			have := in.receivedParts(row)
			if !have.IsEmpty() && have.Contains(in.Layout.PagesAt(in.FirstBlock+row, in.Parts)) {
				in.UsableBlocks++
			}
		}
		return nil
	}

	// A corrupt page shortens the prefix. The shorter prefix may need sliding-window pages that were
	// not sent, so recompute its length from the layout.
	usable := in.Layout.UsablePrefix(in.FirstBlock, in.UsableBlocks, in.Parts, in.receivedParts)
	if usable < in.UsableBlocks {
		in.UsableBlocks = usable
		in.Rows = usable
		in.UsableTokens = int64(usable) * int64(in.Layout.BlockTokens)
		in.Tiers = in.Tiers[:min(usable, len(in.Tiers))]
	}
	return nil
}

// receivedParts returns the parts of a row that arrived intact.
func (in *Receiver) receivedParts(row int) paging.PartSet {
	var have paging.PartSet
	for col, part := range in.Parts.All() {
		if in.Pages[row*in.Parts.Len()+col].Data != nil {
			have = have.With(part)
		}
	}
	return have
}
