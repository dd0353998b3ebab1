package rpc

import (
	"bytes"
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/waittime"
)

// This file implements ReadPages and WritePages, which carry page data over gRPC for clients that
// cannot use shared memory. Each page is split into chunks of at most wire.MaxChunkBytes.

// Sizes of the chunks that ReadPages sends. A large chunk is charged to the tenant's request-memory
// budget until it is written, and a small one needs no budget. Sizes in between are avoided, because
// gRPC's buffer for such a message can be many times larger than the charge.
const (
	chunkFieldsBytes   = 128 // room for the rest of the message
	smallChunkBytes    = unchargedRequestBytes - chunkFieldsBytes
	largeChunkBytes    = wire.MaxChunkBytes - chunkFieldsBytes
	minLargeChunkBytes = wire.MaxChunkBytes / 4
)

// streamCounters counts the page traffic of clients that do not use shared memory.
type streamCounters struct {
	readPageBytes    atomic.Uint64
	writtenPageBytes atomic.Uint64
	corruptUploads   atomic.Uint64
}

// admitPageStream returns the caller of a page stream. It requires a deadline, which bounds how
// long a stalled client can hold pins or buffers.
func (p *pagesService) admitPageStream(ctx context.Context) (auth.Caller, error) {
	caller := auth.CallerFrom(ctx)
	deadline, ok := ctx.Deadline()
	if !ok {
		return caller, invalid("a page stream needs a deadline of at most %v", wire.MaxPageStreamDuration)
	}
	if remaining := time.Until(deadline); remaining > wire.MaxPageStreamDuration+time.Minute {
		return caller, invalid("the stream's deadline is in %v; the limit is %v",
			remaining.Round(time.Second), wire.MaxPageStreamDuration)
	}
	return caller, p.Attachments.CheckServing()
}

// ReadPages fetches pages and sends copies of them. They stay pinned until the last one is queued,
// or at most until the call's deadline.
func (p *pagesService) ReadPages(m *kvtierv1.ReadPagesRequest, stream kvtierv1.PagesService_ReadPagesServer) error {
	ctx := stream.Context()
	caller, err := p.admitPageStream(ctx)
	if err != nil {
		return err
	}

	req, err := p.resolveRead(caller, m)
	if err != nil {
		return err
	}

	// A large read is charged to the tenant, under the same limit as a local fetch.
	done, err := p.Attachments.AdmitFetch(caller.Tenant, len(req.Hashes), req.Parts)
	if err != nil {
		return err
	}
	defer done()

	timeout, err := decodeDuration("timeout", m.GetTimeout(), wire.MaxPageStreamDuration, wire.MaxPageStreamDuration)
	if err != nil {
		return err
	}

	// Leave half of the remaining time for sending.
	deadline, _ := ctx.Deadline()
	loadCtx, cancel := context.WithTimeout(ctx, min(timeout, time.Until(deadline)/2))
	defer cancel()

	pages, err := p.Hierarchy.Fetch(loadCtx, *req)
	if err != nil {
		return err
	}
	defer pages.Release()
	p.Tap.ObserveFetch(req, pages.UsableBlocks)

	// Send the header first, so that the client knows which blocks will follow.
	header := &kvtierv1.ReadPagesHeader{
		UsableBlocks: uint32(pages.UsableBlocks),
		UsableTokens: pages.UsableTokens,
		Tiers:        attach.AppendEnums(nil, pages.Tiers),
		Misses:       attach.EncodeMisses(pages.Misses, 0),
		Parts:        pages.Parts.Words(),
	}

	err = stream.Send(&kvtierv1.ReadPagesResponse{Message: &kvtierv1.ReadPagesResponse_Header{Header: header}})
	if err != nil {
		return err
	}

	start := time.Now()
	err = p.sendPages(stream, pages)
	p.Hierarchy.CountReadWait(req.Namespace, waittime.StageNetwork, time.Since(start))
	return err
}

// resolveRead validates a ReadPages request and converts it to a fetch.
func (p *pagesService) resolveRead(
	caller auth.Caller,
	m *kvtierv1.ReadPagesRequest,
) (*tier.FetchRequest, error) {
	mode, err := decodeMode(m.GetMode())
	if err != nil {
		return nil, err
	}

	c, err := p.resolveChain(caller, new(decoder), m, m.GetParts())
	if err != nil {
		return nil, err
	}

	return &tier.FetchRequest{
		SkipHitStats: m.GetUncounted(),
		IsTransfer:   m.GetTransfer(),
		Namespace:    c.namespace,
		Hashes:       c.hashes,
		FirstBlock:   int(m.GetFirstBlock()),
		Parts:        c.parts,
		Mode:         mode,
	}, nil
}

// sendPages sends every pinned page. Each row of pages is a block, and each column a part.
func (p *pagesService) sendPages(stream kvtierv1.PagesService_ReadPagesServer, pages *tier.PinnedPages) error {
	mayUseBudget := true
	for row := range pages.Tiers {
		for column, part := range pages.Parts.All() {
			page := pages.Page(row, column) // nil if the block has no page of this part
			for offset := 0; offset < len(page); {
				size := smallChunkBytes
				if mayUseBudget && len(page)-offset >= minLargeChunkBytes {
					size = largeChunkBytes
				}

				// The data is copied, because gRPC may use a message after Send has returned, when
				// the slot may hold another page.
				chunk := &kvtierv1.PageChunk{
					Block:     uint32(row),
					Part:      uint32(part),
					Offset:    uint64(offset),
					Data:      bytes.Clone(page[offset:min(offset+size, len(page))]),
					PageBytes: uint64(len(page)),
					Checksum:  pages.Slots[row*pages.Columns+column].Checksum,
				}
				err := stream.Send(
					&kvtierv1.ReadPagesResponse{Message: &kvtierv1.ReadPagesResponse_Chunk{Chunk: chunk}},
				)
				switch {
				case err == nil:
					offset += len(chunk.GetData())
				case size == largeChunkBytes && errors.Is(err, paging.ErrUnavailable):
					mayUseBudget = false // the tenant's budget is used up; continue in small chunks
				default:
					return err
				}
			}
			p.counters.readPageBytes.Add(uint64(len(page)))
		}
	}
	return nil
}

// WritePages stores the pages that a remote client sends. A checksum mismatch fails only the
// affected block.
func (p *pagesService) WritePages(stream kvtierv1.PagesService_WritePagesServer) error {
	ctx := stream.Context()
	caller, err := p.admitPageStream(ctx)
	if err != nil {
		return err
	}

	// A stream without any message is rejected below, because it has no header.
	first, err := stream.Recv()
	if err != nil && !errors.Is(err, io.EOF) {
		return err
	}

	refund, err := callFrom(ctx).chargeKept(first)
	if err != nil {
		return err
	}
	defer refund()

	w, err := p.newBlockWriter(caller, first.GetHeader())
	if err != nil {
		return err
	}

	// Close the writer even after a receive error, because that releases its budget.
	receiveErr := receivePages(ctx, w, stream)
	outcomes, closeErr := w.close(ctx)
	if err := errors.Join(receiveErr, closeErr); err != nil {
		return err
	}
	return stream.SendAndClose(&kvtierv1.WritePagesResponse{Outcomes: outcomes})
}

// partialPage is a page being reassembled from chunks.
type partialPage struct {
	block, part uint32
	bytes       uint64 // length of the whole page
	received    uint64 // bytes so far
	dst         []byte // nil if the page is to be discarded
	open        bool   // the page is started and incomplete
}

// receivePages passes the stream's chunks to w until the client closes its side.
func receivePages(ctx context.Context, w *blockWriter, stream kvtierv1.PagesService_WritePagesServer) error {
	var page partialPage
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			if page.open {
				return invalid("the stream ended inside a page: block %d part %d has %d of %d bytes",
					page.block, page.part, page.received, page.bytes)
			}
			return nil
		}
		if err != nil {
			return err
		}

		c := m.GetChunk()
		if c == nil {
			return invalid("expected a chunk after the WritePages header")
		}
		if err := page.addChunk(ctx, w, c); err != nil {
			return err
		}
	}
}

// addChunk appends one chunk. A page's chunks must be contiguous and in order.
func (p *partialPage) addChunk(ctx context.Context, w *blockWriter, c *kvtierv1.PageChunk) error {
	samePage := c.GetBlock() == p.block && c.GetPart() == p.part && c.GetPageBytes() == p.bytes
	continuesPage := p.open && samePage && c.GetOffset() == p.received

	switch {
	case len(c.GetData()) == 0 || len(c.GetData()) > wire.MaxChunkBytes:
		return invalid("a chunk of %d bytes, want 1 to %d", len(c.GetData()), wire.MaxChunkBytes)
	case c.GetOffset() == 0:
		// Offset 0 starts a new page. The writer returns no buffer if it does not need the page,
		// whose chunks are then only counted.
		dst, err := w.beginPage(ctx, int(c.GetBlock()), int(c.GetPart()), c.GetPageBytes())
		if err != nil {
			return err
		}
		*p = partialPage{block: c.GetBlock(), part: c.GetPart(), bytes: c.GetPageBytes(), dst: dst, open: true}
	case !continuesPage:
		return invalid("chunk of block %d part %d at offset %d does not continue the current page",
			c.GetBlock(), c.GetPart(), c.GetOffset())
	}

	if p.received+uint64(len(c.GetData())) > p.bytes {
		return invalid("block %d part %d exceeds its declared %d bytes", p.block, p.part, p.bytes)
	}
	if p.dst != nil {
		copy(p.dst[p.received:], c.GetData())
	}

	p.received += uint64(len(c.GetData()))
	if p.received < p.bytes {
		return nil
	}

	// The page is complete. Its last chunk carries the checksum.
	p.open = false
	if p.dst == nil {
		return nil
	}
	w.finishPage(c.GetChecksum())
	return nil
}
