package client

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// This file implements writing for streamTransport. A reservation is a set of private buffers, with
// one row per reserved block. A commit streams the filled rows to the node.

// stagedPages buffers a remote reservation's pages until they are committed.
type stagedPages struct {
	namespace paging.NamespaceID
	hashes    []paging.BlockHash // all hashes of the request
	first     int                // chain position of hashes[0]
	parent    paging.BlockHash   // of hashes[0]
	handover  bool
	local     bool
	pages     [][]byte // rows × parts; nil where the part has no page
	parts     []int    // part numbers in ascending order
	bytes     int64
}

// reserve allocates private buffers, within Config.StagingBytes for all reservations together.
func (t *streamTransport) reserve(ctx context.Context, res *Reservation, r *ReserveRequest, _ []byte) error {
	c := t.client
	ns := c.namespace(r.Namespace)
	if ns == nil {
		return fmt.Errorf("reserve: namespace %s was not registered by this client: %w",
			r.Namespace.Short(), paging.ErrUnknownNamespace)
	}

	parts := r.Parts
	if parts.IsEmpty() {
		parts = ns.Layout.PartsOfRanks(c.cfg.Ranks)
	}
	if !ns.Layout.AllParts().Contains(parts) || parts.IsEmpty() {
		return fmt.Errorf("reserve: invalid part set %v for a layout of %d parts: %w",
			parts, len(ns.pageBytes), paging.ErrInvalid)
	}

	// The node learns of the write only at the commit, so ask it for its latest purge now.
	if r.BeganAfter != nil {
		res.BeganAfter = *r.BeganAfter
	} else if err := t.Unary(ctx, "reserve", c.cfg.CallTimeout, func(ctx context.Context) error {
		resp, err := t.Pages.Ping(ctx, &kvtierv1.PingRequest{})
		res.BeganAfter = resp.GetLatestPurge()
		return err
	}); err != nil {
		return err
	}

	// Every outcome starts as OutcomeNotReached. Blocks that the node already has are marked first,
	// so that they use no staging memory.
	res.Outcomes = make([]Outcome, len(r.Hashes))
	res.Parts = parts
	res.cols = parts.Len()
	if err := t.markExisting(ctx, r, ns, res); err != nil {
		return err
	}

	staged := &stagedPages{
		namespace: r.Namespace,
		hashes:    slices.Clone(r.Hashes),
		first:     r.FirstBlock,
		parent:    r.Parent,
		handover:  r.Handover,
		local:     r.Local,
	}
	for _, part := range parts.All() {
		staged.parts = append(staged.parts, part)
	}

	// Reserve the remaining blocks in order until the staging budget runs out.
	seen := make(map[paging.BlockHash]struct{}, len(r.Hashes))
	for i, hash := range r.Hashes {
		if _, repeated := seen[hash]; repeated {
			res.Outcomes[i] = OutcomeRepeated
		}

		seen[hash] = struct{}{}
		if res.Outcomes[i] != OutcomeNotReached {
			continue
		}

		count, bytes := ns.chargeBudget(1, r.FirstBlock+i, parts, ModeSet, &c.stagedBytes, c.cfg.StagingBytes)
		if count == 0 {
			res.Outcomes[i] = OutcomeStagingFull
			break
		}

		res.Outcomes[i] = OutcomeReserved
		res.blocks = append(res.blocks, i)
		staged.bytes += bytes
		staged.allocateRow(ns, r.FirstBlock+i)
	}
	res.staged = staged
	return res.activate()
}

// allocateRow allocates the pages of one more row.
func (s *stagedPages) allocateRow(ns *namespace, position int) {
	for _, part := range s.parts {
		var page []byte
		if !ns.Layout.PagesAt(position, paging.PartsOf(part)).IsEmpty() {
			page = make([]byte, ns.pageBytes[part])
		}
		s.pages = append(s.pages, page)
	}
}

// markExisting marks blocks that the node already has, to avoid sending them.
//
// A lookup is conclusive only if every block has a page of every part, and it does not report
// durability. In other cases the commit detects duplicates.
func (t *streamTransport) markExisting(ctx context.Context, r *ReserveRequest, ns *namespace, res *Reservation) error {
	for part := range ns.Layout.Parts {
		spec := &ns.Layout.Parts[part]
		sparse := spec.BlocksPerPage > 1 || spec.LastBlocks > 0
		if r.Durable || (res.Parts.Has(part) && sparse) {
			return nil
		}
	}

	prefix, err := t.client.lookupChain(ctx, r.Namespace, r.Hashes, &kvtierv1.LookupRequest{
		Parts: res.Parts.Words(), Mode: kvtierv1.FetchMode_FETCH_MODE_SET, Uncounted: true,
	})
	if err != nil {
		return fmt.Errorf("reserve: %w", err)
	}

	for i, tier := range prefix.Tiers {
		if tier != TierNone && tier != TierRemote { // only the node can tell whether a peer's copy is enough
			res.Outcomes[i] = OutcomeExists
		}
	}
	return nil
}

// commit sends each run of consecutive blocks in its own WritePages call.
func (t *streamTransport) commit(
	ctx context.Context,
	res *Reservation,
	rows []int,
	_ *CommitOptions,
	req *kvtierv1.CommitRequest,
) ([]byte, error) {
	var outcomes []byte
	for from := 0; from < len(rows); {
		to := from + 1
		for to < len(rows) && res.blocks[rows[to]] == res.blocks[rows[to-1]]+1 {
			to++
		}

		runOutcomes, err := t.writeRun(ctx, res, rows[from:to], req.GetDurable(), req.GetRetention())
		if err != nil {
			return nil, fmt.Errorf("commit: %w", err)
		}
		if len(runOutcomes) != to-from {
			return nil, fmt.Errorf(
				"commit: %d outcomes for %d blocks: %w",
				len(runOutcomes),
				to-from,
				paging.ErrInvalid,
			)
		}
		outcomes = append(outcomes, runOutcomes...)
		from = to
	}
	return outcomes, nil
}

// writeRun sends rows, whose blocks are consecutive, in one WritePages call and returns their
// encoded outcomes.
func (t *streamTransport) writeRun(
	ctx context.Context,
	res *Reservation,
	rows []int,
	durable bool,
	retention *kvtierv1.Retention,
) ([]byte, error) {
	staged := res.staged
	first := res.blocks[rows[0]]
	packed, err := packHashes(staged.hashes[first : first+len(rows)])
	if err != nil {
		return nil, err
	}

	idleTimeout := t.client.cfg.CallTimeout

	// A durable commit is idle while the disk flushes, so allow it the caller's whole deadline.
	if deadline, ok := ctx.Deadline(); ok && durable {
		idleTimeout = max(idleTimeout, time.Until(deadline))
	}

	pc := t.acquirePageConn()
	defer t.releasePageConn(pc)

	transfer, streamCtx := t.StartTransfer(ctx, idleTimeout)
	defer transfer.Close()

	transfer.MarkActive()
	stream, err := pc.pages.WritePages(streamCtx)
	if err != nil {
		return nil, transfer.Err(ctx, err)
	}

	// Send the header and then the pages. io.EOF means that the node has ended the call early.
	parent := paging.ParentOf(staged.parent, staged.hashes, first)
	header := &kvtierv1.WritePagesHeader{
		NamespaceId: staged.namespace[:], BlockHashes: packed, FirstBlock: uint32(staged.first + first),
		Parts: res.Parts.Words(), Durable: durable, Retention: retention, BeganAfter: &res.BeganAfter,
		ParentHash: parent[:], Handover: staged.handover, Local: staged.local,
	}

	err = stream.Send(&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Header{Header: header}})
	for i := 0; err == nil && i < len(rows); i++ {
		err = t.sendRow(transfer, stream, res, rows[i], i)
	}
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, transfer.Err(ctx, err)
	}

	resp, err := stream.CloseAndRecv() // returns the real error if Send returned io.EOF
	if err != nil {
		return nil, transfer.Err(ctx, err)
	}
	transfer.Received()
	return resp.GetOutcomes(), nil
}

// sendRow sends the pages of a row. block is its index within the call.
func (t *streamTransport) sendRow(
	transfer *conn.Transfer,
	stream kvtierv1.PagesService_WritePagesClient,
	res *Reservation,
	row, block int,
) error {
	for col, part := range res.staged.parts {
		page := res.staged.pages[row*res.cols+col]
		if page == nil {
			continue
		}

		// The data is copied, because gRPC may use a message after Send has returned.
		sum := paging.Checksum(page)
		for offset := 0; offset < len(page); offset += wire.MaxChunkBytes {
			chunk := &kvtierv1.PageChunk{
				Block: uint32(block), Part: uint32(part), Offset: uint64(offset), PageBytes: uint64(len(page)),
				Checksum: sum, Data: slices.Clone(page[offset:min(offset+wire.MaxChunkBytes, len(page))]),
			}
			err := stream.Send(&kvtierv1.WritePagesRequest{Message: &kvtierv1.WritePagesRequest_Chunk{Chunk: chunk}})
			if err != nil {
				return err
			}
			transfer.Sent()
		}
		t.client.counts.streamedBytes.Add(int64(len(page)))
	}
	return nil
}
