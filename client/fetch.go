package client

import (
	"context"
	"encoding/hex"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// responseMargin is the part of the caller's deadline reserved for the response.
const responseMargin = 2 * time.Millisecond

// Prefix is the result of a Lookup.
type Prefix struct {
	UsableBlocks int    // length of the reusable prefix in blocks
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
	Namespace  paging.NamespaceID
	Hashes     []paging.BlockHash // in chain order
	FirstBlock int                // position of Hashes[0] in the prompt's chain of blocks
	Parts      paging.PartSet     // empty means all parts of the layout
	Mode       Mode
	TargetTier Tier          // tier to load into: TierRAM (the default) or TierHBM
	Timeout    time.Duration // the fetch returns what has arrived by then; 0 returns only resident pages
	TTL        time.Duration // lease duration; 0 uses the node's default
}

// Lookup returns the usable prefix of a chain and the tier of each block. An empty parts set means
// all parts. Nothing is pinned, so a later Fetch can still miss.
func (c *Client) Lookup(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
) (Prefix, error) {
	return c.lookupChain(ctx, ns, hashes, &kvtierv1.LookupRequest{Parts: parts.Words()})
}

// lookupChain adds the chain to req and sends it.
func (c *Client) lookupChain(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	req *kvtierv1.LookupRequest,
) (Prefix, error) {
	if len(hashes) == 0 {
		return Prefix{}, nil
	}

	packed, err := packHashes(hashes)
	if err != nil {
		return Prefix{}, fmt.Errorf("lookup: %w", err)
	}

	req.NamespaceId, req.BlockHashes = ns[:], packed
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
	if len(resp.GetTiers()) != len(hashes) || int(resp.GetUsableBlocks()) > len(hashes) {
		return Prefix{}, fmt.Errorf("lookup: got %d tiers and %d usable blocks for %d blocks: %w",
			len(resp.GetTiers()), resp.GetUsableBlocks(), len(hashes), paging.ErrInvalid)
	}

	return Prefix{
		UsableBlocks: int(resp.GetUsableBlocks()),
		UsableTokens: int64(resp.GetUsableTokens()),
		Tiers:        decodeEnums[Tier](resp.GetTiers()),
	}, nil
}

// Fetch loads cached pages and returns a lease on them, which the caller must release. Blocks that
// cannot be served in time are listed in Lease.Misses and are not an error. A complete miss returns
// a lease with ID 0.
//
// The call ends at the deadline of ctx, or else after r.Timeout plus Config.CallTimeout. On a
// remote client, blocks that exceed Config.ReadBufferBytes miss with ReasonNoSpace. Loading takes at
// most 90% of Config.CallTimeout there, which is also what an r.Timeout of 0 selects.
func (c *Client) Fetch(ctx context.Context, r FetchRequest) (*Lease, error) {
	// A prompt that is shorter than one block has no hashes.
	if len(r.Hashes) == 0 {
		lease := &Lease{Parts: r.Parts}
		lease.state.Store(stateFinished)
		return lease, nil
	}

	packed, err := packHashes(r.Hashes)
	if err != nil {
		return nil, fmt.Errorf("fetch: %w", err)
	}
	if err := ctx.Err(); err != nil {
		return nil, fmt.Errorf("fetch: %w", conn.ContextError(ctx))
	}

	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("fetch: %w", err)
	}

	c.counts.fetches.Add(1)
	lease, err := l.transport.fetch(ctx, &r, packed)
	if err != nil {
		return nil, fmt.Errorf("fetch: %w", err)
	}
	return lease, nil
}

func (m Mode) encode() kvtierv1.FetchMode {
	if m == ModeSet {
		return kvtierv1.FetchMode_FETCH_MODE_SET
	}
	return kvtierv1.FetchMode_FETCH_MODE_PREFIX
}

// Renew extends leases to ttl from now, or to the node's default if ttl is 0. It returns ErrExpired
// for leases that are no longer held. With no leases, it is a cheap round trip to the node.
func (c *Client) Renew(ctx context.Context, ttl time.Duration, leases ...*Lease) error {
	l, err := c.currentLink()
	if err != nil {
		return fmt.Errorf("renew: %w", err)
	}

	req := &kvtierv1.RenewRequest{LeaseTtl: conn.EncodeDuration(ttl)}
	for _, lease := range leases {
		if err := lease.Err(); err != nil {
			return fmt.Errorf("renew: %w", err)
		}
		req.LeaseIds = append(req.LeaseIds, lease.ID)
	}

	// A remote client has no Attach stream, and its leases do not expire.
	var resp *kvtierv1.RenewResponse
	if l.shm == nil {
		err = l.Unary(ctx, "ping", c.cfg.CallTimeout, func(ctx context.Context) error {
			_, err := l.Pages.Ping(ctx, &kvtierv1.PingRequest{})
			return err
		})
	} else {
		var msg *kvtierv1.AttachResponse
		msg, err = l.Call(ctx, &kvtierv1.AttachRequest{Message: &kvtierv1.AttachRequest_Renew{Renew: req}},
			c.cfg.CallTimeout)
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

// NodePrefix is the prefix of a chain that one node holds.
type NodePrefix struct {
	Node         string // id, hex
	Name         string
	Address      string       // gRPC address, if any
	UsableBlocks int          // prefix length in blocks
	UsableTokens int64        // prefix length in tokens
	Tiers        map[Tier]int // prefix length servable from each tier or faster; empty if unknown
}

// Locate helps a router choose a node. It returns each node's prefix of the chain, longest first,
// and the length that a Fetch could serve from the whole cluster. With claimsOnly it uses only the
// directory's records of which node holds which block, and queries no peers.
func (c *Client) Locate(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	claimsOnly bool,
) (nodes []NodePrefix, usable int, err error) {
	packed, err := packHashes(hashes)
	if err != nil {
		return nil, 0, fmt.Errorf("locate: %w", err)
	}

	l, err := c.currentLink()
	if err != nil {
		return nil, 0, fmt.Errorf("locate: %w", err)
	}

	var resp *kvtierv1.LocateResponse
	err = l.Unary(ctx, "locate", c.cfg.CallTimeout, func(ctx context.Context) (err error) {
		resp, err = l.Cluster.Locate(ctx,
			&kvtierv1.LocateRequest{NamespaceId: ns[:], BlockHashes: packed, ClaimsOnly: claimsOnly})
		return err
	})
	if err != nil {
		return nil, 0, err
	}

	for _, n := range resp.GetNodes() {
		p := NodePrefix{
			Node: hex.EncodeToString(n.GetNode()), Name: n.GetName(), Address: n.GetRpcAddress(),
			UsableBlocks: int(n.GetUsableBlocks()), UsableTokens: int64(n.GetUsableTokens()), Tiers: map[Tier]int{},
		}
		for _, t := range n.GetTiers() {
			p.Tiers[Tier(t.GetTier())] += int(t.GetBlocks())
		}
		nodes = append(nodes, p)
	}
	return nodes, int(resp.GetUsableBlocks()), nil
}
