package attach

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// FetchRequest asks for a lease on pages. With ForGroup, the response also has an adopt token, with
// which the other ranks of the engine can lease the same pages; see groupFetch.
type FetchRequest struct {
	tier.FetchRequest
	Timeout time.Duration // how long to wait for loads; 0 fetches only resident pages
	TTL     time.Duration // lease lifetime; 0 uses the node's default
}

// TryFetch serves a fetch that needs no I/O. Otherwise it returns false without pinning or counting
// anything, and the caller should use Fetch.
func (a *Attachment) TryFetch(r *FetchRequest, resp *kvtierv1.FetchResponse) (bool, error) {
	req, layout, err := a.resolveFetch(r)
	if err != nil {
		return false, err
	}
	req.NoWait = r.Timeout > 0
	pages, err := a.pinPages(a.mgr.ctx, req)
	if err != nil || pages == nil {
		return false, err
	}
	return true, a.grantLease(r, &req, layout, pages, resp)
}

// Fetch loads as many of the pages as it can before ctx ends, and leases them.
func (a *Attachment) Fetch(ctx context.Context, r *FetchRequest, resp *kvtierv1.FetchResponse) error {
	req, layout, err := a.resolveFetch(r)
	if err != nil {
		return err
	}
	req.NUMANodes = a.preferredNUMANodes(req.Namespace, layout)
	pages, err := a.pinPages(ctx, req)
	if err != nil {
		return err
	}
	return a.grantLease(r, &req, layout, pages, resp)
}

// pinPages runs a fetch in the hierarchy, within the tenant's limit on large fetches.
func (a *Attachment) pinPages(ctx context.Context, req tier.FetchRequest) (*tier.PinnedPages, error) {
	done, err := a.mgr.AdmitFetch(a.caller.Tenant, len(req.Hashes), req.Parts)
	if err != nil {
		return nil, err
	}
	defer done()
	return a.mgr.hier.Fetch(ctx, req)
}

// resolveFetch validates r and works out the parts to pin.
func (a *Attachment) resolveFetch(r *FetchRequest) (req tier.FetchRequest, layout *paging.Layout, err error) {
	req = r.FetchRequest
	req.ResidentOnly = r.Timeout <= 0
	if err := a.mgr.CheckServing(); err != nil {
		return req, nil, err
	}
	if r.Target == paging.TierHBM && a.hbm == nil {
		return req, nil, a.noHBMError()
	}
	req.Device = a.deviceIndex()
	req.SkipHitStats = r.SkipHitStats || (a.readsSameBlocksAsRankZero() && !r.ForGroup)

	if layout, err = a.resolveLayout(r.Namespace); err != nil {
		return req, nil, err
	}
	if req.Parts, err = ResolveParts(layout, r.Parts); err != nil {
		return req, nil, err
	}

	// All ranks must agree on the prefix length, so a group fetch pins the parts of every rank.
	if r.ForGroup {
		if a.group == nil {
			return req, nil, fmt.Errorf("for_group requires an attachment with a group: %w", paging.ErrInvalid)
		}
		req.Parts = r.Parts.Union(a.group.parts(layout))
	}

	return req, layout, nil
}

// readsSameBlocksAsRankZero reports whether the attachment serves only ranks other than 0. Such
// ranks read the same blocks as rank 0, so their reads are left out of the hit rate.
func (a *Attachment) readsSameBlocksAsRankZero() bool {
	return len(a.ranks) > 0 && !slices.Contains(a.ranks, 0)
}

// grantLease takes ownership of pages, leases them and fills in resp, which is empty.
func (a *Attachment) grantLease(
	r *FetchRequest,
	resolved *tier.FetchRequest,
	layout *paging.Layout,
	pages *tier.PinnedPages,
	resp *kvtierv1.FetchResponse,
) (err error) {
	// The lease covers the parts that the caller named. A group fetch may have pinned more.
	parts := cmp.Or(r.Parts, resolved.Parts)
	table := slotTable{slots: pages.Slots, pinned: pages.Parts, parts: parts}
	resp.Parts = parts.Words()
	resp.UsableBlocks = uint32(pages.UsableBlocks)
	resp.UsableTokens = pages.UsableTokens
	resp.Slots, resp.RemainingRows = table.encodeRows(0)
	resp.Tiers = AppendEnums(nil, pages.Tiers)
	resp.Misses = EncodeMisses(pages.Misses, 0)

	// A complete miss needs no lease.
	if len(pages.Slots) == 0 {
		pages.Release()
		return nil
	}

	// For a group, the lease and the adopt token each hold a reference to the pins.
	var pins pinSet = pages
	if r.ForGroup {
		shared := &sharedPins{PinnedPages: pages}
		if r.Target == paging.TierHBM {
			shared.pool = a.hbm
		}
		pins = shared.ref()
		token, err := a.group.registerFetch(&groupFetch{
			pins:         shared.ref(),
			layout:       layout,
			usableBlocks: pages.UsableBlocks,
			deadline:     time.Now().Add(max(minTokenTTL, r.TTL, a.mgr.cfg.LeaseTTL)),
		}, resolved.Parts)
		if err != nil {
			pins.Release()
			shared.Release()
			return err
		}
		resp.AdoptToken = token[:]
	}

	ttl := cmp.Or(r.TTL, a.mgr.cfg.LeaseTTL)
	resp.LeaseTtl = durationpb.New(ttl)

	var bytes int64
	for i := range pages.Slots {
		bytes += int64(pages.Slots[i].Bytes)
	}

	// If the lease is refused, the caller never sees the token, so release that too.
	resp.LeaseId, err = a.addLease(&lease{
		pins:      pins,
		table:     table,
		costPages: entryCostPages + len(pages.Slots),
		bytes:     bytes,
	}, ttl)
	if err != nil && resp.AdoptToken != nil {
		a.group.releaseToken(ID(resp.AdoptToken))
	}
	return err
}

// addLease takes ownership of l.pins and returns the new lease's ID. On error it releases them.
func (a *Attachment) addLease(l *lease, ttl time.Duration) (uint64, error) {
	id := a.mgr.nextID()
	l.deadline = time.Now().Add(ttl)
	err := errDetached
	a.mu.Lock()
	if a.isActiveLocked() {
		err = a.leases.tryAdd(id, l)
	}
	a.mu.Unlock()
	if err != nil {
		l.pins.Release()
		return 0, err
	}
	return id, nil
}

// Adopt exchanges an adopt token for a lease on parts of the engine scheduler's fetch; see
// groupFetch. Empty parts selects the parts of the attachment's ranks.
func (a *Attachment) Adopt(token ID, parts paging.PartSet) (*kvtierv1.AdoptResponse, error) {
	if a.group == nil {
		return nil, fmt.Errorf("adopt requires an attachment with a group: %w", paging.ErrInvalid)
	}

	// This reference to the pins passes to the new lease. Every earlier return must release it.
	fetch, pins, err := a.group.acquireFetch(token)
	if err != nil {
		return nil, err
	}
	if parts, err = resolvePartsOr(fetch.layout, parts, fetch.layout.PartsOfRanks(a.ranks)); err != nil {
		pins.Release()
		return nil, err
	}

	// Extent ids are per device, so these slots would refer to other pages on another device.
	if pins.pool != nil && pins.pool != a.hbm {
		pins.Release()
		return nil, fmt.Errorf("the group fetch is in the HBM of a device that this rank does not map; "+
			"fetch to RAM for the group, and then to HBM on each rank: %w", paging.ErrInvalid)
	}
	if !pins.Parts.Contains(parts) {
		pins.Release()
		return nil, fmt.Errorf(
			"the group fetch lacks this rank's parts because the rank attached later; fetch again: %w",
			paging.ErrNotFound)
	}

	table := slotTable{slots: pins.Slots, pinned: pins.Parts, parts: parts}
	slots, remaining := table.encodeRows(0)
	id, err := a.addLease(&lease{
		pins:      pins,
		table:     table,
		costPages: entryCostPages + table.rows()*parts.Len(),
		bytes:     table.pageBytes(),
	}, a.mgr.cfg.LeaseTTL)
	if err != nil {
		// The token stays valid, so the rank can retry.
		return nil, err
	}

	// Only now can the token give up its own reference, if this was the last rank.
	a.group.markAdopted(token, parts, a.ranks)
	return &kvtierv1.AdoptResponse{
		LeaseId:       id,
		UsableBlocks:  uint32(fetch.usableBlocks),
		Slots:         slots,
		RemainingRows: remaining,
		Parts:         parts.Words(),
	}, nil
}

// Release ends leases and adopt tokens, ignoring unknown ones. It returns the leases whose slots
// were reused while they were held.
func (a *Attachment) Release(ids []uint64, tokens []ID) (lost []uint64) {
	type released struct {
		id   uint64
		pins pinSet
	}

	// Unpin outside the lock. The array keeps typical calls free of allocations.
	var buf [8]released
	ended := buf[:0]
	a.mu.Lock()
	for _, id := range ids {
		pins, ok := a.leases.remove(id)
		if !ok {
			continue
		}
		ended = append(ended, released{id, pins})
	}
	a.mu.Unlock()

	for _, e := range ended {
		if !e.pins.Release() {
			lost = append(lost, e.id)
		}
	}

	if a.group != nil {
		for _, token := range tokens {
			a.group.releaseToken(token)
		}
	}
	a.mgr.counters.leasesLost.Add(uint64(len(lost)))
	return lost
}

// Renew extends leases by ttl, or by the node's default if ttl is 0. It returns the leases that
// are not held.
func (a *Attachment) Renew(ids []uint64, ttl time.Duration) (unknown []uint64) {
	if len(ids) == 0 {
		return nil
	}
	if ttl == 0 {
		ttl = a.mgr.cfg.LeaseTTL
	}

	deadline := time.Now().Add(ttl)
	a.mu.Lock()
	defer a.mu.Unlock()

	for _, id := range ids {
		if !a.leases.renew(id, deadline) {
			unknown = append(unknown, id)
		}
	}
	return unknown
}

// ConfirmRevoked ends leases that the client has returned in response to a revocation, the node's
// request to give up an overdue lease.
func (a *Attachment) ConfirmRevoked(ids []uint64) {
	var ended []pinSet
	a.mu.Lock()
	for _, id := range ids {
		if pins, ok := a.leases.remove(id); ok {
			ended = append(ended, pins)
		}
	}
	a.mu.Unlock()

	for _, pins := range ended {
		if exclusive, ok := pins.(*tier.PinnedPages); ok {
			exclusive.MarkRevoked()
		}
		if !pins.Release() {
			a.mgr.counters.leasesLost.Add(1)
		}
	}
}
