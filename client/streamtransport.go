package client

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/client/internal/pagestream"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// streamTransport is the transport of a remote client. It copies pages to and from private memory
// over gRPC streams, so the node holds no state for its leases and reservations.
type streamTransport struct {
	*conn.Conn
	client *Client

	mu        sync.Mutex
	pageConns [2]pageConn
}

// pageConn is a connection for page streams. One reader goroutine cannot saturate a fast network, so
// concurrent streams are spread over two connections.
type pageConn struct {
	conn    *grpc.ClientConn
	pages   kvtierv1.PagesServiceClient
	streams int // active streams; guarded by streamTransport.mu
}

// handshake creates the second connection and checks that the node responds on the first.
func (t *streamTransport) handshake(ctx context.Context) error {
	// The second connection is established on first use.
	second, err := t.client.cfg.endpoint().Dial()
	if err != nil {
		return err
	}
	t.pageConns[0] = pageConn{conn: t.GRPC, pages: t.Pages}
	t.pageConns[1] = pageConn{conn: second, pages: kvtierv1.NewPagesServiceClient(second)}

	return t.ProbeAndMonitor(ctx, t.client.cfg.Address)
}

func (t *streamTransport) shutdown() {
	if second := t.pageConns[1].conn; second != nil {
		_ = second.Close() // fails only if already closed
	}
}

// freeLease recycles the lease's buffers and returns their size to the memory budget.
func (t *streamTransport) freeLease(lease *Lease, _ uint64) {
	if lease.bytes > 0 {
		t.client.buffers.Put(lease.pages, t.client.leasedBytes.Add(-lease.bytes))
	}
}

// confirmRelease does nothing, because the node does not know about remote leases.
func (*streamTransport) confirmRelease(context.Context, *Lease) {}

// abort does nothing, because the node does not know about remote reservations.
func (*streamTransport) abort(context.Context, *Reservation) error { return nil }

func (t *streamTransport) freeReservation(res *Reservation) {
	t.client.stagedBytes.Add(-res.staged.bytes)
}

// acquirePageConn returns the least busy healthy connection. The caller must release it.
func (t *streamTransport) acquirePageConn() *pageConn {
	t.mu.Lock()
	defer t.mu.Unlock()
	best, second := &t.pageConns[0], &t.pageConns[1]
	if second.streams < best.streams && second.conn.GetState() != connectivity.TransientFailure {
		best = second
	}
	best.streams++
	return best
}

func (t *streamTransport) releasePageConn(pc *pageConn) {
	t.mu.Lock()
	defer t.mu.Unlock()
	pc.streams--
}

// fetch receives pages into private memory and verifies their checksums.
func (t *streamTransport) fetch(ctx context.Context, r *FetchRequest, _ []byte) (*Lease, error) {
	first, rows := r.FirstBlock, len(r.Hashes)

	// The client allocates the pages itself, so it needs the layout to know their sizes.
	ns := t.client.namespace(r.Namespace)
	if ns == nil {
		return nil, fmt.Errorf("namespace %s was not registered by this client: %w",
			r.Namespace.Short(), paging.ErrUnknownNamespace)
	}

	parts := r.Parts
	if parts.IsEmpty() {
		parts = ns.Layout.AllParts()
	}
	if !ns.Layout.AllParts().Contains(parts) {
		return nil, fmt.Errorf("invalid part set %v for a layout of %d parts: %w",
			parts, len(ns.pageBytes), paging.ErrInvalid)
	}

	// Request only the blocks that fit the memory budget, and report the rest as misses.
	limit := t.client.cfg.ReadBufferBytes
	fittingBlocks, bytes := ns.chargeBudget(rows, first, parts, r.Mode, &t.client.leasedBytes, limit)
	lease := &Lease{Parts: parts, transport: t, counts: &t.client.counts, cols: parts.Len(), bytes: bytes}
	if fittingBlocks < rows {
		lease.Misses = []MissRange{{Block: fittingBlocks, Count: rows - fittingBlocks, Reason: ReasonNoSpace}}
	}
	if fittingBlocks == 0 {
		lease.finish()
		return lease, nil
	}

	// Receive the pages into pooled buffers. The lease owns them from here on, and finishing it
	// also refunds the budget.
	receiver := &pagestream.Receiver{
		Layout: &ns.Layout, Parts: parts, FirstBlock: first, Blocks: fittingBlocks, SetMode: r.Mode == ModeSet,
		Alloc: func(size uint64) []byte { return t.client.buffers.Get(size, t.client.leasedBytes.Load()) },
	}

	err := t.readPages(ctx, r, receiver)
	lease.pages = receiver.Pages // recycled by finish, even on failure
	t.client.counts.pages.Add(receiver.ReceivedPages)
	t.client.counts.streamedBytes.Add(receiver.ReceivedBytes)
	t.client.counts.corruptPages.Add(int64(len(receiver.Corrupt)))
	if err != nil {
		lease.finish()
		return nil, err
	}

	t.completeLease(lease, receiver)
	return lease, nil
}

// completeLease fills in a lease from a finished stream.
func (t *streamTransport) completeLease(lease *Lease, receiver *pagestream.Receiver) {
	lease.UsableBlocks = receiver.UsableBlocks
	lease.UsableTokens = receiver.UsableTokens
	lease.Tiers = decodeEnums[Tier](receiver.Tiers)
	lease.Misses = append(decodeMisses(receiver.Misses), lease.Misses...)
	for _, block := range receiver.Corrupt {
		lease.Misses = append(lease.Misses, MissRange{Block: block, Count: 1, Reason: ReasonCorrupt})
	}

	// Refund the budget of pages that did not arrive. A lease without pages needs no release.
	t.client.leasedBytes.Add(receiver.ReceivedBytes - lease.bytes)
	lease.bytes = receiver.ReceivedBytes
	if lease.bytes == 0 {
		lease.finish()
		return
	}
	lease.ID = t.client.lastLeaseID.Add(1)
	lease.Rows = receiver.Rows
}

// loadTimeout returns how long the node may load pages for r. The stream is silent meanwhile, and fails after
// CallTimeout of silence, so the node must give up before that. A hung disk then causes misses, and no error.
func (t *streamTransport) loadTimeout(r *FetchRequest) time.Duration {
	limit := min(t.client.cfg.CallTimeout/10*9, wire.MaxPageStreamDuration)
	if r.Timeout > 0 {
		return min(r.Timeout, limit)
	}
	return limit
}

// readPages runs the ReadPages call for the blocks that receiver expects.
func (t *streamTransport) readPages(ctx context.Context, r *FetchRequest, receiver *pagestream.Receiver) error {
	req := &kvtierv1.ReadPagesRequest{NamespaceId: r.Namespace[:], Parts: receiver.Parts.Words(), Mode: r.Mode.encode()}
	req.Timeout = conn.EncodeDuration(t.loadTimeout(r))
	var err error
	if req.BlockHashes, err = packHashes(r.Hashes[:receiver.Blocks]); err != nil {
		return err
	}
	req.FirstBlock = uint32(r.FirstBlock)

	pc := t.acquirePageConn()
	defer t.releasePageConn(pc)

	transfer, streamCtx := t.StartTransfer(ctx, t.client.cfg.CallTimeout)
	defer transfer.Close()

	stream, err := pc.pages.ReadPages(streamCtx, req)
	if err != nil {
		return transfer.Err(ctx, err)
	}
	return receiver.Receive(ctx, transfer, stream)
}
