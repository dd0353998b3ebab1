package client

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// This file has the calls that control which blocks stay cached, and in which tier.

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

	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", op, err)
	}

	var outcomes []byte
	err = l.Unary(ctx, op, c.cfg.CallTimeout, func(ctx context.Context) (err error) {
		outcomes, err = do(ctx, l, packed)
		return err
	})
	if err != nil {
		return nil, err
	}
	if len(outcomes) != len(hashes) {
		return nil, fmt.Errorf("%s: %d outcomes for %d blocks: %w", op, len(outcomes), len(hashes), paging.ErrInvalid)
	}
	return decodeEnums[ItemOutcome](outcomes), nil
}
