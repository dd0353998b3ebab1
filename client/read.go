package client

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// extentTimeout limits the wait for a descriptor. It travels on the fd socket and can arrive after the
// response that refers to it.
const extentTimeout = time.Second

// responseMargin is the part of the caller's deadline reserved for the response.
const responseMargin = 2 * time.Millisecond

// Prefix is the result of a Lookup.
type Prefix struct {
	Usable       int    // length of the reusable prefix in blocks
	UsableTokens int64  // the same length in tokens
	Tiers        []Tier // one per requested block; TierNone if it is not stored
}

// Mode selects how Fetch treats missing blocks.
type Mode uint8

// ModePrefix fetches the longest usable prefix. ModeSet fetches each block independently.
const (
	ModePrefix Mode = iota
	ModeSet
)

// FetchRequest selects the pages to lease.
type FetchRequest struct {
	Namespace paging.NamespaceID
	Hashes    []paging.BlockHash // in chain order
	First     int                // chain position of Hashes[0]
	// PrefixLease is the ID of a held lease on the blocks before First, or 0.
	PrefixLease uint64
	Parts       paging.PartSet // 0: all parts of the layout
	Mode        Mode
	Wanted      Tier          // TierRAM (the default) or TierHBM
	Timeout     time.Duration // time allowed for loading; 0 returns only resident pages
	TTL         time.Duration // lease duration; 0 uses the node's default
	ForGroup    bool          // let the group's other members Adopt the result

	// Session selects blocks [From, To) of a session instead of Hashes and First. A To of 0 means
	// the end. Namespace is still used to find the layout.
	Session  string
	From, To uint64
}

// Lookup returns the usable prefix of a chain and the tier of each block. A parts value of 0 means
// all parts. Nothing is pinned, so a later Fetch can still miss.
func (c *Client) Lookup(ctx context.Context, ns paging.NamespaceID, hashes []paging.BlockHash, parts paging.PartSet) (Prefix, error) {
	packed, err := packHashes(hashes)
	if err != nil {
		return Prefix{}, fmt.Errorf("lookup: %w", err)
	}
	p, err := c.lookup(ctx, &kvtierv1.LookupRequest{NamespaceId: ns[:], BlockHashes: packed, Parts: uint64(parts)})
	if err == nil && (len(p.Tiers) != len(hashes) || p.Usable > len(hashes)) {
		return Prefix{}, fmt.Errorf("lookup: got %d tiers and %d usable blocks for %d blocks: %w", len(p.Tiers), p.Usable, len(hashes), paging.ErrInvalid)
	}
	return p, err
}

func (c *Client) lookup(ctx context.Context, req *kvtierv1.LookupRequest) (Prefix, error) {
	l, err := c.currentLink()
	if err != nil {
		return Prefix{}, fmt.Errorf("lookup: %w", err)
	}
	var resp *kvtierv1.LookupResponse
	err = l.Unary(ctx, "lookup", c.cfg.CallTimeout, func(ctx context.Context) (err error) {
		resp, err = l.Pages.Lookup(ctx, req)
		return err
	})
	if err != nil {
		return Prefix{}, err
	}
	return Prefix{
		Usable: int(resp.GetUsableBlocks()), UsableTokens: int64(resp.GetUsableTokens()), Tiers: decodeEnums[Tier](resp.GetTiers()),
	}, nil
}

// Fetch loads cached pages and returns a lease on them, which the caller must release. Blocks that
// cannot be served in time are listed in Lease.Misses and are not an error. A complete miss returns
// a lease with ID 0.
//
// The call ends at the deadline of ctx, or else after r.Timeout plus Config.CallTimeout. On a
// remote client, blocks that exceed Config.PrivateBytes miss with ReasonNoSpace.
func (c *Client) Fetch(ctx context.Context, r FetchRequest) (*Lease, error) {
	packed, rows, err := r.encodeBlocks()
	if err != nil {
		return nil, fmt.Errorf("fetch: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("fetch: %w", ContextError(ctx))
	}
	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("fetch: %w", err)
	}
	c.counts.fetches.Add(1)
	lease, err := l.plane.fetch(ctx, &r, packed, rows)
	if err != nil {
		return nil, fmt.Errorf("fetch: %w", err)
	}
	return lease, nil
}

// encodeBlocks returns the request's packed hashes and its maximum number of rows.
func (r *FetchRequest) encodeBlocks() (packed []byte, rows int, err error) {
	if r.Session == "" {
		packed, err = packHashes(r.Hashes)
		return packed, len(r.Hashes), err
	}
	if len(r.Hashes) > 0 || r.Mode == ModeSet || r.To != 0 && r.To <= r.From {
		return nil, 0, fmt.Errorf("blocks %d to %d of session %q: want a non-empty range, ModePrefix and no block hashes: %w", r.From, r.To, r.Session, paging.ErrInvalid)
	}
	return nil, (&SessionRange{r.Session, r.From, r.To}).maxBlocks(), nil
}

// sessionRows returns the length of the requested session range, querying the node if it is
// open-ended.
func (l *streamPlane) sessionRows(ctx context.Context, r *FetchRequest) (int, error) {
	if r.To != 0 {
		return int(min(r.To-r.From, paging.MaxCallBlocks+1)), nil // the node rejects an oversized range
	}
	var resp *kvtierv1.GetSessionResponse
	err := l.Unary(ctx, "session", l.client.cfg.CallTimeout, func(ctx context.Context) (err error) {
		resp, err = kvtierv1.NewSessionsServiceClient(l.GRPC).GetSession(ctx, &kvtierv1.GetSessionRequest{Session: r.Session})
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

func (r *FetchRequest) sessionRange() *kvtierv1.SessionRange {
	return (&SessionRange{r.Session, r.From, r.To}).encode()
}

func (l *shmPlane) fetch(ctx context.Context, r *FetchRequest, packed []byte, rows int) (*Lease, error) {
	// Have the node respond with a partial result before the caller's deadline.
	timeout := r.Timeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = max(min(timeout, time.Until(deadline)-responseMargin), 0)
	}
	req := &kvtierv1.FetchRequest{
		NamespaceId: r.Namespace[:], BlockHashes: packed, FirstBlock: uint32(r.First), PrefixLease: r.PrefixLease,
		Parts: uint64(r.Parts), Mode: r.Mode.encode(), WantedTier: kvtierv1.Tier(r.Wanted),
		Timeout: EncodeDuration(timeout), LeaseTtl: EncodeDuration(r.TTL), ForGroup: r.ForGroup, SessionRange: r.sessionRange(),
	}
	var resp *kvtierv1.FetchResponse
	early, budget := l.leases.earlyCount.Load(), timeout+l.client.cfg.CallTimeout
	if l.client.cfg.UnaryCalls {
		req.Attachment = l.id
		err := l.Unary(ctx, "unary", budget, func(ctx context.Context) (err error) {
			resp, err = l.Pages.Fetch(ctx, req)
			return err
		})
		if err != nil {
			return nil, err
		}
	} else {
		msg, err := l.Call(ctx, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Fetch{Fetch: req}}, budget)
		if err != nil {
			return nil, err
		}
		if resp = msg.GetFetch(); resp == nil {
			return nil, errUnexpectedResponse
		}
	}
	lease := &Lease{
		ID: resp.GetLeaseId(), Usable: int(resp.GetUsableBlocks()), UsableTokens: int64(resp.GetUsableTokens()),
		Tiers: decodeEnums[Tier](resp.GetTiers()), Misses: decodeMisses(resp.GetMisses()),
		AdoptToken: resp.GetAdoptToken(), TTL: resp.GetLeaseTtl().AsDuration(),
		Parts: paging.PartSet(resp.GetParts()), plane: l, counts: &l.client.counts, slots: resp.GetSlots(), earlyCount: early,
	}
	if lease.Parts == 0 {
		lease.Parts = r.Parts
	}
	return lease, l.acceptLease(ctx, lease, l.client.namespace(r.Namespace), r.Mode, rows)
}

var errUnexpectedResponse = fmt.Errorf("unexpected response type: %w", paging.ErrInvalid)

func (m Mode) encode() kvtierv1.FetchMode {
	if m == ModeSet {
		return kvtierv1.FetchMode_FETCH_MODE_SET
	}
	return kvtierv1.FetchMode_FETCH_MODE_PREFIX
}

// Call makes a call over the Attach stream. The timeout applies if ctx has no deadline.
func (l *Conn) Call(ctx context.Context, req *kvtierv1.AttachRequest, timeout time.Duration) (*kvtierv1.AttachResponse, error) {
	l.recordCall()
	deadline, ok := ctx.Deadline()
	if !ok {
		deadline = time.Now().Add(timeout)
	}
	msg, err := l.Mux.roundTrip(ctx, req, deadline)
	return msg, l.checkAttachment(err)
}

// acceptLease validates a grant, references its mappings and registers the lease. On failure it releases
// the grant.
func (l *shmPlane) acceptLease(ctx context.Context, lease *Lease, ns *namespace, mode Mode, maxRows int) error {
	if lease.ID == 0 {
		lease.slots, lease.Rows = nil, 0
		lease.state.Store(stateFinished)
		return nil
	}
	if lease.TTL <= 0 {
		lease.TTL = l.ttl
	}
	err := lease.validateShape(ns, mode, maxRows)
	if err == nil {
		err = l.refSlots(ctx, lease)
	}
	if err == nil {
		if err = l.leases.register(lease, time.Now()); err != nil {
			l.extents.Unref(lease.maps)
		}
	}
	if err != nil {
		l.abandonLease(lease.ID, lease.AdoptToken)
		return fmt.Errorf("lease %d: %w", lease.ID, err)
	}
	l.client.counts.pages.Add(int64(lease.Rows * lease.cols))
	return nil
}

// validateShape derives the dimensions of the slot table and validates them. Page lengths are checked if ns
// is not nil.
func (l *Lease) validateShape(ns *namespace, mode Mode, maxRows int) error {
	if l.Parts == 0 && ns != nil {
		l.Parts = ns.Layout.AllParts()
	}
	refs := len(l.slots) / paging.SlotBytes
	switch l.cols = l.Parts.Len(); {
	case l.cols == 0:
		return fmt.Errorf("layout is unknown: register the namespace or set Parts: %w", paging.ErrUnknownNamespace)
	case len(l.slots)%paging.SlotBytes != 0 || refs%l.cols != 0 || refs == 0 || refs > paging.MaxCallPages:
		return fmt.Errorf("malformed slot table: %d bytes for %d parts: %w", len(l.slots), l.cols, paging.ErrInvalid)
	}
	l.Rows = refs / l.cols
	usableOK := l.Usable == l.Rows || (mode != ModePrefix && l.Usable < l.Rows)
	tiersOK := len(l.Tiers) == l.Rows || len(l.Tiers) == 0
	if l.Rows > maxRows || !usableOK || !tiersOK {
		return fmt.Errorf("malformed grant: %d usable blocks, %d rows and %d tiers for %d blocks: %w", l.Usable, l.Rows, len(l.Tiers), maxRows, paging.ErrInvalid)
	}
	return ns.checkLengths(l.slots, l.Parts)
}

// refSlots validates the lease's slots and references their extents.
func (l *shmPlane) refSlots(ctx context.Context, lease *Lease) error {
	maps, err := l.extents.Resolve(ctx, lease.slots, false, lease.inlineMaps[:0])
	if err != nil {
		return err
	}
	if !l.extents.Ref(maps) {
		return l.Err()
	}
	lease.maps = maps
	return nil
}

// Adopt leases this member's pages of a fetch made with ForGroup, so that all ranks see the same
// prefix. A parts value of 0 means the parts of Config.Ranks. It causes no I/O. The caller must
// release the lease.
func (c *Client) Adopt(ctx context.Context, token []byte, parts paging.PartSet) (*Lease, error) {
	l, err := c.localPlane("adopt")
	if err != nil {
		return nil, err
	}
	req := &kvtierv1.AdoptRequest{AdoptToken: token, Parts: uint64(parts)}
	var resp *kvtierv1.AdoptResponse
	early := l.leases.earlyCount.Load()
	if c.cfg.UnaryCalls {
		req.Attachment = l.id
		err = l.Unary(ctx, "unary", c.cfg.CallTimeout, func(ctx context.Context) (err error) {
			resp, err = l.Pages.Adopt(ctx, req)
			return err
		})
	} else {
		var msg *kvtierv1.AttachResponse
		msg, err = l.Call(ctx, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Adopt{Adopt: req}}, c.cfg.CallTimeout)
		if resp = msg.GetAdopt(); err == nil && resp == nil {
			err = errUnexpectedResponse
		}
	}
	if err != nil {
		return nil, fmt.Errorf("adopt: %w", err)
	}
	lease := &Lease{
		ID: resp.GetLeaseId(), Usable: int(resp.GetUsableBlocks()), Parts: paging.PartSet(resp.GetParts()),
		plane: l, counts: &c.counts, slots: resp.GetSlots(), earlyCount: early,
	}
	if err := l.acceptLease(ctx, lease, nil, ModeSet, paging.MaxCallBlocks); err != nil {
		return nil, fmt.Errorf("adopt: %w", err)
	}
	return lease, nil
}

// DropGroupFetch releases a fetch made with ForGroup, after which it can no longer be adopted. It
// does not wait for the node.
func (c *Client) DropGroupFetch(token []byte) error {
	l := c.link.Load()
	if l == nil {
		return nil
	}
	if l.shm == nil {
		return fmt.Errorf("drop group fetch: requires Config.Socket: %w", paging.ErrInvalid)
	}
	// A malformed token would make the node silently reject the releases batched with it.
	if len(token) != kvstatus.AttachmentBytes {
		return fmt.Errorf("drop group fetch: invalid token of %d bytes: %w", len(token), paging.ErrInvalid)
	}
	l.shm.abandonLease(0, token)
	return nil
}

// Renew extends leases to ttl from now, or to the node's default if ttl is 0. It returns ErrExpired
// for leases that are no longer held. With no leases, it is a cheap round trip to the node.
func (c *Client) Renew(ctx context.Context, ttl time.Duration, leases ...*Lease) error {
	l, err := c.currentLink()
	if err != nil {
		return fmt.Errorf("renew: %w", err)
	}
	req := &kvtierv1.RenewRequest{LeaseTtl: EncodeDuration(ttl)}
	for _, lease := range leases {
		if err := lease.Err(); err != nil {
			return fmt.Errorf("renew: %w", err)
		}
		if l.shm != nil { // streamed leases do not expire
			req.LeaseIds = append(req.LeaseIds, lease.ID)
		}
	}
	var resp *kvtierv1.RenewResponse
	if l.shm == nil || c.cfg.UnaryCalls {
		req.Attachment = l.attachmentID()
		err = l.Unary(ctx, "unary", c.cfg.CallTimeout, func(ctx context.Context) (err error) {
			resp, err = l.Pages.Renew(ctx, req)
			return err
		})
	} else {
		var msg *kvtierv1.AttachResponse
		msg, err = l.Call(ctx, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Renew{Renew: req}}, c.cfg.CallTimeout)
		resp = msg.GetRenew()
	}
	if err != nil {
		return fmt.Errorf("renew: %w", err)
	}
	if unknown := resp.GetUnknown(); len(unknown) > 0 {
		return fmt.Errorf("renew: leases %d are not held any more: %w", unknown, paging.ErrExpired)
	}
	return nil
}

// release sends a Release request and waits for the response.
func (l *shmPlane) release(ctx context.Context, req *kvtierv1.ReleaseRequest) (resp *kvtierv1.ReleaseResponse, err error) {
	if l.BreakerOpen() {
		return nil, paging.ErrUnavailable
	}
	if l.client.cfg.UnaryCalls {
		req.Attachment = l.id
		err = l.Unary(ctx, "release", l.client.cfg.CallTimeout, func(ctx context.Context) (err error) {
			resp, err = l.Pages.Release(ctx, req)
			return err
		})
		return resp, err
	}
	msg, err := l.Call(ctx, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Release{Release: req}}, l.client.cfg.CallTimeout)
	return msg.GetRelease(), err
}

// localPlane returns the shared-memory plane, for operations that need a local node.
func (c *Client) localPlane(op string) (*shmPlane, error) {
	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", op, err)
	}
	if l.shm == nil {
		return nil, fmt.Errorf("%s: requires Config.Socket: %w", op, paging.ErrInvalid)
	}
	return l.shm, nil
}

// checkLengths verifies each page's length against the layout. It does nothing if n is nil.
func (n *namespace) checkLengths(slots []byte, parts paging.PartSet) error {
	if n == nil {
		return nil
	}
	if !n.Layout.AllParts().Contains(parts) {
		return fmt.Errorf("invalid part set %#x for a layout of %d parts: %w", uint64(parts), len(n.pageBytes), paging.ErrInvalid)
	}
	cols := parts.Len()
	for col, part := range parts.All() {
		want := n.pageBytes[part]
		for pos := col * paging.SlotBytes; pos < len(slots); pos += cols * paging.SlotBytes {
			if got := PageLength(slots[pos:]); got != 0 && uint64(got) != want {
				return fmt.Errorf("page of part %d has %d bytes, want %d: %w", part, got, want, paging.ErrInvalid)
			}
		}
	}
	return nil
}
