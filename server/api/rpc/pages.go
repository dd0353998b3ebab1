package rpc

import (
	"cmp"
	"context"
	"math"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/tier"
)

// pagesService implements kvtierv1.PagesServiceServer, the API through which engines read and write
// pages. Its handlers decode a request and pass it to the caller's attachment (the node's state for
// one engine process) or to the tier hierarchy. The guard has already authorized the call and
// looked up its attachment.
//
// This file has the unary methods. See also attach.go, pagestream.go and regions.go.
type pagesService struct {
	kvtierv1.UnimplementedPagesServiceServer
	Config
	metrics  *callMetrics
	streams  sync.WaitGroup // readers of Attach streams
	decoders sync.Pool      // of *decoder
	counters streamCounters

	batchMemory *auth.FairLimiter // see writeBatchMemory
}

func newPagesService(cfg Config, metrics *callMetrics) *pagesService {
	return &pagesService{
		Config:      cfg,
		metrics:     metrics,
		decoders:    sync.Pool{New: func() any { return new(decoder) }},
		batchMemory: cfg.Accounts.NewLimiter(writeBatchMemory),
	}
}

// RegisterNamespace registers a namespace for the caller's tenant.
func (p *pagesService) RegisterNamespace(
	ctx context.Context,
	m *kvtierv1.RegisterNamespaceRequest,
) (_ *kvtierv1.RegisterNamespaceResponse, err error) {
	caller := auth.CallerFrom(ctx)
	switch {
	case m.GetLayout() == nil:
		return nil, invalid("layout is missing")
	case len(m.GetSalt()) > wire.MaxSaltBytes:
		return nil, invalid("salt has %d bytes, at most %d", len(m.GetSalt()), wire.MaxSaltBytes)
	}

	rate, err := decodePrefillRate(m.GetPrefillTokensPerSecond())
	if err != nil {
		return nil, err
	}

	if err := paging.ValidateAliases(m.GetAliases()); err != nil {
		return nil, err
	}
	if err := p.Attachments.CheckServing(); err != nil {
		return nil, err
	}

	if node := p.Locator.Cluster.Node(); node != nil {
		if err := node.CheckTag(caller.Tenant); err != nil {
			return nil, err
		}
	}

	// The tenant is part of the namespace ID, so identical layouts of two tenants never collide.
	ns := &paging.Namespace{Tenant: caller.Tenant, Layout: decodeLayout(m.GetLayout()), Salt: m.GetSalt()}
	att := callFrom(ctx).attachment
	if att != nil {
		defer func() { att.RecordRegistration(ns, err) }()
	}

	_, known := p.Hierarchy.Namespace(ns.ID())
	nsID, err := p.Hierarchy.RegisterNamespace(ns)
	if err != nil {
		return nil, err
	}
	p.Locator.Aliases.Add(ns, m.GetAliases())
	resp := &kvtierv1.RegisterNamespaceResponse{NamespaceId: nsID[:]}
	if p.OnRegister != nil {
		resp.NamespaceVersion = p.OnRegister(ns, rate, !known)
	}

	// If the request names an attachment, its staging memory may have to grow to fit the new pages.
	if att != nil {
		if err := att.AddNamespace(ctx, nsID, &ns.Layout); err != nil {
			return nil, err
		}
	}

	// The siblings are read after the version, so that none is missed.
	for _, sibling := range p.Locator.Siblings(ns) {
		resp.SiblingSizes = append(resp.SiblingSizes, sibling.Layout.TP)
	}
	return resp, nil
}

// chain is a decoded list of consecutive blocks in a namespace that belongs to the caller.
type chain struct {
	namespace paging.NamespaceID
	hashes    []paging.BlockHash
	layout    *paging.Layout
	parts     paging.PartSet
}

// resolveChain decodes the blocks and parts of m, for a call without an attachment. It checks that
// the namespace belongs to the caller.
func (p *pagesService) resolveChain(
	caller auth.Caller,
	dec *decoder,
	m chainRequest,
	parts []uint64,
) (c chain, err error) {
	if c.namespace, c.hashes, err = dec.decodeChain(m); err != nil {
		return chain{}, err
	}
	if c.layout, err = caller.Layout(p.Hierarchy, c.namespace); err != nil {
		return chain{}, err
	}
	if c.parts, err = paging.PartSetFromWords(parts); err != nil {
		return chain{}, err
	}
	c.parts, err = attach.ResolveParts(c.layout, c.parts)
	return c, err
}

// Lookup returns the length of the cached prefix without loading or pinning it.
func (p *pagesService) Lookup(ctx context.Context, m *kvtierv1.LookupRequest) (*kvtierv1.LookupResponse, error) {
	// The decoded hashes live in the pooled decoder, so it is returned only when the call ends.
	dec := p.decoders.Get().(*decoder)
	defer p.decoders.Put(dec)

	req, err := p.decodeLookup(auth.CallerFrom(ctx), dec, m)
	if err != nil {
		return nil, err
	}
	res, err := p.Hierarchy.Lookup(req)
	if err != nil {
		return nil, err
	}
	p.Tap.ObserveLookup(&req, m.GetPrompt(), res.UsableBlocks)

	return &kvtierv1.LookupResponse{
		UsableBlocks: uint32(res.UsableBlocks),
		UsableTokens: res.UsableTokens,
		Tiers:        attach.AppendEnums(nil, res.Tiers),
	}, nil
}

// decodeLookup decodes a lookup in one of the caller's namespaces.
func (p *pagesService) decodeLookup(
	caller auth.Caller,
	dec *decoder,
	m *kvtierv1.LookupRequest,
) (tier.FetchRequest, error) {
	c, err := p.resolveChain(caller, dec, m, m.GetParts())
	if err != nil {
		return tier.FetchRequest{}, err
	}

	mode, err := decodeMode(m.GetMode())
	return tier.FetchRequest{
		Namespace: c.namespace, Hashes: c.hashes, FirstBlock: int(m.GetFirstBlock()), Parts: c.parts, Mode: mode,
		SkipHitStats: m.GetUncounted(), IsTransfer: m.GetPrompt().GetTransfer(),
		HasSlidingWindows: m.GetPrompt().GetResumeData() == kvtierv1.ResumeData_RESUME_DATA_WINDOWS,
	}, err
}

// recordLookup counts a lookup that the caller answered from its presence table.
func (p *pagesService) recordLookup(caller auth.Caller, att *attach.Attachment, m *kvtierv1.LookupReport) error {
	if r := m.GetRequest(); len(r.GetBlockHashes()) == 0 && r.GetPrompt() != nil {
		return p.recordFoundPrompt(caller, r)
	}

	dec := p.decoders.Get().(*decoder)
	defer p.decoders.Put(dec)

	req, err := p.decodeLookup(caller, dec, m.GetRequest())
	if err != nil {
		return err
	}

	if m.GetEngineHit() {
		if m.GetExclusive() {
			p.Tap.ObserveExclusive(req.Namespace)
		}
		return att.Touch(req, m.GetExclusive())
	}

	seen := tier.Prefix{UsableBlocks: int(m.GetUsableBlocks()), Tiers: make([]paging.Tier, len(req.Hashes))}
	if len(m.GetTiers()) != len(req.Hashes) || seen.UsableBlocks > len(req.Hashes) {
		return invalid("%d tiers and %d usable blocks for %d blocks",
			len(m.GetTiers()), seen.UsableBlocks, len(req.Hashes))
	}
	for i, value := range m.GetTiers() {
		if seen.Tiers[i] = paging.Tier(value); seen.Tiers[i] > paging.TierRemote {
			return invalid("unknown tier %d", value)
		}
	}
	if err := p.Hierarchy.RecordLookup(req, seen); err != nil {
		return err
	}
	if !att.ReadsSameBlocksAsRankZero() {
		p.Tap.ObserveLookup(&req, m.GetRequest().GetPrompt(), seen.UsableBlocks)
	}
	return nil
}

// recordFoundPrompt passes a request to a running trace, if uncounted lookups have found all of its blocks.
func (p *pagesService) recordFoundPrompt(caller auth.Caller, m *kvtierv1.LookupRequest) error {
	id, err := decodeNamespaceID(m.GetNamespaceId())
	if err != nil {
		return err
	}
	if _, err := caller.Layout(p.Hierarchy, id); err != nil {
		return err
	}
	p.Tap.ObserveLookup(&tier.FetchRequest{Namespace: id, FirstBlock: int(m.GetFirstBlock())}, m.GetPrompt(), 0)
	return nil
}

// AdmitLoad decides whether an engine should load a hit or compute it.
func (p *pagesService) AdmitLoad(
	ctx context.Context,
	m *kvtierv1.AdmitLoadRequest,
) (*kvtierv1.AdmitLoadResponse, error) {
	dec := p.decoders.Get().(*decoder)
	defer p.decoders.Put(dec)

	maxWait, err := decodeDuration("max_wait", m.GetMaxWait(), 0, math.MaxInt64)
	if err != nil {
		return nil, err
	}

	req := tier.FetchRequest{FirstBlock: int(m.GetFirstBlock())}
	if req.Load, err = decodeLoad(m.GetLoad()); err != nil {
		return nil, err
	}
	if req.Parts, err = paging.PartSetFromWords(m.GetParts()); err != nil {
		return nil, err
	}
	if req.Namespace, req.Hashes, err = dec.decodeChain(m); err != nil {
		return nil, err
	}

	// No fetch could wait for longer.
	decision, err := callFrom(ctx).attachment.AdmitLoad(ctx, req, min(maxWait, maxFetchTimeout))
	if err != nil {
		return nil, err
	}
	return &kvtierv1.AdmitLoadResponse{
		Declined:       decision.Declined,
		AdmittedBlocks: uint32(decision.Blocks),
		Forecast:       durationpb.New(decision.Forecast),
	}, nil
}

// ListSlots returns the page locations of a lease, starting at a given row (block).
func (p *pagesService) ListSlots(
	ctx context.Context,
	m *kvtierv1.ListSlotsRequest,
) (*kvtierv1.ListSlotsResponse, error) {
	att := callFrom(ctx).attachment
	return att.ListSlots(m.GetLeaseId(), int(m.GetFirstRow()))
}

// Ping shows that the node responds.
func (p *pagesService) Ping(context.Context, *kvtierv1.PingRequest) (*kvtierv1.PingResponse, error) {
	return &kvtierv1.PingResponse{LatestPurge: p.Hierarchy.LatestPurge()}, nil
}

// Reserve starts a write. It reserves the slots that the engine fills before it calls Commit.
func (p *pagesService) Reserve(ctx context.Context, m *kvtierv1.ReserveRequest) (*kvtierv1.ReserveResponse, error) {
	att := callFrom(ctx).attachment
	dec := p.decoders.Get().(*decoder)
	defer p.decoders.Put(dec)

	req := attach.ReserveRequest{Region: m.GetRegionId()}
	req.FirstBlock = int(m.GetFirstBlock())
	req.Durable = m.GetDurable()
	req.Handover, req.Local = m.GetHandover(), m.GetLocal()
	req.BeganAfter = cmp.Or(m.BeganAfter, new(p.Hierarchy.LatestPurge()))
	var err error
	if req.Parts, err = paging.PartSetFromWords(m.GetParts()); err != nil {
		return nil, err
	}
	if req.Namespace, err = decodeNamespaceID(m.GetNamespaceId()); err != nil {
		return nil, err
	}

	ttl, err := decodeDuration("ttl", m.GetTtl(), wire.DefaultReservationTTL, wire.MaxReservationTTL)
	if err != nil {
		return nil, err
	}

	req.Deadline = time.Now().Add(ttl)
	timeout, err := decodeDuration("timeout", m.GetTimeout(), wire.DefaultReserveTimeout, maxFetchTimeout)
	if err != nil {
		return nil, err
	}
	if req.Parent, err = decodeParent(m.GetParentHash()); err != nil {
		return nil, err
	}
	if req.Token, err = decodeOptionalID("reservation", m.GetReservation()); err != nil {
		return nil, err
	}

	// Duplicate hashes are allowed here; they are reported through their outcomes.
	if req.Hashes, err = appendHashes(dec.hashes[:0], m.GetBlockHashes()); err != nil {
		return nil, err
	}

	dec.hashes = req.Hashes
	if req.Blocks, err = decodeIndexes(m.GetRegionBlocks()); err != nil {
		return nil, err
	}

	// The timeout limits only this call. The reservation lasts until its TTL ends.
	callCtx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	out, err := att.Reserve(callCtx, &req)
	if err != nil {
		return nil, err
	}

	out.BeganAfter = *req.BeganAfter
	p.Tap.ObserveSave(&req.ReserveRequest)

	// If the client has already cancelled, abort the reservation for it. A client that cancels later
	// can abort it itself, with the token that it chose in the request.
	if err := contextError(ctx); err != nil {
		if out.Reservation != nil {
			att.Abort(attach.ID(out.Reservation))
		}
		return nil, err
	}
	return out, nil
}

// Commit completes a write by publishing the pages of a reservation. It may also start the next write.
func (p *pagesService) Commit(ctx context.Context, m *kvtierv1.CommitRequest) (*kvtierv1.CommitResponse, error) {
	att := callFrom(ctx).attachment
	var req attach.CommitRequest
	req.Durable = m.GetDurable()
	var err error
	if req.Reservation, err = decodeID("reservation", m.GetReservation()); err != nil {
		return nil, err
	}
	if req.Rows, err = decodeIndexes(m.GetRows()); err != nil {
		return nil, err
	}

	if req.Retention, err = decodeRetention(m.GetRetention()); err != nil {
		return nil, err
	}
	if f := m.GetAbortFence(); f != nil {
		req.AbortFence = &attach.Fence{Slot: f.GetSlot(), Value: f.GetValue()}
	}

	outcomes, err := att.Commit(ctx, &req)
	if err != nil {
		return nil, err
	}

	resp := &kvtierv1.CommitResponse{Outcomes: outcomes}
	if next := m.GetNext(); next != nil {
		resp.Next, _ = p.Reserve(ctx, next) // a failure must not hide the commit's outcomes
	}
	return resp, nil
}

// Abort discards the uncommitted blocks of a reservation.
func (p *pagesService) Abort(ctx context.Context, m *kvtierv1.AbortRequest) (*kvtierv1.AbortResponse, error) {
	att := callFrom(ctx).attachment
	reservation, err := decodeID("reservation", m.GetReservation())
	if err != nil {
		return nil, err
	}
	att.Abort(reservation)
	return &kvtierv1.AbortResponse{}, nil
}

// Prefetch starts loading pages in the background.
func (p *pagesService) Prefetch(ctx context.Context, m *kvtierv1.PrefetchRequest) (*kvtierv1.PrefetchResponse, error) {
	att := callFrom(ctx).attachment
	dec := p.decoders.Get().(*decoder)
	defer p.decoders.Put(dec)

	if m.GetPriority() > 100 {
		return nil, invalid("priority is %d, at most 100", m.GetPriority())
	}
	target, err := decodeMemoryTier("tier", m.GetTier())
	if err != nil {
		return nil, err
	}

	timeout, err := decodeDuration("timeout", m.GetTimeout(), wire.DefaultPrefetchTimeout, wire.MaxPrefetchTimeout)
	if err != nil {
		return nil, err
	}

	req := tier.PrefetchRequest{
		Target:     target,
		FirstBlock: int(m.GetFirstBlock()),
		Priority:   uint8(m.GetPriority()),
		Deadline:   time.Now().Add(timeout),
	}

	if req.Load, err = decodeLoad(m.GetLoad()); err != nil {
		return nil, err
	}
	if req.Parts, err = paging.PartSetFromWords(m.GetParts()); err != nil {
		return nil, err
	}
	if req.Namespace, req.Hashes, err = dec.decodeChain(m); err != nil {
		return nil, err
	}
	return att.Prefetch(req) //nolint:contextcheck // the prefetch outlives this call
}

// Cancel stops a prefetch or ends a load.
func (p *pagesService) Cancel(ctx context.Context, m *kvtierv1.CancelRequest) (*kvtierv1.CancelResponse, error) {
	att := callFrom(ctx).attachment
	att.CancelPrefetch(m.GetTicket())
	if id := m.GetLoadId(); id != 0 {
		att.EndLoad(id)
	}
	return &kvtierv1.CancelResponse{}, nil
}

// Retain sets the eviction priority of blocks.
func (p *pagesService) Retain(ctx context.Context, m *kvtierv1.RetainRequest) (*kvtierv1.RetainResponse, error) {
	retention, err := decodeRetention(m.GetRetention())
	if err != nil {
		return nil, err
	}
	if retention == nil {
		return nil, invalid("retention is missing")
	}
	if _, known := kvtierv1.RetainMode_name[int32(m.GetMode())]; !known {
		return nil, invalid("unknown mode %d", m.GetMode())
	}
	c, err := p.resolveRetentionTarget(ctx, m)
	if err != nil {
		return nil, err
	}
	outcomes, err := p.Hierarchy.Retain(c.namespace, c.hashes, *retention, tier.RetainMode(m.GetMode()))
	return &kvtierv1.RetainResponse{Outcomes: attach.AppendEnums(nil, outcomes)}, err
}

// Demote moves blocks to a slower tier.
func (p *pagesService) Demote(ctx context.Context, m *kvtierv1.DemoteRequest) (*kvtierv1.DemoteResponse, error) {
	c, err := p.resolveRetentionTarget(ctx, m)
	if err != nil {
		return nil, err
	}
	outcomes, err := p.Hierarchy.Demote(c.namespace, c.hashes, paging.Tier(m.GetFrom()))
	return &kvtierv1.DemoteResponse{Outcomes: attach.AppendEnums(nil, outcomes)}, err
}

// Drop removes blocks from this node.
func (p *pagesService) Drop(ctx context.Context, m *kvtierv1.DropRequest) (*kvtierv1.DropResponse, error) {
	c, err := p.resolveRetentionTarget(ctx, m)
	if err != nil {
		return nil, err
	}
	outcomes, err := p.Hierarchy.Drop(c.namespace, c.hashes)
	return &kvtierv1.DropResponse{Outcomes: attach.AppendEnums(nil, outcomes)}, err
}

// resolveRetentionTarget returns the blocks that a Retain, Demote or Drop request refers to.
func (p *pagesService) resolveRetentionTarget(ctx context.Context, m chainRequest) (chain, error) {
	caller := auth.CallerFrom(ctx)
	if err := p.Attachments.CheckServing(); err != nil {
		return chain{}, err
	}
	return p.resolveChain(caller, new(decoder), m, nil)
}
