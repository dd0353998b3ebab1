package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Transfer tracks a page stream and cancels it if it is idle for too long. Until data starts to
// flow, the circuit breaker treats it like any other call.
type Transfer struct {
	cancel      context.CancelFunc
	idle        *time.Timer
	limit       time.Duration
	parent      *Conn
	breakerCtx  context.Context // ends when the breaker opens
	stopBreaker func() bool     // detaches cancel from breakerCtx
	active      bool            // data has started to flow
}

// lane is a connection for page streams. One reader goroutine cannot saturate a fast network, so
// concurrent streams are spread over two connections.
type lane struct {
	conn    *grpc.ClientConn
	pages   kvtierv1.PagesServiceClient
	streams int // active streams; guarded by streamPlane.mu
}

// streamPlane is the data plane of a remote client. It copies pages to and from private memory over
// gRPC streams, so the node holds no state for its leases and reservations.
type streamPlane struct {
	*Conn
	client *Client

	mu    sync.Mutex
	lanes [2]lane
}

func (l *streamPlane) handshake(ctx context.Context) error {
	// The second lane connects on first use.
	second, err := l.client.cfg.endpoint().Dial()
	if err != nil {
		return err
	}
	l.lanes[0] = lane{conn: l.GRPC, pages: l.Pages}
	l.lanes[1] = lane{conn: second, pages: kvtierv1.NewPagesServiceClient(second)}

	return l.StartRemote(ctx, l.client.cfg.Address)
}

func (l *streamPlane) shutdown() {
	if second := l.lanes[1].conn; second != nil {
		_ = second.Close() // fails only if already closed
	}
}

func (l *streamPlane) freeLease(lease *Lease, _ uint64) {
	if lease.bytes > 0 {
		l.client.buffers.Put(lease.pages, l.client.leasedBytes.Add(-lease.bytes))
	}
}

func (*streamPlane) confirmRelease(context.Context, *Lease) {}

func (*streamPlane) abort(context.Context, *Reservation) error { return nil }

func (l *streamPlane) freeReservation(a *Reservation) { l.client.stagedBytes.Add(-a.staged.bytes) }

// acquireLane returns the least busy healthy lane. The caller must release it.
func (l *streamPlane) acquireLane() *lane {
	l.mu.Lock()
	defer l.mu.Unlock()
	to, second := &l.lanes[0], &l.lanes[1]
	if second.streams < to.streams && second.conn.GetState() != connectivity.TransientFailure {
		to = second
	}
	to.streams++
	return to
}

func (l *streamPlane) releaseLane(from *lane) {
	l.mu.Lock()
	defer l.mu.Unlock()
	from.streams--
}

// StartTransfer starts tracking a page stream and returns the context to run it with. The caller must
// close the Transfer.
func (l *Conn) StartTransfer(ctx context.Context, limit time.Duration) (*Transfer, context.Context) {
	ctx, cancel := context.WithTimeout(ctx, kvstatus.MaxPageStream)
	s := &Transfer{cancel: cancel, limit: limit, parent: l, breakerCtx: l.beginRPC()}
	s.stopBreaker = context.AfterFunc(s.breakerCtx, cancel)
	s.idle = time.AfterFunc(s.limit, cancel)
	return s, ctx
}

// MarkActive suspends the breaker, because other responses can now queue behind page data.
func (s *Transfer) MarkActive() {
	if !s.active {
		s.active = true
		s.parent.transfers.Add(1)
	}
}

// Sent resets the idle timer after a chunk was sent.
func (s *Transfer) Sent() { s.idle.Reset(s.limit) }

// Received records a message from the node and resets the idle timer.
func (s *Transfer) Received() {
	s.parent.responses.Add(1)
	s.MarkActive()
	s.idle.Reset(s.limit)
}

// Close ends the stream. If it had stalled, the node is probed, so that the breaker opens before
// other calls wait just as long.
func (s *Transfer) Close() {
	stalled := !s.idle.Stop()
	s.cancel()
	s.stopBreaker()
	l := s.parent
	if s.active {
		l.transfers.Add(-1)
	}
	l.activeRPCs.Add(-1)
	if stalled {
		l.requireResponse()
	}
}

// Err converts a stream error. ctx is the context that was passed to StartTransfer.
func (s *Transfer) Err(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return ContextError(ctx)
	case s.breakerCtx.Err() != nil:
		return context.Cause(s.breakerCtx) //nolint:contextcheck // the breaker cancelled the stream
	case !Responded(err) && !errors.Is(kvstatus.Err(err), paging.ErrUnavailable):
		return fmt.Errorf("no progress for %v: %w", s.limit, paging.ErrExpired)
	}
	return kvstatus.Err(err)
}

// fetch receives pages into private memory and verifies their checksums.
func (l *streamPlane) fetch(ctx context.Context, r *FetchRequest, _ []byte, rows int) (*Lease, error) {
	first := r.First
	if r.Session != "" {
		var err error
		if rows, err = l.sessionRows(ctx, r); err != nil {
			return nil, err
		}
		first = int(r.From)
	}

	ns := l.client.namespace(r.Namespace)
	if ns == nil {
		return nil, fmt.Errorf("namespace %s was not registered by this client: %w", r.Namespace.Short(), paging.ErrUnknownNamespace)
	}
	parts := r.Parts
	if parts == 0 {
		parts = ns.Layout.AllParts()
	}
	if !ns.Layout.AllParts().Contains(parts) {
		return nil, fmt.Errorf("invalid part set %#x for a layout of %d parts: %w", uint64(parts), len(ns.pageBytes), paging.ErrInvalid)
	}

	// Request only the blocks that fit the memory budget, and report the rest as misses.
	n, bytes := ns.chargeBudget(rows, first, parts, &l.client.leasedBytes, l.client.cfg.PrivateBytes)
	lease := &Lease{Parts: parts, plane: l, counts: &l.client.counts, cols: parts.Len(), bytes: bytes}
	if n < rows {
		lease.Misses = []MissRange{{Block: n, Count: rows - n, Reason: ReasonNoSpace}}
	}
	if n == 0 {
		lease.finish()
		return lease, nil
	}

	in := &Receiver{
		Layout: &ns.Layout, Parts: parts, First: first, Blocks: n, SetMode: r.Mode == ModeSet,
		Alloc: func(size uint64) []byte { return l.client.buffers.Get(size, l.client.leasedBytes.Load()) },
	}
	err := l.readPages(ctx, r, in)
	lease.pages = in.Pages // recycled by finish, even on failure
	l.client.counts.pages.Add(in.ReceivedPages)
	l.client.counts.streamed.Add(in.ReceivedBytes)
	l.client.counts.corrupt.Add(int64(len(in.Corrupt)))
	if err != nil {
		lease.finish()
		return nil, err
	}

	l.completeLease(lease, in)
	return lease, nil
}

// completeLease fills in a lease from a finished stream.
func (l *streamPlane) completeLease(lease *Lease, in *Receiver) {
	lease.Usable = in.Usable
	lease.UsableTokens = in.UsableTokens
	lease.Tiers = decodeEnums[Tier](in.Tiers)
	lease.Misses = append(decodeMisses(in.Misses), lease.Misses...)
	for _, block := range in.Corrupt {
		lease.Misses = append(lease.Misses, MissRange{Block: block, Count: 1, Reason: ReasonCorrupt})
	}

	// Refund the budget of pages that did not arrive. A lease without pages needs no release.
	l.client.leasedBytes.Add(in.ReceivedBytes - lease.bytes)
	lease.bytes = in.ReceivedBytes
	if lease.bytes == 0 {
		lease.finish()
		return
	}
	lease.ID = l.client.lastLeaseID.Add(1)
	lease.Rows = in.Rows
}

// chargeBudget adds as many leading blocks to used as fit within limit, and returns their count and size.
func (n *namespace) chargeBudget(blocks, first int, parts paging.PartSet, used *atomic.Int64, limit int64) (int, int64) {
	for {
		current := used.Load()
		var bytes int64
		count := 0
		for ; count < blocks; count++ {
			more := n.blockBytes(first+count, parts)
			if current+bytes+more > limit {
				break
			}
			bytes += more
		}
		if used.CompareAndSwap(current, current+bytes) {
			return count, bytes
		}
	}
}

// blockBytes returns the total size of the pages at a chain position.
func (n *namespace) blockBytes(position int, parts paging.PartSet) int64 {
	var sum int64
	index := n.Layout.PagesAt(position, parts)
	for part, bytes := range n.pageBytes {
		if index.Has(part) {
			sum += int64(bytes)
		}
	}
	return sum
}

// Receiver assembles the pages of one ReadPages stream. A chunk that does not match the request
// fails the stream. A page with a wrong checksum is left out.
type Receiver struct {
	// The request, set by the caller.
	Layout  *paging.Layout
	Parts   paging.PartSet
	First   int // chain position of the first block
	Blocks  int
	SetMode bool // blocks are independent rather than a prefix
	Alloc   func(size uint64) []byte

	// The result, complete once Receive has returned nil.
	Usable        int
	UsableTokens  int64
	Rows          int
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
	done        uint64
	sum         paging.Hasher

	decodeErr error
}

// readPages runs the ReadPages call for the blocks that in expects.
func (l *streamPlane) readPages(ctx context.Context, r *FetchRequest, in *Receiver) error {
	req := &kvtierv1.ReadPagesRequest{NamespaceId: r.Namespace[:], Parts: uint64(in.Parts), Mode: r.Mode.encode()}
	var err error
	if r.Session != "" {
		req.SessionRange = (&SessionRange{r.Session, r.From, r.From + uint64(in.Blocks)}).encode()
	} else if req.BlockHashes, err = packHashes(r.Hashes[:in.Blocks]); err != nil {
		return err
	} else {
		req.FirstBlock = uint32(r.First)
	}

	lane := l.acquireLane()
	defer l.releaseLane(lane)
	s, streamCtx := l.StartTransfer(ctx, l.client.cfg.CallTimeout)
	defer s.Close()
	stream, err := lane.pages.ReadPages(streamCtx, req, CallOption)
	if err != nil {
		return s.Err(ctx, err)
	}
	return in.Receive(ctx, s, stream)
}

// Receive reads a ReadPages stream, opened with CallOption, to its end.
func (in *Receiver) Receive(ctx context.Context, s *Transfer, stream grpc.ClientStream) error {
	for {
		err := stream.RecvMsg(in) // the codec calls decode
		switch {
		case in.decodeErr != nil:
			return in.decodeErr
		case errors.Is(err, io.EOF):
			return in.finish()
		case err != nil:
			return s.Err(ctx, err)
		}
		s.Received()
	}
}

func (in *Receiver) handleHeader(h *kvtierv1.ReadPagesHeader) error {
	usable, rows := int(h.GetUsableBlocks()), int(h.GetUsableBlocks())
	if in.SetMode {
		rows = in.Blocks
	}
	tiersOK := len(h.GetTiers()) == rows || len(h.GetTiers()) == 0
	if in.Pages != nil || usable > in.Blocks || !tiersOK || paging.PartSet(h.GetParts()) != in.Parts {
		return fmt.Errorf("unexpected header with %d usable blocks, %d tiers, part set %#x: %w", usable, len(h.GetTiers()), h.GetParts(), paging.ErrInvalid)
	}
	in.Usable, in.UsableTokens, in.Rows = usable, int64(h.GetUsableTokens()), rows
	in.Tiers = h.GetTiers()
	in.Misses = h.GetMisses()
	in.Pages = make([]Page, rows*in.Parts.Len())
	return nil
}

// handleChunk copies a chunk's data from r into its page. Chunks must arrive in order, one page at a
// time.
func (in *Receiver) handleChunk(c *kvstatus.Chunk, r io.Reader) error {
	block, part := c.Block, c.Part
	if block >= in.Rows || part >= len(in.Layout.Parts) || !in.Parts.Has(part) {
		return fmt.Errorf("unrequested chunk for block %d part %d: %w", block, part, paging.ErrInvalid)
	}
	// The first chunk of a page allocates its buffer.
	if c.Offset == 0 {
		want := in.Layout.Parts[part].PageBytes
		index := block*in.Parts.Len() + (in.Parts & paging.AllParts(part)).Len()
		if c.PageBytes != want || in.Pages[index].Data != nil || !in.Layout.PagesAt(in.First+block, in.Parts).Has(part) {
			return fmt.Errorf("unexpected or duplicate page of %d bytes for block %d part %d: %w", c.PageBytes, block, part, paging.ErrInvalid)
		}
		in.block, in.part, in.index, in.done = block, part, index, 0
		in.page = in.Alloc(want)
		in.sum.Reset()
	}
	inOrder := in.page != nil && block == in.block && part == in.part && c.Offset == in.done
	if !inOrder || c.Bytes == 0 || c.Bytes > kvstatus.MaxChunkBytes || c.Bytes > uint64(len(in.page))-in.done {
		return fmt.Errorf("chunk of %d bytes at offset %d of block %d part %d is out of order: %w", c.Bytes, c.Offset, block, part, paging.ErrInvalid)
	}
	into := in.page[in.done : in.done+c.Bytes]
	if _, err := io.ReadFull(r, into); err != nil {
		return errMalformed
	}
	_, _ = in.sum.Write(into) // never fails
	in.done += c.Bytes
	if in.done < uint64(len(in.page)) {
		return nil
	}

	// The page is complete. Keep it only if its checksum matches.
	if sum := in.sum.Sum64(); sum == c.Sum {
		in.Pages[in.index] = Page{Data: in.page, Sum: sum}
		in.ReceivedPages++
		in.ReceivedBytes += int64(in.done)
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
	if in.SetMode {
		in.Usable = 0
		for row := range in.Rows {
			if have := in.receivedParts(row); have != 0 && have.Contains(in.Layout.PagesAt(in.First+row, in.Parts)) {
				in.Usable++
			}
		}
		return nil
	}

	// A shorter prefix may need sliding-window pages that were not sent, so recompute it from the layout.
	if usable := in.Layout.UsablePrefix(in.First, in.Usable, in.Parts, in.receivedParts); usable < in.Usable {
		in.Usable, in.Rows = usable, usable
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
