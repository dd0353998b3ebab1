package client

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file implements fetching and releasing for shmTransport. The node answers a fetch with a
// grant: a lease ID and a table of slots, which are the locations of the pages in shared memory.
// The table has one row per block and one column per part. The client validates it before reading
// any page.

// fetch requests a lease and validates the node's grant.
func (t *shmTransport) fetch(ctx context.Context, r *FetchRequest, packedHashes []byte) (*Lease, error) {
	// Have the node respond with a partial result before the caller's deadline.
	timeout := r.Timeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = max(min(timeout, time.Until(deadline)-responseMargin), 0)
	}

	req := &kvtierv1.FetchRequest{
		NamespaceId: r.Namespace[:],
		BlockHashes: packedHashes,
		FirstBlock:  uint32(r.FirstBlock),
		Parts:       r.Parts.Words(),
		Mode:        r.Mode.encode(),
		WantedTier:  kvtierv1.Tier(r.TargetTier),
		Timeout:     conn.EncodeDuration(timeout),
		LeaseTtl:    conn.EncodeDuration(r.TTL),
	}

	// A revocation can overtake the response. Read the revocation count before sending, so that
	// leaseTable.register can tell whether one for this lease may have been lost.
	revocationCount := t.leases.earlyRevocationCount.Load()
	callTimeout := timeout + t.client.cfg.CallTimeout
	msg, err := t.Call(ctx, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Fetch{Fetch: req}}, callTimeout)
	if err != nil {
		return nil, err
	}
	resp := msg.GetFetch()
	if resp == nil {
		return nil, errUnexpectedResponse
	}

	lease := &Lease{
		ID:                   resp.GetLeaseId(),
		UsableBlocks:         int(resp.GetUsableBlocks()),
		UsableTokens:         int64(resp.GetUsableTokens()),
		Tiers:                decodeEnums[Tier](resp.GetTiers()),
		Misses:               decodeMisses(resp.GetMisses()),
		TTL:                  resp.GetLeaseTtl().AsDuration(),
		Parts:                r.Parts,
		transport:            t,
		counts:               &t.client.counts,
		slots:                resp.GetSlots(),
		earlyRevocationCount: revocationCount,
	}

	return lease, t.acceptLease(ctx, lease, resp, t.client.namespace(r.Namespace), r.Mode, len(r.Hashes))
}

// acceptLease validates a grant, takes a reference on each memory mapping that it uses, and
// registers the lease. On failure it releases the grant.
func (t *shmTransport) acceptLease(
	ctx context.Context,
	lease *Lease,
	resp *kvtierv1.FetchResponse,
	ns *namespace,
	mode Mode,
	maxRows int,
) (err error) {
	if parts := resp.GetParts(); len(parts) > 0 {
		lease.Parts, err = paging.PartSetFromWords(parts)
	}

	// On a complete miss, the node holds nothing that must be released.
	if lease.ID == 0 {
		lease.slots = nil
		lease.Rows = 0
		lease.state.Store(stateFinished)
		return err
	}
	if lease.TTL <= 0 {
		lease.TTL = t.leaseTTL
	}

	// Complete and validate the slot table, take the references, and only then register the
	// lease. The node has pinned the pages, so a failure at any step must release them.
	if err == nil && resp.GetRemainingRows() > 0 {
		err = t.readRemainingSlots(ctx, lease, int(resp.GetRemainingRows()))
	}
	if err == nil {
		err = lease.validateShape(ns, mode, maxRows)
	}
	if err == nil {
		err = t.refSlots(ctx, lease)
	}
	if err == nil {
		if err = t.leases.register(lease, time.Now()); err != nil {
			t.extents.Unref(lease.mappings)
		}
	}
	if err != nil {
		t.abandonLease(lease.ID)
		return fmt.Errorf("lease %d: %w", lease.ID, err)
	}
	t.client.counts.pages.Add(int64(lease.Rows * lease.cols))
	return nil
}

// readRemainingSlots completes a slot table that did not fit in its grant.
func (t *shmTransport) readRemainingSlots(ctx context.Context, lease *Lease, rows int) error {
	// Bound the table before allocating it, because the row count comes from the node.
	rowBytes := lease.Parts.Len() * paging.SlotBytes
	total := len(lease.slots) + rows*rowBytes
	if total > paging.MaxCallPages*paging.SlotBytes {
		return fmt.Errorf("malformed grant: %d remaining rows: %w", rows, paging.ErrInvalid)
	}

	lease.slots = slices.Grow(lease.slots, rows*rowBytes)
	for len(lease.slots) < total {
		req := &kvtierv1.ListSlotsRequest{
			Attachment: t.id,
			LeaseId:    lease.ID,
			FirstRow:   uint32(len(lease.slots) / rowBytes),
		}
		var resp *kvtierv1.ListSlotsResponse
		err := t.Unary(ctx, "list slots", t.client.cfg.CallTimeout, func(ctx context.Context) (err error) {
			resp, err = t.Pages.ListSlots(ctx, req)
			return err
		})
		if err != nil {
			return err
		}
		if n := len(resp.GetSlots()); n == 0 || n%rowBytes != 0 {
			return fmt.Errorf("malformed slot table: %d bytes for rows of %d: %w", n, rowBytes, paging.ErrInvalid)
		}
		lease.slots = append(lease.slots, resp.GetSlots()...)
	}
	return nil
}

// refSlots validates the lease's slots and references their extents.
func (t *shmTransport) refSlots(ctx context.Context, lease *Lease) error {
	mappings, err := t.extents.Resolve(ctx, lease.slots, false /* staging */, lease.inlineMappings[:0])
	if err != nil {
		return err
	}
	if !t.extents.Ref(mappings) {
		return t.Err()
	}
	lease.mappings = mappings
	return nil
}

// release sends a Release request and waits for the response.
func (t *shmTransport) release(
	ctx context.Context,
	req *kvtierv1.ReleaseRequest,
) (resp *kvtierv1.ReleaseResponse, err error) {
	if t.BreakerOpen() {
		return nil, paging.ErrUnavailable
	}

	msg, err := t.Call(ctx, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Release{Release: req}},
		t.client.cfg.CallTimeout)
	return msg.GetRelease(), err
}

var errUnexpectedResponse = fmt.Errorf("unexpected response type: %w", paging.ErrInvalid)

// validateShape derives the dimensions of the slot table and validates them. Page lengths are
// checked if ns is not nil.
func (l *Lease) validateShape(ns *namespace, mode Mode, maxRows int) error {
	if l.Parts.IsEmpty() && ns != nil {
		l.Parts = ns.Layout.AllParts()
	}

	slotCount := len(l.slots) / paging.SlotBytes
	validCount := slotCount > 0 && slotCount <= paging.MaxCallPages
	switch l.cols = l.Parts.Len(); {
	case l.cols == 0:
		return fmt.Errorf("layout is unknown: register the namespace or set Parts: %w", paging.ErrUnknownNamespace)
	case len(l.slots)%paging.SlotBytes != 0 || slotCount%l.cols != 0 || !validCount:
		return fmt.Errorf("malformed slot table: %d bytes for %d parts: %w", len(l.slots), l.cols, paging.ErrInvalid)
	}

	// In ModePrefix every row is usable. In ModeSet, missing blocks have rows too.
	l.Rows = slotCount / l.cols
	usableOK := l.UsableBlocks == l.Rows || (mode != ModePrefix && l.UsableBlocks < l.Rows)
	tiersOK := len(l.Tiers) == l.Rows || len(l.Tiers) == 0
	if l.Rows > maxRows || !usableOK || !tiersOK {
		return fmt.Errorf("malformed grant: %d usable blocks, %d rows and %d tiers for %d blocks: %w",
			l.UsableBlocks, l.Rows, len(l.Tiers), maxRows, paging.ErrInvalid)
	}
	return ns.checkLengths(l.slots, l.Parts)
}

// confirmRelease releases a lease and records whether the node reports its pages as lost. If the
// call fails, it queues a release that needs no response.
func (t *shmTransport) confirmRelease(ctx context.Context, lease *Lease) {
	req := &kvtierv1.ReleaseRequest{LeaseIds: []uint64{lease.ID}}
	resp, err := t.release(ctx, req)
	if err != nil {
		t.Mux.Post(func(o *conn.Outbox) { o.Releases = append(o.Releases, lease.ID) })
		return
	}
	for _, id := range resp.GetLost() {
		if id == lease.ID {
			lease.lost.Store(true)
		}
	}
}

// freeLease unregisters the lease, drops its mappings and notifies the node if necessary.
func (t *shmTransport) freeLease(lease *Lease, state uint64) {
	t.leases.remove(lease.ID)
	if len(lease.mappings) > 0 {
		t.extents.Unref(lease.mappings)
	}

	// The node needs no message if the attachment is gone or Release sends the RPC itself.
	// Otherwise this is a release or the acknowledgement of a revocation.
	if state&(stateDetached|stateReleaseSent) != 0 {
		return
	}

	t.Mux.Post(func(o *conn.Outbox) {
		if state&stateReleased != 0 {
			o.Releases = append(o.Releases, lease.ID)
		} else {
			o.Revoked = append(o.Revoked, lease.ID)
		}
	})
}

// abandonLease releases a lease without waiting for the node. ID 0 stands for a complete miss.
func (t *shmTransport) abandonLease(id uint64) {
	if id != 0 {
		t.Mux.Post(func(o *conn.Outbox) { o.Releases = append(o.Releases, id) })
	}
}
