package client

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file has the calls that control which blocks stay cached, and in which tier. Each comes in
// two forms: one takes block hashes, and the other a range of a session's blocks.

// Retain sets the eviction hint of blocks and returns one outcome per block.
func (c *Client) Retain(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	r Retention,
) ([]ItemOutcome, error) {
	retention, err := encodeRetention(&r)
	if err != nil {
		return nil, fmt.Errorf("retain: %w", err)
	}
	return c.callPerBlock(ctx, "retain", hashes, func(ctx context.Context, l *link, packed []byte) ([]byte, error) {
		resp, err := l.Pages.Retain(ctx,
			&kvtierv1.RetainRequest{NamespaceId: ns[:], BlockHashes: packed, Retention: retention})
		return resp.GetOutcomes(), err
	})
}

// Demote evicts blocks from a tier (RAM by default) once a slower tier has them. It returns one
// outcome per block.
func (c *Client) Demote(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	from Tier,
) ([]ItemOutcome, error) {
	return c.callPerBlock(ctx, "demote", hashes, func(ctx context.Context, l *link, packed []byte) ([]byte, error) {
		resp, err := l.Pages.Demote(ctx,
			&kvtierv1.DemoteRequest{NamespaceId: ns[:], BlockHashes: packed, From: kvtierv1.Tier(from)})
		return resp.GetOutcomes(), err
	})
}

// Drop removes blocks from every tier of the node and returns one outcome per block. A leased block
// is reported as ItemDeferred, and is removed once it is released.
func (c *Client) Drop(ctx context.Context, ns paging.NamespaceID, hashes []paging.BlockHash) ([]ItemOutcome, error) {
	return c.callPerBlock(ctx, "drop", hashes, func(ctx context.Context, l *link, packed []byte) ([]byte, error) {
		resp, err := l.Pages.Drop(ctx, &kvtierv1.DropRequest{NamespaceId: ns[:], BlockHashes: packed})
		return resp.GetOutcomes(), err
	})
}

// Pin keeps blocks in RAM for ttl, or unpins them if ttl is 0, and returns one outcome per block.
// The outcome is ItemClipped if ttl exceeds 24 hours, or if the pinned blocks would exceed a quarter
// of the tier or of the tenant's quota.
func (c *Client) Pin(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	ttl time.Duration,
) ([]ItemOutcome, error) {
	return c.callPerBlock(ctx, "pin", hashes, func(ctx context.Context, l *link, packed []byte) ([]byte, error) {
		resp, err := l.Pages.Pin(ctx,
			&kvtierv1.PinRequest{NamespaceId: ns[:], BlockHashes: packed, Ttl: conn.EncodeDuration(ttl)})
		return resp.GetOutcomes(), err
	})
}

// callPerBlock runs an RPC that returns one outcome per block hash.
func (c *Client) callPerBlock(
	ctx context.Context,
	op string,
	hashes []paging.BlockHash,
	do func(context.Context, *link, []byte) ([]byte, error),
) ([]ItemOutcome, error) {
	if len(hashes) == 0 {
		return nil, nil
	}

	packed, err := packHashes(hashes)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", op, err)
	}

	outcomes, err := c.callForOutcomes(ctx, op,
		func(ctx context.Context, l *link) ([]byte, error) { return do(ctx, l, packed) })
	if err == nil && len(outcomes) != len(hashes) {
		return nil, fmt.Errorf("%s: %d outcomes for %d blocks: %w", op, len(outcomes), len(hashes), paging.ErrInvalid)
	}
	return outcomes, err
}

// callForOutcomes runs an RPC on the current link and decodes the outcomes that it returns.
func (c *Client) callForOutcomes(
	ctx context.Context,
	op string,
	do func(context.Context, *link) ([]byte, error),
) ([]ItemOutcome, error) {
	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", op, err)
	}

	var outcomes []byte
	err = l.Unary(ctx, op, c.cfg.CallTimeout, func(ctx context.Context) (err error) {
		outcomes, err = do(ctx, l)
		return err
	})
	if err != nil {
		return nil, err
	}
	return decodeEnums[ItemOutcome](outcomes), nil
}

// SessionRange selects blocks [From, To) of a session without listing their hashes. A To of 0 means
// the end.
type SessionRange struct {
	Session  string
	From, To uint64
}

func (r *SessionRange) validate() error {
	if r.Session == "" || (r.To != 0 && r.To <= r.From) {
		return fmt.Errorf("invalid range %d to %d of session %q: %w", r.From, r.To, r.Session, paging.ErrInvalid)
	}
	return nil
}

// encode returns the range's wire form, or nil if it names no session.
func (r *SessionRange) encode() *kvtierv1.SessionRange {
	if r == nil || r.Session == "" {
		return nil
	}
	return &kvtierv1.SessionRange{Session: r.Session, FromBlock: r.From, ToBlock: r.To}
}

// maxBlocks returns the maximum number of blocks in the range.
func (r *SessionRange) maxBlocks() int {
	if r.To == 0 {
		return paging.MaxCallBlocks
	}
	return int(min(r.To-r.From, paging.MaxCallBlocks))
}

// allowsBlockCount reports whether n is a possible number of blocks for the range.
func (r *SessionRange) allowsBlockCount(n int) bool {
	return n > 0 && n <= r.maxBlocks() && (r.To == 0 || n == r.maxBlocks())
}

// LookupSession is like Lookup for a session range, which must start at 0.
func (c *Client) LookupSession(ctx context.Context, r SessionRange, parts paging.PartSet) (Prefix, error) {
	if err := r.validate(); err != nil {
		return Prefix{}, fmt.Errorf("lookup: %w", err)
	}

	p, err := c.lookup(ctx, &kvtierv1.LookupRequest{SessionRange: r.encode(), Parts: parts.Words()})
	if err == nil && (!r.allowsBlockCount(len(p.Tiers)) || p.UsableBlocks > len(p.Tiers)) {
		return Prefix{}, fmt.Errorf("lookup: got %d tiers and %d usable blocks for range %d to %d: %w",
			len(p.Tiers), p.UsableBlocks, r.From, r.To, paging.ErrInvalid)
	}
	return p, err
}

// RetainRange is like Retain for a session range. Use RetainSession to change the session's own
// retention.
func (c *Client) RetainRange(ctx context.Context, r SessionRange, hint Retention) ([]ItemOutcome, error) {
	retention, err := encodeRetention(&hint)
	if err != nil {
		return nil, fmt.Errorf("retain: %w", err)
	}

	call := func(ctx context.Context, l *link, blocks *kvtierv1.SessionRange) ([]byte, error) {
		resp, err := l.Pages.Retain(ctx, &kvtierv1.RetainRequest{SessionRange: blocks, Retention: retention})
		return resp.GetOutcomes(), err
	}
	return c.callPerRange(ctx, "retain", r, call)
}

// DemoteRange is like Demote for a session range.
func (c *Client) DemoteRange(ctx context.Context, r SessionRange, from Tier) ([]ItemOutcome, error) {
	call := func(ctx context.Context, l *link, blocks *kvtierv1.SessionRange) ([]byte, error) {
		resp, err := l.Pages.Demote(ctx, &kvtierv1.DemoteRequest{SessionRange: blocks, From: kvtierv1.Tier(from)})
		return resp.GetOutcomes(), err
	}
	return c.callPerRange(ctx, "demote", r, call)
}

// DropRange is like Drop for a session range.
func (c *Client) DropRange(ctx context.Context, r SessionRange) ([]ItemOutcome, error) {
	call := func(ctx context.Context, l *link, blocks *kvtierv1.SessionRange) ([]byte, error) {
		resp, err := l.Pages.Drop(ctx, &kvtierv1.DropRequest{SessionRange: blocks})
		return resp.GetOutcomes(), err
	}
	return c.callPerRange(ctx, "drop", r, call)
}

// PinRange is like Pin for a session range.
func (c *Client) PinRange(ctx context.Context, r SessionRange, ttl time.Duration) ([]ItemOutcome, error) {
	call := func(ctx context.Context, l *link, blocks *kvtierv1.SessionRange) ([]byte, error) {
		resp, err := l.Pages.Pin(ctx, &kvtierv1.PinRequest{SessionRange: blocks, Ttl: conn.EncodeDuration(ttl)})
		return resp.GetOutcomes(), err
	}
	return c.callPerRange(ctx, "pin", r, call)
}

// callPerRange runs an RPC that returns one outcome per block of a session range.
func (c *Client) callPerRange(
	ctx context.Context,
	op string,
	r SessionRange,
	do func(context.Context, *link, *kvtierv1.SessionRange) ([]byte, error),
) ([]ItemOutcome, error) {
	if err := r.validate(); err != nil {
		return nil, fmt.Errorf("%s: %w", op, err)
	}

	outcomes, err := c.callForOutcomes(ctx, op,
		func(ctx context.Context, l *link) ([]byte, error) { return do(ctx, l, r.encode()) })
	if err == nil && !r.allowsBlockCount(len(outcomes)) {
		return nil, fmt.Errorf("%s: %d outcomes for blocks %d to %d: %w",
			op, len(outcomes), r.From, r.To, paging.ErrInvalid)
	}
	return outcomes, err
}
