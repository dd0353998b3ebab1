package client

import (
	"context"
	"fmt"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/client/internal/pagestream"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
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
func (p *streamTransport) handshake(ctx context.Context) error {
	// The second connection is established on first use.
	second, err := p.client.cfg.endpoint().Dial()
	if err != nil {
		return err
	}
	p.pageConns[0] = pageConn{conn: p.GRPC, pages: p.Pages}
	p.pageConns[1] = pageConn{conn: second, pages: kvtierv1.NewPagesServiceClient(second)}

	return p.ProbeAndMonitor(ctx, p.client.cfg.Address)
}

func (p *streamTransport) shutdown() {
	if second := p.pageConns[1].conn; second != nil {
		_ = second.Close() // fails only if already closed
	}
}

// freeLease recycles the lease's buffers and returns their size to the memory budget.
func (p *streamTransport) freeLease(lease *Lease, _ uint64) {
	if lease.bytes > 0 {
		p.client.buffers.Put(lease.pages, p.client.leasedBytes.Add(-lease.bytes))
	}
}

// confirmRelease does nothing, because the node does not know about remote leases.
func (*streamTransport) confirmRelease(context.Context, *Lease) {}

// abort does nothing, because the node does not know about remote reservations.
func (*streamTransport) abort(context.Context, *Reservation) error { return nil }

func (p *streamTransport) freeReservation(res *Reservation) {
	p.client.stagedBytes.Add(-res.staged.bytes)
}

// acquirePageConn returns the least busy healthy connection. The caller must release it.
func (p *streamTransport) acquirePageConn() *pageConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	best, second := &p.pageConns[0], &p.pageConns[1]
	if second.streams < best.streams && second.conn.GetState() != connectivity.TransientFailure {
		best = second
	}
	best.streams++
	return best
}

func (p *streamTransport) releasePageConn(l *pageConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	l.streams--
}

// fetch receives pages into private memory and verifies their checksums.
func (p *streamTransport) fetch(ctx context.Context, r *FetchRequest, _ []byte, rows int) (*Lease, error) {
	first := r.FirstBlock
	if r.Session != "" {
		var err error
		if rows, err = p.sessionRows(ctx, r); err != nil {
			return nil, err
		}
		first = int(r.From)
	}

	// The client allocates the pages itself, so it needs the layout to know their sizes.
	ns := p.client.namespace(r.Namespace)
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
	affordable, bytes := ns.chargeBudget(
		rows,
		first,
		parts,
		r.Mode,
		&p.client.leasedBytes,
		p.client.cfg.ReadBufferBytes,
	)
	lease := &Lease{Parts: parts, transport: p, counts: &p.client.counts, cols: parts.Len(), bytes: bytes}
	if affordable < rows {
		lease.Misses = []MissRange{{Block: affordable, Count: rows - affordable, Reason: ReasonNoSpace}}
	}
	if affordable == 0 {
		lease.finish()
		return lease, nil
	}

	// Receive the pages into pooled buffers. The lease owns them from here on, and finishing it
	// also refunds the budget.
	receiver := &pagestream.Receiver{
		Layout: &ns.Layout, Parts: parts, FirstBlock: first, Blocks: affordable, SetMode: r.Mode == ModeSet,
		Alloc: func(size uint64) []byte { return p.client.buffers.Get(size, p.client.leasedBytes.Load()) },
	}

	err := p.readPages(ctx, r, receiver)
	lease.pages = receiver.Pages // recycled by finish, even on failure
	p.client.counts.pages.Add(receiver.ReceivedPages)
	p.client.counts.streamed.Add(receiver.ReceivedBytes)
	p.client.counts.corrupt.Add(int64(len(receiver.Corrupt)))
	if err != nil {
		lease.finish()
		return nil, err
	}

	p.completeLease(lease, receiver)
	return lease, nil
}

// completeLease fills in a lease from a finished stream.
func (p *streamTransport) completeLease(lease *Lease, receiver *pagestream.Receiver) {
	lease.UsableBlocks = receiver.UsableBlocks
	lease.UsableTokens = receiver.UsableTokens
	lease.Tiers = decodeEnums[Tier](receiver.Tiers)
	lease.Misses = append(decodeMisses(receiver.Misses), lease.Misses...)
	for _, block := range receiver.Corrupt {
		lease.Misses = append(lease.Misses, MissRange{Block: block, Count: 1, Reason: ReasonCorrupt})
	}

	// Refund the budget of pages that did not arrive. A lease without pages needs no release.
	p.client.leasedBytes.Add(receiver.ReceivedBytes - lease.bytes)
	lease.bytes = receiver.ReceivedBytes
	if lease.bytes == 0 {
		lease.finish()
		return
	}
	lease.ID = p.client.lastLeaseID.Add(1)
	lease.Rows = receiver.Rows
}

// readPages runs the ReadPages call for the blocks that receiver expects.
func (p *streamTransport) readPages(ctx context.Context, r *FetchRequest, receiver *pagestream.Receiver) error {
	req := &kvtierv1.ReadPagesRequest{NamespaceId: r.Namespace[:], Parts: receiver.Parts.Words(), Mode: r.Mode.encode()}
	req.PrefillTokensPerSecond = p.client.cfg.fetchPrefillRate(r.ForceLoad)
	var err error
	if r.Session != "" {
		req.SessionRange = (&SessionRange{r.Session, r.From, r.From + uint64(receiver.Blocks)}).encode()
	} else if req.BlockHashes, err = packHashes(r.Hashes[:receiver.Blocks]); err != nil {
		return err
	} else {
		req.FirstBlock = uint32(r.FirstBlock)
	}

	pc := p.acquirePageConn()
	defer p.releasePageConn(pc)

	transfer, streamCtx := p.StartTransfer(ctx, p.client.cfg.CallTimeout)
	defer transfer.Close()

	stream, err := pc.pages.ReadPages(streamCtx, req, pagestream.CallOption)
	if err != nil {
		return transfer.Err(ctx, err)
	}
	return receiver.Receive(ctx, transfer, stream)
}

// sessionRows returns the length of the requested session range, querying the node if it is
// open-ended.
func (p *streamTransport) sessionRows(ctx context.Context, r *FetchRequest) (int, error) {
	if r.To != 0 {
		return int(min(r.To-r.From, paging.MaxCallBlocks+1)), nil // the node rejects an oversized range
	}

	var resp *kvtierv1.GetSessionResponse
	err := p.Unary(ctx, "session", p.client.cfg.CallTimeout, func(ctx context.Context) (err error) {
		resp, err = p.Sessions.GetSession(ctx, &kvtierv1.GetSessionRequest{Session: r.Session})
		return err
	})
	if err != nil {
		return 0, err
	}

	if blocks := resp.GetSession().GetBlocks(); blocks > r.From {
		return int(min(blocks-r.From, paging.MaxCallBlocks)), nil
	}
	return 0, fmt.Errorf("session %q has no blocks from %d on: %w", r.Session, r.From, paging.ErrNotFound)
}
