package client

import (
	"context"
	"crypto/rand"
	"fmt"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// This file implements writing for shmTransport. Reserve allocates slots in the staging area, which is
// shared memory that the client may write. The caller fills the slots, and Commit has the node copy
// them into the cache.

// reserve requests slots in the shared staging area.
func (t *shmTransport) reserve(ctx context.Context, res *Reservation, r *ReserveRequest, packed []byte) error {
	timeout := t.client.cfg.CallTimeout + r.Timeout
	if r.Timeout == 0 {
		timeout += wire.DefaultReserveTimeout
	}

	req := &kvtierv1.ReserveRequest{
		Attachment: t.id, NamespaceId: r.Namespace[:], BlockHashes: packed, FirstBlock: uint32(r.FirstBlock),
		Parts: r.Parts.Words(), Ttl: conn.EncodeDuration(r.TTL), Timeout: conn.EncodeDuration(r.Timeout),
		Reservation: make([]byte, wire.AttachmentBytes), Durable: r.Durable, BeganAfter: r.BeganAfter,
		ParentHash: r.Parent[:], Handover: r.Handover, Local: r.Local,
	}

	if r.Region != nil {
		if len(r.Blocks) != len(r.Hashes) || r.Region.transport != t {
			return fmt.Errorf("reserve: %d region blocks for %d hashes, or the region's attachment has ended: %w",
				len(r.Blocks), len(r.Hashes), paging.ErrInvalid)
		}
		req.RegionId = r.Region.ID
		req.RegionBlocks = packIndexes(r.Blocks)
	}

	// The client chooses the token, so that it can abort even if the response is lost.
	_, _ = rand.Read(req.Reservation) // never fails
	var resp *kvtierv1.ReserveResponse
	noResponse := false
	err := t.Unary(ctx, "reserve", timeout, func(ctx context.Context) (err error) {
		resp, err = t.Pages.Reserve(ctx, req)
		noResponse = !conn.IsNodeResponse(err)
		return err
	})
	if err != nil && noResponse {
		t.abandonReservation(res, req.GetReservation())
	}
	if err != nil {
		return err
	}

	// The node now has a reservation. If the response cannot be used, abort it so that the staging
	// space is not tied up until it expires.
	res.Outcomes = decodeEnums[Outcome](resp.GetOutcomes())
	res.InFlightFor = resp.GetInFlightFor().AsDuration()
	res.BeganAfter = resp.GetBeganAfter()
	res.token = resp.GetReservation()
	res.slots = resp.GetSlots()
	if res.Parts, err = paging.PartSetFromWords(resp.GetParts()); err == nil {
		err = t.acceptReservation(ctx, res, t.client.namespace(r.Namespace), len(r.Hashes))
	}
	if err != nil {
		if len(res.token) == wire.AttachmentBytes {
			_ = t.abort(t.Ctx, res) //nolint:contextcheck // best effort, even if ctx has ended
		}
		return fmt.Errorf("reserve: %w", err)
	}
	return nil
}

// acceptReservation validates the response to Reserve, references its staging memory and activates it.
func (t *shmTransport) acceptReservation(ctx context.Context, res *Reservation, ns *namespace, blockCount int) error {
	if len(res.Outcomes) != blockCount {
		return fmt.Errorf("%d outcomes for %d blocks: %w", len(res.Outcomes), blockCount, paging.ErrInvalid)
	}

	// Each reserved block becomes a row, and the slot table must have one slot per row and part.
	for i, o := range res.Outcomes {
		if o == OutcomeReserved {
			res.blocks = append(res.blocks, i)
		}
	}

	res.cols = res.Parts.Len()
	want := len(res.blocks) * res.cols * paging.SlotBytes
	canCommit := want > 0 && len(res.token) == wire.AttachmentBytes
	if len(res.slots) != want || (len(res.blocks) > 0 && !canCommit) {
		return fmt.Errorf("malformed slot table: %d bytes for %d rows of %d parts: %w",
			len(res.slots), len(res.blocks), res.cols, paging.ErrInvalid)
	}

	if err := ns.checkLengths(res.slots, res.Parts); err != nil {
		return err
	}

	// The reference keeps the staging memory mapped while the caller writes, even if the attachment
	// ends.
	mappings, err := t.extents.Resolve(ctx, res.slots, true /* staging */, nil)
	if err != nil {
		return err
	}
	if len(res.blocks) > 0 && !t.extents.Ref(mappings) {
		return t.Err()
	}
	res.mappings = mappings
	return res.activate()
}

// commit has the node copy the rows out of the staging area.
func (t *shmTransport) commit(
	ctx context.Context,
	res *Reservation,
	rows []int,
	_ *CommitOptions,
	req *kvtierv1.CommitRequest,
) ([]byte, error) {
	req.Attachment = t.id
	req.Reservation = res.token
	req.Rows = packIndexes(rows)

	var outcomes []byte
	err := t.Unary(ctx, "commit", t.client.cfg.CallTimeout, func(ctx context.Context) error {
		resp, err := t.Pages.Commit(ctx, req)
		outcomes = resp.GetOutcomes()
		return err
	})
	return outcomes, err
}

// abort ends a reservation on the node. If the node does not respond, the abort is queued instead.
func (t *shmTransport) abort(ctx context.Context, res *Reservation) error {
	req := &kvtierv1.AbortRequest{Attachment: t.id, Reservation: res.token}
	noResponse := false
	err := t.Unary(ctx, "abort", t.client.cfg.CallTimeout, func(ctx context.Context) error {
		_, err := t.Pages.Abort(ctx, req)
		noResponse = !conn.IsNodeResponse(err)
		return err
	})

	if noResponse {
		t.abandonReservation(res, res.token)
		return nil
	}

	res.link.reservations.notifyFreed()
	if t.Ctx.Err() != nil {
		return nil //nolint:nilerr // the reservation ended with its attachment
	}
	return err
}

// abandonReservation queues an abort after a Reserve or Abort call got no response. It uses
// the same connection, so the node sees the cancellation of that call first.
func (t *shmTransport) abandonReservation(res *Reservation, token []byte) {
	queueFull := false
	t.Mux.Post(func(o *conn.Outbox) {
		queueFull = len(o.Aborts) >= conn.MaxPendingAborts
		if !queueFull {
			o.Aborts = append(o.Aborts, token)
		}
	})

	if queueFull {
		// Failing the connection makes the node abort all of its reservations.
		t.Fail(fmt.Errorf("%d aborts are queued for an unresponsive node: %w",
			conn.MaxPendingAborts, paging.ErrUnavailable))
	}
	res.link.reservations.notifyFreed()
}

// freeReservation drops the reservation's references to staging memory.
func (t *shmTransport) freeReservation(res *Reservation) {
	res.mu.Lock()
	mappings := res.mappings
	res.mappings = nil
	res.mu.Unlock()
	if len(mappings) > 0 {
		t.extents.Unref(mappings)
	}
}
