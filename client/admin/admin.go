// Package admin is the client for kvtier's operator API: status, inspection, drains, rebalancing
// and snapshots. It returns the messages of admin.proto, which documents their fields.
package admin

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/internal/conn"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Client calls a node's operator API. It is safe for concurrent use. Errors match the sentinels in
// package paging, and a caller who is not an operator gets ErrDenied. Unary calls without a
// deadline are limited by Config.CallTimeout.
//
// Besides the methods listed here, it has those of [client.SessionCalls]: Session, Sessions,
// MigrateSession, CancelMigration and CloseSession.
type Client struct {
	client.SessionCalls

	cc      *grpc.ClientConn
	service kvtierv1.AdminServiceClient
	timeout time.Duration
	stale   *staleWatcher
}

// Open creates a client, which connects on its first call. It uses only the Socket, Address,
// TLS, Token, Dial and CallTimeout fields of cfg.
func Open(cfg client.Config) (*Client, error) {
	endpoint := conn.Endpoint{
		Socket:  cfg.Socket,
		Address: cfg.Address,
		TLS:     cfg.TLS,
		Token:   cfg.Token,
		Dialer:  cfg.Dial,
	}

	if err := endpoint.Validate(); err != nil {
		return nil, err
	}
	if cfg.CallTimeout < 0 {
		return nil, fmt.Errorf("client config: timeouts must not be negative: %w", paging.ErrInvalid)
	}

	stale := &staleWatcher{}
	cc, err := endpoint.Dial(grpc.WithUnaryInterceptor(stale.watchUnary), grpc.WithStreamInterceptor(stale.watchStream))
	if err != nil {
		return nil, err
	}

	timeout := cmp.Or(cfg.CallTimeout, conn.DefaultCallTimeout)
	return &Client{
		SessionCalls: client.NewOperatorSessionCalls(cc, timeout),
		cc:           cc,
		service:      kvtierv1.NewAdminServiceClient(cc),
		timeout:      timeout,
		stale:        stale,
	}, nil
}

// Close closes the connection.
func (c *Client) Close() error { return c.cc.Close() }

// Status returns the node's status.
func (c *Client) Status(ctx context.Context) (*kvtierv1.GetStatusResponse, error) {
	return callUnary(ctx, c, "status", c.service.GetStatus, &kvtierv1.GetStatusRequest{})
}

// Tiers returns the status of each tier, fastest first.
func (c *Client) Tiers(ctx context.Context) ([]*kvtierv1.TierStatus, error) {
	resp, err := callUnary(ctx, c, "tiers", c.service.ListTiers, &kvtierv1.ListTiersRequest{})
	return resp.GetTiers(), err
}

// BlocksRequest selects the blocks to list. Zero fields match everything.
type BlocksRequest struct {
	paging.Selector
	Tier      paging.Tier
	Limit     int    // default 100, maximum 10,000
	PageToken string // from the previous call
}

// Blocks lists blocks in no particular order. The returned page token is empty after the
// last page.
func (c *Client) Blocks(ctx context.Context, r BlocksRequest) ([]*kvtierv1.BlockInfo, string, error) {
	req := &kvtierv1.ListBlocksRequest{
		Tenant:    r.Tenant,
		Model:     r.Model,
		Tier:      kvtierv1.Tier(r.Tier),
		PageSize:  uint32(max(r.Limit, 0)),
		PageToken: r.PageToken,
	}

	if r.Namespace != (paging.NamespaceID{}) {
		req.NamespaceId = r.Namespace[:]
	}

	resp, err := callUnary(ctx, c, "list blocks", c.service.ListBlocks, req)
	return resp.GetBlocks(), resp.GetNextPageToken(), err
}

// Block returns a block and its stored pages, given a hash prefix of at least 4 hex digits. With
// verify, the node reads every copy and checks its checksum. It returns ErrNotFound if nothing
// matches and ErrInvalid if the prefix is ambiguous.
func (c *Client) Block(ctx context.Context, hashPrefix string, verify bool) (*kvtierv1.GetBlockResponse, error) {
	return callUnary(ctx, c, "block "+hashPrefix, c.service.GetBlock,
		&kvtierv1.GetBlockRequest{BlockHash: hashPrefix, Verify: verify})
}

// callUnary makes a unary call with the default timeout and converts its error.
func callUnary[Req, Resp any](
	ctx context.Context,
	c *Client,
	op string,
	call func(context.Context, Req, ...grpc.CallOption) (Resp, error),
	req Req,
) (Resp, error) {
	ctx, cancel := conn.WithDefaultTimeout(ctx, c.timeout)
	defer cancel()
	resp, err := call(ctx, req)
	if err != nil {
		return resp, fmt.Errorf("%s: %w", op, kvstatus.Err(err))
	}
	return resp, nil
}
