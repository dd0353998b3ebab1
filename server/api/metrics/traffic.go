package metrics

import (
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/waittime"
)

// Metrics of the cache traffic of each tenant and model.
var (
	requestedTokens = perModel("requested_tokens_total", "Prompt tokens that engines asked for: hits plus misses.")
	hitTokens       = perModel("hit_tokens_total", "Tokens served, by source: hbm, ram, nvme, peer or store.", "tier")
	missedTokens    = perModel("missed_tokens_total", "Tokens that missed, by reason.", "reason")
	newTokens       = perModel("new_tokens_total", "Missed tokens without a known cause: new, or lost elsewhere.")
	evictedTokens   = perModel(
		"evicted_tokens_total",
		"Missed tokens that this node remembers evicting; a lower bound.",
	)
	transferredTokens = perModel("transferred_tokens_total",
		"Tokens that decode engines loaded after a handover from a prefill engine; neither requested nor hits.")
	readBytes     = perModel("read_bytes_total", "Page bytes that engines fetched.")
	writtenBytes  = perModel("written_bytes_total", "Page bytes that engines committed.")
	refusedWrites = perModel("refused_writes_total",
		"Reservations that were cut short, by reason: over_quota or no_space.", "reason")
	waitSeconds = perModel("wait_seconds_total",
		"Time that reads and writes waited, by stage: queue, disk, network or device.", "operation", "stage")
)

// perModel declares a metric whose first labels are tenant and model.
func perModel(name, help string, labels ...string) family {
	return newFamily("cache_"+name, help, append([]string{"tenant", "model"}, labels...)...)
}

// collectTraffic exports the counters of each tenant and model. The hierarchy limits the number of
// models, and with it the number of series.
func collectTraffic(emit emitFunc, m *Snapshot) {
	for _, t := range m.Traffic {
		emitForModel := func(f family, value float64, labels ...string) {
			emit(f, value, append([]string{t.Tenant, t.Model}, labels...)...)
		}

		// Export hits only for the tiers that this node has.
		emitForModel(requestedTokens, float64(t.Requested()))
		emitForModel(hitTokens, float64(t.HitTokens[paging.TierRAM]), "ram")
		if m.HBM != nil {
			emitForModel(hitTokens, float64(t.HitTokens[paging.TierHBM]), "hbm")
		}
		if len(m.Disks) > 0 {
			emitForModel(hitTokens, float64(t.HitTokens[paging.TierNVMe]), "nvme")
		}
		if m.Cluster != nil {
			emitForModel(hitTokens, float64(t.PeerHits()), "peer")
		}
		if m.ObjectStore != nil {
			emitForModel(hitTokens, float64(t.StoreHitTokens), "store")
		}

		// Most reasons never occur, so omit their series until they do.
		for reason, tokens := range t.MissedTokens {
			if tokens > 0 || paging.Reason(reason) == paging.ReasonNotFound {
				emitForModel(missedTokens, float64(tokens), paging.Reason(reason).String())
			}
		}

		emitForModel(newTokens, float64(t.NewTokens))
		emitForModel(evictedTokens, float64(t.EvictedTokens))
		emitForModel(transferredTokens, float64(t.TransferredTokens))
		emitForModel(readBytes, float64(t.ReadBytes))
		emitForModel(writtenBytes, float64(t.WrittenBytes))
		emitForModel(refusedWrites, float64(t.OverQuotaWrites), paging.ReasonOverQuota.String())
		emitForModel(refusedWrites, float64(t.NoSpaceWrites), paging.ReasonNoSpace.String())
		for stage := range waittime.Stage(waittime.NumStages) {
			emitForModel(waitSeconds, t.ReadWait[stage].Seconds(), "read", stage.String())
			if stage != waittime.StageNetwork {
				emitForModel(waitSeconds, t.WriteWait[stage].Seconds(), "write", stage.String())
			}
		}
	}
}
