package admin

import (
	"fmt"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/api/metrics"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/waittime"
)

// nodeTraffic returns this node's load and counters.
func (s *Service) nodeTraffic(m *metrics.Snapshot) *kvtierv1.NodeTraffic {
	out := &kvtierv1.NodeTraffic{
		Attachments:  uint32(m.Attachments),
		Leases:       uint64(m.Leases),
		Fetches:      uint64(m.Hierarchy.Fetches),
		RemoteBytes:  uint64(m.Hierarchy.RemoteBytes),
		FetchLatency: s.Monitor.RPC.FetchLatency(),
	}

	var total tier.Traffic
	for _, model := range m.Traffic {
		total.Add(&model.Traffic)
		out.Models = append(out.Models,
			&kvtierv1.ModelUsage{Tenant: model.Tenant, Model: model.Model, Usage: encodeTraffic(&model.Traffic)})
	}
	out.RequestedBlocks, out.MissedBlocks = uint64(total.HitBlocks+total.MissedBlocks), uint64(total.MissedBlocks)
	out.Usage = encodeTraffic(&total)
	return out
}

// encodeTraffic converts cache counters to their protobuf form.
func encodeTraffic(t *tier.Traffic) *kvtierv1.CacheUsage {
	out := &kvtierv1.CacheUsage{
		RequestedTokens:   uint64(t.Requested()),
		HbmHitTokens:      uint64(t.HitTokens[paging.TierHBM]),
		RamHitTokens:      uint64(t.HitTokens[paging.TierRAM]),
		NvmeHitTokens:     uint64(t.HitTokens[paging.TierNVMe]),
		PeerHitTokens:     uint64(t.PeerHits()),
		StoreHitTokens:    uint64(t.StoreHitTokens),
		TransferredTokens: uint64(t.TransferredTokens),
		MissedTokens:      map[string]uint64{},
		NewTokens:         uint64(t.NewTokens),
		EvictedTokens:     uint64(t.EvictedTokens),
		ReadBytes:         uint64(t.ReadBytes),
		WrittenBytes:      uint64(t.WrittenBytes),
		ReadWait:          encodeWaitTimes(&t.ReadWait),
		WriteWait:         encodeWaitTimes(&t.WriteWait),
	}
	for reason, tokens := range t.MissedTokens {
		if tokens > 0 {
			out.MissedTokens[paging.Reason(reason).String()] = uint64(tokens)
		}
	}
	return out
}

// describeCommonStop says where a model's prompts stop matching. It is no warning, because the node cannot tell a
// client that changes its prefix from requests that share only a system prompt.
func describeCommonStop(stop tier.CommonStop) string {
	return fmt.Sprintf("model %q of tenant %q: %d of the last %d prompts stop matching a stored prefix near token %d; "+
		"their new text has %d of the %d missed tokens. That is normal if they share only a system prompt; "+
		"otherwise, see docs/troubleshooting.md#prompts-stop-matching-at-one-position",
		stop.Model, stop.Tenant, stop.Stopped, stop.Prompts, stop.Token, stop.StoppedTokens, stop.MissedTokens)
}

// encodeWaitTimes converts the time spent waiting in each stage to its protobuf form.
func encodeWaitTimes(w *waittime.Times) *kvtierv1.WaitTimes {
	return &kvtierv1.WaitTimes{
		Queue:   durationpb.New(w[waittime.StageQueue]),
		Disk:    durationpb.New(w[waittime.StageDisk]),
		Network: durationpb.New(w[waittime.StageNetwork]),
		Device:  durationpb.New(w[waittime.StageDevice]),
	}
}
