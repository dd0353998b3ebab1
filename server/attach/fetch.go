package attach

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// defaultLeaseTTL is the lifetime of a lease whose client asks for none.
const defaultLeaseTTL = time.Minute

// FetchRequest asks for a lease on pages.
type FetchRequest struct {
	tier.FetchRequest
	Timeout time.Duration // how long to wait for loads; 0 fetches only resident pages
	TTL     time.Duration // lease lifetime; 0 uses the node's default
}

// TryFetch serves a fetch that needs no I/O. Otherwise it returns false without pinning or counting
// anything, and the caller should use Fetch.
func (a *Attachment) TryFetch(r *FetchRequest, resp *kvtierv1.FetchResponse) (bool, error) {
	req, _, err := a.resolveFetch(r)
	if err != nil {
		return false, err
	}
	req.NoWait = r.Timeout > 0
	pages, err := a.pinPages(a.mgr.ctx, req)
	if err != nil || pages == nil {
		return false, err
	}
	return true, a.grantLease(pages, r.TTL, resp)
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
	return a.grantLease(pages, r.TTL, resp)
}

// pinPages runs a fetch in the hierarchy, within the tenant's limit on large fetches.
func (a *Attachment) pinPages(ctx context.Context, req tier.FetchRequest) (*tier.PinnedPages, error) {
	done, err := a.mgr.AdmitFetch(a.caller.Tenant, len(req.Hashes), req.Parts)
	if err != nil {
		return nil, err
	}
	defer done()

	req.Engine = a.user()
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
	req.SkipHitStats = r.SkipHitStats || a.ReadsSameBlocksAsRankZero()

	if layout, err = a.resolveLayout(r.Namespace); err != nil {
		return req, nil, err
	}
	if req.Parts, err = ResolveParts(layout, r.Parts); err != nil {
		return req, nil, err
	}
	return req, layout, nil
}

// ReadsSameBlocksAsRankZero reports whether the attachment serves only ranks other than 0. Such
// ranks read the same blocks as rank 0, so their reads are left out of the hit rate.
func (a *Attachment) ReadsSameBlocksAsRankZero() bool {
	return len(a.ranks) > 0 && !slices.Contains(a.ranks, 0)
}

// grantLease takes ownership of pages, leases them and fills in resp, which is empty.
func (a *Attachment) grantLease(pages *tier.PinnedPages, ttl time.Duration, resp *kvtierv1.FetchResponse) (err error) {
	table := slotTable{slots: pages.Slots, parts: pages.Parts}
	resp.Parts = pages.Parts.Words()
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

	ttl = cmp.Or(ttl, defaultLeaseTTL)
	resp.LeaseTtl = durationpb.New(ttl)

	var bytes int64
	for i := range pages.Slots {
		bytes += int64(pages.Slots[i].Bytes)
	}

	resp.LeaseId, err = a.addLease(&lease{
		pins:      pages,
		table:     table,
		costPages: entryCostPages + len(pages.Slots),
		bytes:     bytes,
	}, ttl)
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

// Release ends leases, ignoring unknown ones. It returns the leases whose slots were reused while
// they were held.
func (a *Attachment) Release(ids []uint64) (lost []uint64) {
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
		ttl = defaultLeaseTTL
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
		pins.MarkRevoked()
		if !pins.Release() {
			a.mgr.counters.leasesLost.Add(1)
		}
	}
}
