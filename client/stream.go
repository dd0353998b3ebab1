package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// pageStream bounds a stream of pages: by its caller's context, by the most
// that a node allows, and by the time between two pieces. Until pages are on their
// way it is a call like others, which ends when the node falls silent.
type pageStream struct {
	cancel  context.CancelFunc
	idle    *time.Timer
	limit   time.Duration
	link    *link
	lane    *lane
	tripped context.Context // of the link
	free    func() bool     // from tripped
	carries bool            // pages are on their way
}

// lane is a connection for streams of pages. One reader cannot keep up with a fast
// network, so a stream that begins while another runs has a connection of its own.
type lane struct {
	conn    *grpc.ClientConn // nil: there is none
	pages   kvtierv1.PagesServiceClient
	streams int // that run; guarded by link.mu
}

// widen adds the second lane, which connects when it is used first.
func (l *link) widen() error {
	conn, err := l.client.dial()
	if err != nil {
		return fmt.Errorf("connect: %w (%w)", err, paging.ErrInvalid)
	}
	l.lanes[1].conn, l.lanes[1].pages = conn, kvtierv1.NewPagesServiceClient(conn)
	return nil
}

// enter begins a stream on the lane with fewer of them that can be used.
func (l *link) enter() *lane {
	l.mu.Lock()
	defer l.mu.Unlock()
	to, second := &l.lanes[0], &l.lanes[1]
	if second.conn != nil && second.streams < to.streams && second.conn.GetState() != connectivity.TransientFailure {
		to = second
	}
	to.streams++
	return to
}

func (l *link) leave(from *lane) {
	l.mu.Lock()
	defer l.mu.Unlock()
	from.streams--
}

// pageStream begins a stream of pages that ends when it stands still for limit.
func (l *link) pageStream(ctx context.Context, limit time.Duration) (*pageStream, context.Context) {
	ctx, cancel := context.WithTimeout(ctx, kvstatus.MaxPageStream)
	s := &pageStream{cancel: cancel, limit: limit, link: l, lane: l.enter(), tripped: l.begin()}
	s.free = context.AfterFunc(s.tripped, cancel)
	s.idle = time.AfterFunc(s.limit, cancel)
	return s, ctx
}

// carry says that pages are on their way: how long other answers take says nothing
// of the node from here on.
func (s *pageStream) carry() {
	if !s.carries {
		s.carries = true
		s.link.carrying.Add(1)
	}
}

// sent says that a piece was taken, came that one arrived.
func (s *pageStream) sent() { s.idle.Reset(s.limit) }

func (s *pageStream) came() {
	s.link.heard.Add(1)
	s.carry()
	s.idle.Reset(s.limit)
}

// close ends the stream. If it stood still the watch asks the node for a sign of life:
// without one the breaker opens, and no other call waits as long.
func (s *pageStream) close() {
	stood := !s.idle.Stop()
	s.cancel()
	s.free()
	l := s.link
	l.leave(s.lane)
	if s.carries {
		l.carrying.Add(-1)
	}
	l.asked.Add(-1)
	if stood {
		l.doubt()
	}
}

// err names why the stream of a caller with ctx failed.
func (s *pageStream) err(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return contextError(ctx)
	case s.tripped.Err() != nil:
		return context.Cause(s.tripped) //nolint:contextcheck // the breaker, or the end of the link, ended the stream
	case !answered(err) && !errors.Is(kvstatus.Err(err), paging.ErrUnavailable):
		return fmt.Errorf("no progress for %v: %w", s.limit, paging.ErrExpired)
	}
	return kvstatus.Err(err)
}

// fetchBytes is Fetch for a client that is not co-located: the pages are
// received into memory of this process and verified there. rows are the blocks it names.
func (l *link) fetchBytes(ctx context.Context, r *FetchRequest, rows int) (*Lease, error) {
	ns := l.client.namespace(r.Namespace)
	if ns == nil {
		return nil, fmt.Errorf("fetch: namespace %s was not registered by this client: %w", r.Namespace.Short(), paging.ErrUnknownNamespace)
	}
	parts := r.Parts
	if parts == 0 {
		parts = ns.Layout.AllParts()
	}
	if !ns.Layout.AllParts().Contains(parts) {
		return nil, fmt.Errorf("fetch: part set %#x of a layout of %d parts: %w", uint64(parts), len(ns.pageBytes), paging.ErrInvalid)
	}
	first := r.First
	if r.Session != "" {
		first = int(r.From)
	}
	n, bytes := ns.fit(rows, first, parts, &l.client.private, l.client.cfg.PrivateBytes)
	lease := &Lease{Parts: parts, link: l, cols: parts.Len(), bytes: bytes}
	if n < rows {
		lease.Misses = []MissRange{{Block: n, Count: rows - n, Reason: ReasonNoSpace}}
	}
	if n == 0 {
		lease.finish()
		return lease, nil
	}
	in := &incoming{lease: lease, ns: ns, first: first, names: n, set: r.Mode == ModeSet}
	if err := in.receive(ctx, r); err != nil {
		lease.finish()
		return nil, fmt.Errorf("fetch: %w", err)
	}
	lease.settle()
	return lease, nil
}

// settle gives back the room of pages that did not come. A lease without a page holds
// nothing.
func (l *Lease) settle() {
	held := int64(0)
	for _, p := range l.own {
		held += int64(len(p.data))
	}
	l.link.client.private.Add(held - l.bytes)
	if l.bytes = held; held == 0 {
		l.ID, l.Rows = 0, 0
		l.finish()
	}
}

// fit is the number of leading blocks, of n from position first on, whose pages
// fit what most leaves of used, to which their bytes are added.
func (n *namespace) fit(blocks, first int, parts paging.PartSet, used *atomic.Int64, most int64) (int, int64) {
	for {
		was := used.Load()
		var bytes int64
		count := 0
		for ; count < blocks; count++ {
			more := n.blockBytes(first+count, parts)
			if was+bytes+more > most {
				break
			}
			bytes += more
		}
		if used.CompareAndSwap(was, was+bytes) {
			return count, bytes
		}
	}
}

// blockBytes is the size of the pages that lie at one position.
func (n *namespace) blockBytes(position int, parts paging.PartSet) int64 {
	var sum int64
	at := n.Layout.PagesAt(position, parts)
	for part, bytes := range n.pageBytes {
		if at.Has(part) {
			sum += int64(bytes)
		}
	}
	return sum
}

// incoming receives the pages of one Fetch. What the node sends is checked
// against what was asked: a piece that does not fit ends the fetch, a page whose
// checksum is wrong is left out.
type incoming struct {
	lease *Lease
	ns    *namespace
	first int
	names int
	set   bool

	// the page being received
	block, part int
	at          int // index in lease.own
	page        []byte
	done        uint64
	sum         paging.Hasher
	corrupt     []int // blocks

	fault error // what decode found
}

func (in *incoming) receive(ctx context.Context, r *FetchRequest) error {
	l := in.lease.link
	req := &kvtierv1.ReadPagesRequest{NamespaceId: r.Namespace[:], Parts: uint64(in.lease.Parts), Mode: r.Mode.wire()}
	var err error
	if r.Session != "" {
		req.SessionRange = (&SessionRange{r.Session, r.From, r.From + uint64(in.names)}).wire()
	} else if req.BlockHashes, err = pack(r.Names[:in.names]); err != nil {
		return err
	} else {
		req.FirstBlock = uint32(r.First)
	}
	s, bounded := l.pageStream(ctx, l.client.cfg.CallTimeout)
	defer s.close()
	stream, err := s.lane.pages.ReadPages(bounded, req, pageCall)
	if err != nil {
		return s.err(ctx, err)
	}
	for {
		err := stream.RecvMsg(in) // pageCodec calls in.decode
		switch {
		case in.fault != nil:
			return in.fault
		case errors.Is(err, io.EOF):
			return in.end()
		case err != nil:
			return s.err(ctx, err)
		}
		s.came()
	}
}

func (in *incoming) header(h *kvtierv1.ReadPagesHeader) error {
	l := in.lease
	usable, rows := int(h.GetUsableBlocks()), int(h.GetUsableBlocks())
	if in.set {
		rows = in.names
	}
	if l.own != nil || usable > in.names || len(h.GetTiers()) != rows && len(h.GetTiers()) != 0 || paging.PartSet(h.GetParts()) != l.Parts {
		return fmt.Errorf("header of %d usable blocks, %d tiers, part set %#x: %w", usable, len(h.GetTiers()), h.GetParts(), paging.ErrInvalid)
	}
	l.Usable, l.UsableTokens, l.Rows = usable, int64(h.GetUsableTokens()), rows
	l.Tiers = octets[Tier](h.GetTiers())
	l.Misses = append(misses(h.GetMisses()), l.Misses...)
	l.own = make([]private, rows*l.cols)
	if rows > 0 {
		l.ID = l.link.client.local.Add(1)
	}
	return nil
}

// piece adds a piece, whose bytes come from r, to its page. Pages come whole, one
// after another.
func (in *incoming) piece(c *kvstatus.Chunk, r io.Reader) error {
	block, part := c.Block, c.Part
	if block >= in.lease.Rows || part >= len(in.ns.pageBytes) || !in.lease.Parts.Has(part) {
		return fmt.Errorf("piece of block %d part %d, which was not asked for: %w", block, part, paging.ErrInvalid)
	}
	if c.Offset == 0 {
		want := in.ns.pageBytes[part]
		at := block*in.lease.cols + (in.lease.Parts & paging.AllParts(part)).Len()
		if c.PageBytes != want || in.lease.own[at].data != nil || !in.ns.Layout.PagesAt(in.first+block, in.lease.Parts).Has(part) {
			return fmt.Errorf("page of %d bytes for block %d part %d, unasked or twice: %w", c.PageBytes, block, part, paging.ErrInvalid)
		}
		in.block, in.part, in.at, in.done = block, part, at, 0
		in.page = in.lease.link.client.spare.take(want, in.lease.link.client.private.Load())
		in.sum.Reset()
	}
	if in.page == nil || block != in.block || part != in.part || c.Offset != in.done || c.Bytes == 0 ||
		c.Bytes > kvstatus.MaxChunkBytes || c.Bytes > uint64(len(in.page))-in.done {
		return fmt.Errorf("piece of %d bytes at %d of block %d part %d out of order: %w", c.Bytes, c.Offset, block, part, paging.ErrInvalid)
	}
	into := in.page[in.done : in.done+c.Bytes]
	if _, err := io.ReadFull(r, into); err != nil {
		return errWire
	}
	_, _ = in.sum.Write(into) // never fails
	in.done += c.Bytes
	if in.done < uint64(len(in.page)) {
		return nil
	}
	counts := &in.lease.link.client.counts
	if sum := in.sum.Sum64(); sum == c.Sum {
		in.lease.own[in.at] = private{data: in.page, sum: sum}
		counts.pages.Add(1)
		counts.streamed.Add(int64(in.done))
	} else {
		in.corrupt = append(in.corrupt, block)
		counts.corrupt.Add(1)
	}
	in.page = nil
	return nil
}

// end cuts the lease to what arrived whole.
func (in *incoming) end() error {
	if in.page != nil {
		return fmt.Errorf("stream ended inside the page of block %d part %d: %w", in.block, in.part, paging.ErrInvalid)
	}
	l := in.lease
	for _, block := range in.corrupt {
		l.Misses = append(l.Misses, MissRange{Block: block, Count: 1, Reason: ReasonCorrupt})
	}
	if in.set {
		l.Usable = 0
		for row := range l.Rows {
			if have := in.have(row); have != 0 && have.Contains(in.ns.Layout.PagesAt(in.first+row, l.Parts)) {
				l.Usable++
			}
		}
		return nil
	}
	if usable := in.ns.Layout.UsablePrefix(in.first, l.Usable, l.Parts, in.have); usable < l.Usable {
		l.Usable, l.Rows = usable, usable
		l.UsableTokens = int64(usable) * int64(in.ns.Layout.BlockTokens)
		if len(l.Tiers) > usable {
			l.Tiers = l.Tiers[:usable]
		}
	}
	return nil
}

// have is the set of the parts of a row that arrived.
func (in *incoming) have(row int) paging.PartSet {
	var have paging.PartSet
	col := 0
	for part := range in.ns.pageBytes {
		if !in.lease.Parts.Has(part) {
			continue
		}
		if in.lease.own[row*in.lease.cols+col].data != nil {
			have = have.With(part)
		}
		col++
	}
	return have
}
