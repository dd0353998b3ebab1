package admin

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"runtime"
	runtimemetrics "runtime/metrics"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/locate"
	"github.com/kvtier/kvtier/server/api/metrics"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/drain"
	"github.com/kvtier/kvtier/server/purge"
	"github.com/kvtier/kvtier/server/sessions"
	"github.com/kvtier/kvtier/server/tracerecord"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// Service implements kvtierv1.AdminServiceServer. Package rpc authorizes the callers. The fields
// must not change once it is serving.
type Service struct {
	kvtierv1.UnimplementedAdminServiceServer

	Config      func() config.Config // returns the configuration in effect
	Warnings    []string             // configuration warnings from startup
	Identity    datadir.Identity
	Hierarchy   *tier.Hierarchy
	Attachments *attach.Manager
	Locator     *locate.Locator
	Monitor     *metrics.Monitor
	EngineURLs  func() []*kvtierv1.EngineURL // those registered at this node over HTTP
	Purges      *purge.Manager
	Tap         *tracerecord.Tap

	// These are nil on a standalone node.
	Cluster  *cluster.Ref
	Sessions *sessions.Service
	Plans    *drain.Runner

	// CreateCluster implements InitCluster on a node that has not joined yet.
	CreateCluster func(context.Context, *kvtierv1.InitClusterRequest) (*kvtierv1.InitClusterResponse, error)
}

// GetStatus returns the node's health, usage, counters and configuration.
func (s *Service) GetStatus(ctx context.Context, _ *kvtierv1.GetStatusRequest) (*kvtierv1.GetStatusResponse, error) {
	m := s.Monitor.Snapshot()
	liveHeap := []runtimemetrics.Sample{{Name: "/gc/heap/live:bytes"}}
	runtimemetrics.Read(liveHeap)

	out := &kvtierv1.GetStatusResponse{
		Node:            s.Identity.Node[:],
		Incarnation:     s.Identity.Incarnation,
		Version:         s.Monitor.Version,
		ClusterVersion:  s.Monitor.ClusterVersion.Active().String(),
		Started:         timestamppb.New(s.Monitor.Started),
		HeapBytes:       liveHeap[0].Value.Uint64(),
		Goroutines:      uint64(runtime.NumGoroutine()),
		Attachments:     uint32(m.Attachments),
		OrphanedClients: uint32(m.OrphanedClients),
		Leases:          uint64(m.Leases),
		OverdueLeases:   uint64(m.OverdueLeases),
		Reservations:    uint64(m.Reservations),
		Warnings:        slices.Clone(s.Warnings),
		Counters:        m.Values(),
		Tiers:           s.tierStatus(&m),
		ObjectStore:     m.ObjectStore,
		Cluster:         s.clusterStatus(),
		Clients:         s.Attachments.List(),
		Usage:           s.nodeTraffic(&m).GetUsage(),
	}

	out.State, out.Problems = s.Monitor.Health()
	findings := s.Monitor.Findings(s.remoteEngines(ctx)...)
	out.Warnings = append(out.Warnings, s.Monitor.Warnings(findings)...)
	for _, f := range findings {
		out.Diagnoses = append(out.Diagnoses, &kvtierv1.Diagnosis{Cause: f.Cause, Text: f.String()})
	}
	for _, stop := range s.Hierarchy.CommonStops() {
		out.CommonStops = append(out.CommonStops, describeCommonStop(stop))
	}
	for _, f := range s.Config().WithAbsoluteDirs().Fields() {
		out.Config = append(out.Config, &kvtierv1.ConfigValue{Name: f.Name, Value: f.Value, Origin: f.Origin})
	}
	return out, nil
}

// ListTiers returns the usage of each tier.
func (s *Service) ListTiers(context.Context, *kvtierv1.ListTiersRequest) (*kvtierv1.ListTiersResponse, error) {
	m := s.Monitor.Snapshot()
	return &kvtierv1.ListTiersResponse{Tiers: s.tierStatus(&m)}, nil
}

// Limits of ListBlocks and GetBlock.
const (
	defaultListPageSize = 100
	maxListPageSize     = 10000
	minPrefixDigits     = 4
)

// invalid returns a formatted error that wraps paging.ErrInvalid.
func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, paging.ErrInvalid)...)
}

// ListBlocks lists blocks in index order. The page token is the cursor of the previous page's last
// block.
func (s *Service) ListBlocks(_ context.Context, req *kvtierv1.ListBlocksRequest) (*kvtierv1.ListBlocksResponse, error) {
	query := tier.BlockQuery{
		Tenant: req.GetTenant(),
		Model:  req.GetModel(),
		Tier:   paging.Tier(req.GetTier()),
		Limit:  int(req.GetPageSize()),
	}
	if b := req.GetNamespaceId(); len(b) > 0 {
		if len(b) != len(paging.NamespaceID{}) {
			return nil, invalid("namespace_id has %d bytes, want 32", len(b))
		}
		ns := paging.NamespaceID(b)
		query.Namespace = &ns
	}

	if query.Limit == 0 {
		query.Limit = defaultListPageSize
	}
	if query.Limit > maxListPageSize {
		return nil, invalid("page_size is %d, at most %d", query.Limit, maxListPageSize)
	}

	var err error
	if query.After, err = strconv.ParseUint(cmp.Or(req.GetPageToken(), "0"), 10, 64); err != nil {
		return nil, invalid("malformed page_token")
	}

	blocks, err := s.Hierarchy.Blocks(query)
	if err != nil {
		return nil, err
	}

	out := &kvtierv1.ListBlocksResponse{}
	for i := range blocks {
		out.Blocks = append(out.Blocks, encodeBlock(&blocks[i]))
	}

	// A full page of results gets a token even if no blocks follow. The next page is then empty.
	if len(blocks) == query.Limit {
		out.NextPageToken = strconv.FormatUint(blocks[len(blocks)-1].Cursor, 10)
	}
	return out, nil
}

// encodeBlock converts a block's description to its protobuf form.
func encodeBlock(b *tier.BlockInfo) *kvtierv1.BlockInfo {
	out := &kvtierv1.BlockInfo{
		NamespaceId: b.ID.Namespace[:],
		BlockHash:   b.ID.Hash[:],
		Tenant:      b.Tenant,
		Model:       b.Model,
		Parts:       b.RAM.Union(b.Disk).Union(b.Device).Words(),
		Bytes:       uint64(b.Bytes),
		Position:    uint32(b.Position),
		Hits:        uint32(b.Hits),
		Priority:    int32(b.Priority),
		Leases:      uint32(b.Leases),
		Idle:        durationpb.New(b.Idle),
	}

	if b.Retained > 0 {
		out.RetentionLeft = durationpb.New(b.Retained)
	}

	for _, k := range b.Tiers() {
		out.Tiers = append(out.Tiers, kvtierv1.Tier(k))
	}
	return out
}

// GetBlock describes the block with a given hash prefix, and its pages.
func (s *Service) GetBlock(ctx context.Context, req *kvtierv1.GetBlockRequest) (*kvtierv1.GetBlockResponse, error) {
	id, err := s.findBlock(req.GetBlockHash())
	if err != nil {
		return nil, err
	}

	info, pages, err := s.Hierarchy.Block(ctx, id, req.GetVerify())
	if err != nil {
		return nil, err
	}

	out := &kvtierv1.GetBlockResponse{Block: encodeBlock(&info)}
	for _, p := range pages {
		out.Pages = append(out.Pages, &kvtierv1.PageInfo{
			Part: uint32(p.Part), PartName: p.PartName, Key: p.Key[:], Bytes: uint64(p.Bytes), Checksum: p.Checksum,
			Tier: kvtierv1.Tier(p.Tier), Location: p.Location, Verdict: p.Verdict,
			Rank: int32(p.Rank), RankReason: p.Reason,
		})
	}
	return out, nil
}

// findBlock resolves "HASH" or "NAMESPACE/HASH", where both are unique hex prefixes.
func (s *Service) findBlock(ref string) (paging.BlockID, error) {
	query := tier.BlockQuery{Limit: maxListPageSize}
	if namespace, rest, hasNamespace := strings.Cut(ref, "/"); hasNamespace {
		id, err := s.namespaceByPrefix(namespace)
		if err != nil {
			return paging.BlockID{}, err
		}
		query.Namespace = &id
		ref = rest
	}

	if len(ref) < minPrefixDigits || len(ref) > 64 {
		return paging.BlockID{}, invalid("block hash has %d hex digits, want %d to 64", len(ref), minPrefixDigits)
	}

	// Query by whole bytes, then filter on a trailing odd digit.
	prefix, err := hex.DecodeString(ref[:len(ref)&^1])
	if err != nil {
		return paging.BlockID{}, invalid("block hash %q is not hexadecimal", ref)
	}

	query.Prefix = prefix
	blocks, err := s.Hierarchy.Blocks(query)
	if err != nil {
		return paging.BlockID{}, err
	}

	found := blocks[:0]
	for _, b := range blocks {
		if strings.HasPrefix(b.ID.Hash.String(), strings.ToLower(ref)) {
			found = append(found, b)
		}
	}

	switch {
	case len(found) == 0:
		return paging.BlockID{}, fmt.Errorf("no block hash starts with %s: %w", ref, paging.ErrNotFound)
	case len(found) > 1:
		return paging.BlockID{}, ambiguousPrefix(ref, "blocks", found,
			func(b tier.BlockInfo) string { return blockRef(b.ID) })
	}
	return found[0].ID, nil
}

// maxListedMatches limits the candidates shown for an ambiguous prefix.
const maxListedMatches = 8

// ambiguousPrefix returns the error for a prefix with several matches.
func ambiguousPrefix[T any](prefix, what string, found []T, name func(T) string) error {
	var names []string
	for _, x := range found[:min(len(found), maxListedMatches)] {
		names = append(names, name(x))
	}
	if len(found) > maxListedMatches {
		names = append(names, "...")
	}
	return invalid("%d %s start with %s; use a longer prefix: %s", len(found), what, prefix, strings.Join(names, ", "))
}

// tierStatus returns the status of each tier, fastest first.
func (s *Service) tierStatus(m *metrics.Snapshot) []*kvtierv1.TierStatus {
	stats := &m.Hierarchy
	ram := s.wholeTierStatus(kvtierv1.Tier_TIER_RAM, &m.RAM)
	ram.LeasedBytes = uint64(stats.LeasedBytes)
	ram.HitBlocks = uint64(stats.RAMHitBlocks)
	ram.EvictedBlocks = uint64(stats.EvictedBlocks)
	ram.InFlightBytes += uint64(m.StagingBytes)
	ram.Blocks = uint64(stats.RAMBlocks)
	ram.Policy = stats.RAMPolicy
	ram.QueueLength = uint64(stats.LoadQueuePages)

	// The HBM tier is optional, and has an entry for each device.
	var all []*kvtierv1.TierStatus
	if m.HBM != nil {
		hbm := s.wholeTierStatus(kvtierv1.Tier_TIER_HBM, m.HBM)
		hbm.Device = s.Monitor.Devices[0].Kind
		for _, d := range s.Monitor.Devices {
			device := usageStatus(kvtierv1.Tier_TIER_HBM, new(m.Devices[d.String()]))
			device.Device = d.String()
			hbm.Devices = append(hbm.Devices, device)
		}
		hbm.HitBlocks = uint64(stats.DeviceHitBlocks)
		hbm.EvictedBlocks = uint64(stats.DeviceEvictedBlocks)
		hbm.Blocks = uint64(stats.DeviceBlocks)
		hbm.Policy = stats.RAMPolicy
		hbm.QueueLength = uint64(stats.DeviceQueuePages)
		all = append(all, hbm)
	}

	all = append(all, ram)
	if len(m.Disks) == 0 {
		ram.Pool = poolStatus(m.Cluster)
		return all
	}

	// The NVMe tier has an entry for each disk.
	nvme := s.wholeTierStatus(kvtierv1.Tier_TIER_NVME, &m.NVMe.Usage)
	nvme.LoadedFraction = m.NVMe.LoadedFraction
	nvme.HitBlocks = uint64(stats.DiskHitBlocks)
	nvme.EvictedBlocks = uint64(stats.DiskEvictedBlocks)
	nvme.Blocks = uint64(stats.DiskBlocks)
	nvme.Policy = stats.DiskPolicy
	nvme.QueueLength = uint64(stats.WritebackQueueBlocks)
	nvme.CorruptPages = uint64(stats.CorruptPages + stats.WrongPages)
	nvme.IoErrors = uint64(stats.LoadErrors + stats.StoreErrors)
	nvme.DroppedWritebacks = uint64(stats.DroppedWritebacks)
	nvme.Pool = poolStatus(m.Cluster)
	for i, scheduled := range s.Hierarchy.Disks() {
		d := &m.Disks[i]
		nvme.Disks = append(nvme.Disks, &kvtierv1.DiskStatus{
			Path:                  d.Path,
			State:                 d.State.String(),
			Problem:               cmp.Or(scheduled.SpeedProblem, d.Reason),
			LoadedFraction:        d.LoadedFraction,
			BudgetBytes:           uint64(d.BudgetBytes),
			PageBytes:             uint64(d.PageBytes),
			Pages:                 uint64(d.Pages),
			QueuedPages:           uint64(scheduled.QueuedPages),
			ReadBytes:             uint64(d.IO.ReadBytes),
			WrittenBytes:          uint64(d.IO.WrittenBytes),
			IoErrors:              uint64(d.IO.ReadErrors + d.IO.WriteErrors),
			Failures:              uint64(d.Failures),
			Resets:                uint64(d.Resets),
			WriteBudgetBytes:      uint64(d.WriteBudgetBytes),
			WriteBudgetSpentBytes: uint64(d.WriteBudgetSpent),
		})
	}
	return append(all, nvme)
}

// poolStatus returns nil for a node without a cluster.
func poolStatus(m *metrics.ClusterSnapshot) *kvtierv1.PoolStatus {
	if m == nil {
		return nil
	}
	return &kvtierv1.PoolStatus{
		SpillBandwidth: uint64(m.SpillBandwidth),
		SpilledBytes:   uint64(m.Pool.SpilledBytes),
		ReceivedBytes:  uint64(m.Pool.ReceivedBytes),
		DuplicateBytes: uint64(m.Pool.DuplicateBytes),
		RefusedBytes:   uint64(m.Pool.RefusedBytes),
	}
}

// wholeTierStatus is usageStatus with the fields that a single device lacks.
func (s *Service) wholeTierStatus(kind kvtierv1.Tier, u *storage.Usage) *kvtierv1.TierStatus {
	out := usageStatus(kind, u)
	total, permanent := s.Hierarchy.PriorityBytes(paging.Tier(kind))
	out.PriorityBytes, out.PermanentPriorityBytes = uint64(total), uint64(permanent)
	return out
}

// usageStatus returns the status fields that all tiers have in common.
func usageStatus(kind kvtierv1.Tier, u *storage.Usage) *kvtierv1.TierStatus {
	out := &kvtierv1.TierStatus{
		Tier:           kind,
		State:          u.State.String(),
		Problem:        u.Reason,
		BudgetBytes:    uint64(u.BudgetBytes),
		CapacityBytes:  uint64(u.AllocatedBytes),
		PageBytes:      uint64(u.PageBytes),
		InFlightBytes:  uint64(u.InFlightBytes),
		Pages:          uint64(u.Pages),
		FreeBytes:      uint64(max(0, u.AllocatedBytes-u.PageBytes-u.InFlightBytes)),
		LoadedFraction: 1,
	}

	if u.State == storage.Ready && u.Growing {
		out.State = "growing"
	}
	return out
}
