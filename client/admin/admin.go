// Package admin is the client for kvtier's operator API: status, inspection, drains, rebalancing
// and snapshots.
package admin

import (
	"cmp"
	"context"
	"encoding/hex"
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
type Client struct {
	client.SessionCalls

	cc      *grpc.ClientConn
	service kvtierv1.AdminServiceClient
	timeout time.Duration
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

	cc, err := endpoint.Dial()
	if err != nil {
		return nil, err
	}

	timeout := cmp.Or(cfg.CallTimeout, conn.DefaultCallTimeout)
	return &Client{
		SessionCalls: client.NewOperatorSessionCalls(cc, timeout),
		cc:           cc,
		service:      kvtierv1.NewAdminServiceClient(cc),
		timeout:      timeout,
	}, nil
}

// Close closes the connection.
func (c *Client) Close() error { return c.cc.Close() }

// Status is a node's health, usage and configuration.
type Status struct {
	Node            string             `json:"node"` // id, hex
	Incarnation     uint64             `json:"incarnation"`
	Version         string             `json:"version"`
	Started         time.Time          `json:"started"`
	HeapBytes       uint64             `json:"heap_bytes"` // live Go heap, which excludes pages
	Goroutines      uint64             `json:"goroutines"`
	State           string             `json:"state"`    // "starting", "ready", "degraded" or "stopping"
	Problems        []string           `json:"problems"` // one line each, with a suggested fix
	Warnings        []string           `json:"warnings"` // risks that the configuration accepts; they do not degrade the state
	Attachments     uint32             `json:"attachments"`
	OrphanedClients uint32             `json:"orphaned_clients"` // clients with an fd socket but no Attach stream
	Leases          uint64             `json:"leases"`
	OverdueLeases   uint64             `json:"overdue_leases"`
	Reservations    uint64             `json:"reservations"` // writes in progress
	Tiers           []TierStatus       `json:"tiers"`
	Config          []ConfigValue      `json:"config"`
	Counters        map[string]float64 `json:"counters"` // totals by Prometheus metric name
	Cluster         *ClusterStatus     `json:"cluster"`  // nil on a standalone node
}

// ConfigValue is the effective value of a setting.
type ConfigValue struct {
	Name   string `json:"name"`
	Value  string `json:"value"`
	Origin string `json:"origin"` // "default", "file", "env" or "flag"
}

// TierStatus is the usage and health of a tier.
type TierStatus struct {
	Tier           string  `json:"tier"`
	Device         string  `json:"device"` // for HBM: "cuda", or "host" if emulated
	State          string  `json:"state"`
	Problem        string  `json:"problem"`
	Policy         string  `json:"policy"`
	BudgetBytes    uint64  `json:"budget_bytes"`
	CapacityBytes  uint64  `json:"capacity_bytes"` // allocated extents or segments
	PageBytes      uint64  `json:"page_bytes"`
	InFlightBytes  uint64  `json:"in_flight_bytes"`
	LeasedBytes    uint64  `json:"leased_bytes"`
	FreeBytes      uint64  `json:"free_bytes"`
	Pages          uint64  `json:"pages"`
	Blocks         uint64  `json:"blocks"`
	HitBlocks      uint64  `json:"hit_blocks"`
	EvictedBlocks  uint64  `json:"evicted_blocks"`
	CorruptPages   uint64  `json:"corrupt_pages"`
	IOErrors       uint64  `json:"io_errors"`
	QueueLength    uint64  `json:"queue"`  // length of the write-back queue
	LoadedFraction float64 `json:"loaded"` // fraction of the index loaded at startup

	// NVMe tier only.
	DroppedWritebacks uint64       `json:"dropped_writebacks"` // dirty blocks that never reached a disk
	Disks             []DiskStatus `json:"disks"`

	// Devices holds the usage of each device of the HBM tier, named by its Device field.
	Devices []TierStatus `json:"devices,omitempty"`
}

// DiskStatus is the usage and health of one disk. Its counters reset when the node restarts.
type DiskStatus struct {
	Path                  string  `json:"path"`
	State                 string  `json:"state"` // "loading", "ready", "bypass" or "failed"
	Problem               string  `json:"problem"`
	LoadedFraction        float64 `json:"loaded"`
	BudgetBytes           uint64  `json:"budget_bytes"`
	PageBytes             uint64  `json:"page_bytes"`
	Pages                 uint64  `json:"pages"`
	QueuedPages           uint64  `json:"queued_pages"`
	ReadBytes             uint64  `json:"read_bytes"`
	WrittenBytes          uint64  `json:"written_bytes"`
	IOErrors              uint64  `json:"io_errors"`
	Failures              uint64  `json:"failures"`
	Resets                uint64  `json:"resets"`
	WriteBudgetBytes      uint64  `json:"write_budget_bytes"`       // per day; 0 if unlimited
	WriteBudgetSpentBytes uint64  `json:"write_budget_spent_bytes"` // in the last 24 hours
}

// BlockInfo describes a stored block.
type BlockInfo struct {
	Namespace       string        `json:"namespace"` // id, hex
	Name            string        `json:"name"`      // block hash, hex
	Tenant          string        `json:"tenant"`
	Model           string        `json:"model"`
	Tiers           []paging.Tier `json:"tiers"` // fastest first
	Parts           []uint64      `json:"parts"` // bit mask in 64-bit words, lowest first
	Bytes           uint64        `json:"bytes"`
	Position        uint32        `json:"position"` // in its chain
	Hits            uint32        `json:"hits"`
	Priority        uint32        `json:"priority"`
	Leases          uint32        `json:"leases"`
	IdleSeconds     float64       `json:"idle_s"`
	RetainedSeconds float64       `json:"retained_s"` // remaining retention in seconds, or 0
}

// PageInfo is one stored copy of a page.
type PageInfo struct {
	Part     uint32      `json:"part"`
	PartName string      `json:"part_name"`
	Key      string      `json:"key"` // hex
	Bytes    uint64      `json:"bytes"`
	Checksum string      `json:"checksum"` // 16 hex digits
	Tier     paging.Tier `json:"tier"`
	Location string      `json:"location"`          // location, such as "extent 3 offset 4096"
	Verdict  string      `json:"verdict,omitempty"` // after verification: "ok" or the failure
}

// Status returns the node's status.
func (c *Client) Status(ctx context.Context) (*Status, error) {
	resp, err := callUnary(ctx, c, "status", c.service.GetStatus, &kvtierv1.GetStatusRequest{})
	if err != nil {
		return nil, err
	}

	// Problems and Warnings are never nil, so that they encode as [] rather than null in JSON.
	s := &Status{
		Node:            hex.EncodeToString(resp.GetNode()),
		Incarnation:     resp.GetIncarnation(),
		Version:         resp.GetVersion(),
		Started:         resp.GetStarted().AsTime(),
		State:           resp.GetState(),
		Problems:        append([]string{}, resp.GetProblems()...),
		Warnings:        append([]string{}, resp.GetWarnings()...),
		Attachments:     resp.GetAttachments(),
		OrphanedClients: resp.GetOrphanedClients(),
		HeapBytes:       resp.GetHeapBytes(),
		Goroutines:      resp.GetGoroutines(),
		Leases:          resp.GetLeases(),
		OverdueLeases:   resp.GetOverdueLeases(),
		Reservations:    resp.GetReservations(),
		Tiers:           decodeTiers(resp.GetTiers()),
		Counters:        resp.GetCounters(),
		Cluster:         decodeCluster(resp.GetCluster()),
	}

	for _, setting := range resp.GetConfig() {
		s.Config = append(s.Config,
			ConfigValue{Name: setting.GetName(), Value: setting.GetValue(), Origin: setting.GetOrigin()})
	}
	return s, nil
}

// Tiers returns the status of each tier, fastest first.
func (c *Client) Tiers(ctx context.Context) ([]TierStatus, error) {
	resp, err := callUnary(ctx, c, "tiers", c.service.ListTiers, &kvtierv1.ListTiersRequest{})
	return decodeTiers(resp.GetTiers()), err
}

// decodeDisks converts disk statuses from their wire form.
func decodeDisks(in []*kvtierv1.DiskStatus) []DiskStatus {
	out := make([]DiskStatus, len(in))
	for i, d := range in {
		out[i] = DiskStatus{
			Path:                  d.GetPath(),
			State:                 d.GetState(),
			Problem:               d.GetProblem(),
			LoadedFraction:        d.GetLoaded(),
			BudgetBytes:           d.GetBudgetBytes(),
			PageBytes:             d.GetPageBytes(),
			Pages:                 d.GetPages(),
			QueuedPages:           d.GetQueuedPages(),
			ReadBytes:             d.GetReadBytes(),
			WrittenBytes:          d.GetWrittenBytes(),
			IOErrors:              d.GetIoErrors(),
			Failures:              d.GetFailures(),
			Resets:                d.GetResets(),
			WriteBudgetBytes:      d.GetWriteBudgetBytes(),
			WriteBudgetSpentBytes: d.GetWriteBudgetSpentBytes(),
		}
	}
	return out
}

// decodeTiers converts tier statuses, including their per-device entries, from their wire form.
func decodeTiers(in []*kvtierv1.TierStatus) []TierStatus {
	out := make([]TierStatus, len(in))
	for i, t := range in {
		out[i] = TierStatus{
			Tier:           paging.Tier(t.GetTier()).String(),
			Device:         t.GetDevice(),
			State:          t.GetState(),
			Problem:        t.GetProblem(),
			Policy:         t.GetPolicy(),
			BudgetBytes:    t.GetBudgetBytes(),
			CapacityBytes:  t.GetCapacityBytes(),
			PageBytes:      t.GetPageBytes(),
			InFlightBytes:  t.GetInFlightBytes(),
			LeasedBytes:    t.GetLeasedBytes(),
			FreeBytes:      t.GetFreeBytes(),
			Pages:          t.GetPages(),
			Blocks:         t.GetBlocks(),
			HitBlocks:      t.GetHitBlocks(),
			EvictedBlocks:  t.GetEvictedBlocks(),
			CorruptPages:   t.GetCorruptPages(),
			IOErrors:       t.GetIoErrors(),
			QueueLength:    t.GetQueue(),
			LoadedFraction: t.GetLoaded(),

			DroppedWritebacks: t.GetDroppedWritebacks(),
			Disks:             decodeDisks(t.GetDisks()),
			Devices:           decodeTiers(t.GetDevices()),
		}
	}
	return out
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
func (c *Client) Blocks(ctx context.Context, r BlocksRequest) ([]BlockInfo, string, error) {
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
	if err != nil {
		return nil, "", err
	}

	out := make([]BlockInfo, len(resp.GetBlocks()))
	for i, b := range resp.GetBlocks() {
		out[i] = decodeBlock(b)
	}
	return out, resp.GetNextPageToken(), nil
}

// decodeBlock converts a block's description from its wire form.
func decodeBlock(b *kvtierv1.BlockInfo) BlockInfo {
	out := BlockInfo{
		Namespace:       hex.EncodeToString(b.GetNamespaceId()),
		Name:            hex.EncodeToString(b.GetBlockHash()),
		Tenant:          b.GetTenant(),
		Model:           b.GetModel(),
		Tiers:           []paging.Tier{},
		Parts:           b.GetParts(),
		Bytes:           b.GetBytes(),
		Position:        b.GetPosition(),
		Hits:            b.GetHits(),
		Priority:        b.GetPriority(),
		Leases:          b.GetLeases(),
		IdleSeconds:     b.GetIdle().AsDuration().Seconds(),
		RetainedSeconds: b.GetRetentionLeft().AsDuration().Seconds(),
	}

	for _, t := range b.GetTiers() {
		out.Tiers = append(out.Tiers, paging.Tier(t))
	}
	return out
}

// Block returns a block and its stored pages, given a hash prefix of at least 4 hex digits. With
// verify, the node reads every copy and checks its checksum. It returns ErrNotFound if nothing
// matches and ErrInvalid if the prefix is ambiguous.
func (c *Client) Block(ctx context.Context, hashPrefix string, verify bool) (BlockInfo, []PageInfo, error) {
	resp, err := callUnary(ctx, c, "block "+hashPrefix, c.service.GetBlock,
		&kvtierv1.GetBlockRequest{BlockHash: hashPrefix, Verify: verify})
	if err != nil {
		return BlockInfo{}, nil, err
	}

	pages := make([]PageInfo, len(resp.GetPages()))
	for i, p := range resp.GetPages() {
		pages[i] = PageInfo{
			Part:     p.GetPart(),
			PartName: p.GetPartName(),
			Key:      hex.EncodeToString(p.GetKey()),
			Bytes:    p.GetBytes(),
			Checksum: fmt.Sprintf("%016x", p.GetChecksum()),
			Tier:     paging.Tier(p.GetTier()),
			Location: p.GetLocation(),
			Verdict:  p.GetVerdict(),
		}
	}
	return decodeBlock(resp.GetBlock()), pages, nil
}

// AttachmentInfo describes an engine process attached to the node.
type AttachmentInfo struct {
	ID              string  `json:"id"` // first 8 hex digits
	Engine          string  `json:"engine"`
	Tenant          string  `json:"tenant"`
	Group           string  `json:"group"`
	PID             uint32  `json:"pid"`   // 0 if unknown
	State           string  `json:"state"` // "attached", "orphan" (fd socket only) or "quarantined"
	Leases          uint64  `json:"leases"`
	LeasedBytes     uint64  `json:"leased_bytes"`
	StagingBytes    uint64  `json:"staging_bytes"`
	AgeSeconds      float64 `json:"age_s"`
	OrphanedSeconds float64 `json:"orphaned_s"` // seconds since its stream ended, or 0
}

// Attachments lists attached and orphaned clients, oldest first.
func (c *Client) Attachments(ctx context.Context) ([]AttachmentInfo, error) {
	resp, err := callUnary(ctx, c, "attachments", c.service.ListAttachments, &kvtierv1.ListAttachmentsRequest{})
	if err != nil {
		return nil, err
	}

	out := make([]AttachmentInfo, len(resp.GetAttachments()))
	for i, attachment := range resp.GetAttachments() {
		out[i] = AttachmentInfo{
			ID:              attachment.GetId(),
			Engine:          attachment.GetEngine(),
			Tenant:          attachment.GetTenant(),
			Group:           attachment.GetGroup(),
			PID:             attachment.GetPid(),
			State:           attachment.GetState(),
			Leases:          attachment.GetLeases(),
			LeasedBytes:     attachment.GetLeasedBytes(),
			StagingBytes:    attachment.GetStagingBytes(),
			AgeSeconds:      attachment.GetAge().AsDuration().Seconds(),
			OrphanedSeconds: attachment.GetOrphanedFor().AsDuration().Seconds(),
		}
	}
	return out, nil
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
