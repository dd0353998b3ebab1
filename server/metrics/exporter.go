package metrics

import (
	"fmt"
	"strings"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// series is one exported value: a counter if its name ends in _total, otherwise a gauge.
type series struct {
	name string // without the "kvtier_" prefix
	help string
	read func(m *Snapshot) float64
}

func kindOf(name string) prometheus.ValueType {
	if strings.HasSuffix(name, "_total") {
		return prometheus.CounterValue
	}
	return prometheus.GaugeValue
}

// scalarSeries lists the metrics without labels.
var scalarSeries = []series{
	{"node_uptime_seconds", "Time since the node started.",
		func(m *Snapshot) float64 { return m.Uptime.Seconds() }},
	{"server_attachments", "Attached engine processes.",
		func(m *Snapshot) float64 { return float64(m.Attachments) }},
	{"server_orphaned_clients", "Detached processes that still hold their fd socket open.",
		func(m *Snapshot) float64 { return float64(m.OrphanedClients) }},
	{"server_leases", "Leases held.",
		func(m *Snapshot) float64 { return float64(m.Leases) }},
	{"server_overdue_leases", "Leases held past their deadline.",
		func(m *Snapshot) float64 { return float64(m.OverdueLeases) }},
	{"server_fenced_leases", "Released leases waiting for an engine's fence.",
		func(m *Snapshot) float64 { return float64(m.FencedLeases) }},
	{"server_leased_bytes", "Leased page bytes; a shared page counts once per lease.",
		func(m *Snapshot) float64 { return float64(m.LeasedBytes) }},
	{"server_reservations", "Open write reservations.",
		func(m *Snapshot) float64 { return float64(m.Reservations) }},
	{"server_staging_bytes", "Staging memory of all attachments.",
		func(m *Snapshot) float64 { return float64(m.StagingBytes) }},
	{"server_adopt_tokens", "Group fetches not yet adopted by every rank.",
		func(m *Snapshot) float64 { return float64(m.AdoptTokens) }},
	{"server_prefetches", "Unexpired prefetches.",
		func(m *Snapshot) float64 { return float64(m.Prefetches) }},
	{"server_leases_overdue_total", "Leases that passed their deadline.",
		func(m *Snapshot) float64 { return float64(m.LeasesOverdue) }},
	{"server_fences_expired_total", "Fence waits that timed out.",
		func(m *Snapshot) float64 { return float64(m.FencesExpired) }},
	{"server_leases_lost_total", "Leases whose slots were reused while they were held.",
		func(m *Snapshot) float64 { return float64(m.LeasesLost) }},
	{"server_reservations_expired_total", "Write reservations that expired.",
		func(m *Snapshot) float64 { return float64(m.ReservationsExpired) }},
	{"server_adopt_tokens_expired_total", "Adopt tokens that expired.",
		func(m *Snapshot) float64 { return float64(m.TokensExpired) }},
	{"server_fd_connections_refused_total", "Connections refused on the fd socket.",
		func(m *Snapshot) float64 { return float64(m.FDConnsRefused) }},
	{"server_read_page_bytes_total", "Page bytes streamed to remote clients.",
		func(m *Snapshot) float64 { return float64(m.RPC.ReadPageBytes) }},
	{"server_written_page_bytes_total", "Page bytes streamed from remote clients.",
		func(m *Snapshot) float64 { return float64(m.RPC.WrittenPageBytes) }},
	{"server_corrupt_uploads_total", "Streamed pages that did not match their sender's checksum.",
		func(m *Snapshot) float64 { return float64(m.RPC.CorruptUploads) }},
	{"rpc_calls_in_flight", "Running calls, excluding Attach streams.",
		func(m *Snapshot) float64 { return float64(m.RPC.InFlight) }},
	{"rpc_calls_refused_total", "Calls refused by a concurrency limit.",
		func(m *Snapshot) float64 { return float64(m.RPC.Refused) }},
	{"rpc_connections", "Authenticated gRPC connections.",
		func(m *Snapshot) float64 { return float64(m.RPC.Connections) }},
	{"rpc_request_bytes", "Buffered requests and unread gRPC responses, as charged to request-memory.",
		func(m *Snapshot) float64 { return float64(m.RPC.RequestBytes) }},
	{"auth_anonymous_connections", "gRPC and HTTP connections that have not authenticated.",
		func(m *Snapshot) float64 { return float64(m.Anonymous.Conns) }},
	{"auth_anonymous_dropped_total", "Anonymous connections closed for their age, their traffic or to make room.",
		func(m *Snapshot) float64 { return float64(m.Anonymous.Dropped) }},
	{"auth_denied_total", "gRPC calls and HTTP requests denied for their credentials.",
		func(m *Snapshot) float64 { return float64(m.Denied) }},
	{"auth_admin_denied_total", "Denied calls of the AdminService and of administrative HTTP routes.",
		func(m *Snapshot) float64 { return float64(m.DeniedAdmin) }},
	{"http_refused_total", "HTTP connections that sent data but no valid request.",
		func(m *Snapshot) float64 { return float64(m.HTTPRefused) }},
	{"rpc_peers_refused_total", "Client connections refused for their TLS, certificate or HTTP/2 preface.",
		func(m *Snapshot) float64 { return float64(m.RPC.RefusedPeers) }},
	{"config_reloads_total", "Successful reloads of the configuration.",
		func(m *Snapshot) float64 { return float64(m.Config.Reloads) }},
	{"config_reload_failures_total", "Reloads of the configuration that were rejected.",
		func(m *Snapshot) float64 { return float64(m.Config.Failures) }},
	{"config_settings_pending_restart", "Changed settings that take effect only after a restart.",
		func(m *Snapshot) float64 { return float64(len(m.Config.NeedsRestart)) }},
	{"tls_certificate_expiry_timestamp_seconds", "Unix time at which the certificate expires; 0 without TLS.",
		func(m *Snapshot) float64 { return unixSeconds(m.TLS.NotAfter) }},
	{"tls_reloads_total", "Successful certificate reloads.",
		func(m *Snapshot) float64 { return float64(m.TLS.Reloads) }},
	{"tls_reload_failures_total", "Certificate reloads that were rejected.",
		func(m *Snapshot) float64 { return float64(m.TLS.Failures) }},

	{"tier_lookups_total", "Lookup calls.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.Lookups) }},
	{"tier_fetches_total", "Fetch calls.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.Fetches) }},
	{"tier_requested_blocks_total", "Blocks requested by fetches, both hits and misses.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.RequestedBlocks) }},
	{"tier_missed_blocks_total", "Requested blocks that missed the cache.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.MissedBlocks) }},
	{"tier_migrated_blocks_total", "Blocks migrated to this node; not counted as hits or misses.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.MigratedBlocks) }},
	{"tier_gather_errors_total", "Committed blocks that could not be read from engine or device memory.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.GatherErrors) }},
	{"tier_device_queue_pages", "Pages queued for a device copy.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DeviceQueuePages) }},
	{"tier_corrupt_pages_total", "Loads that failed their checksum.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.CorruptPages) }},
	{"tier_identity_mismatch_pages_total", "Loads that returned a different page.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.IdentityPages) }},
	{"tier_load_errors_total", "Loads that failed with an I/O or other error.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.LoadErrors) }},
	{"tier_reserved_blocks_total", "Blocks for which space was reserved.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.ReservedBlocks) }},
	{"tier_committed_blocks_total", "Blocks committed.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.CommittedBlocks) }},
	{"tier_committed_pages_total", "Pages committed.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.CommittedPages) }},
	{"tier_committed_bytes_total", "Page bytes committed.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.CommittedBytes) }},
	{"tier_duplicate_blocks_total", "Blocks recommitted with identical contents.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DuplicateBlocks) }},
	{"tier_divergent_blocks_total", "Blocks recommitted with different contents.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DivergentBlocks) }},
	{"tier_not_durable_blocks_total", "Blocks of durable commits that could not be flushed.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.NotDurableBlocks) }},
	{"tier_incomplete_blocks_total", "Blocks dropped because some parts were not committed in time.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.IncompleteBlocks) }},
	{"tier_store_errors_total", "Write-back batches that failed, other than for lack of space.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.StoreErrors) }},
	{"tier_disk_full_batches_total", "Write-back batches that found no disk space.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DiskFullBatches) }},
	{"tier_evicted_uncopied_blocks_total", "Blocks evicted from RAM without a copy in another tier.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.EvictedUncopied) }},
	{"tier_dropped_blocks_total", "Blocks dropped by request.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DroppedBlocks) }},
	{"tier_prefetches_total", "Prefetch calls.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.Prefetches) }},
	{"tier_prefetch_blocks_total", "Blocks admitted to a prefetch.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.PrefetchBlocks) }},
	{"tier_prefetch_useful_blocks_total", "Prefetched blocks used before their deadline.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.PrefetchUseful) }},
	{"tier_prefetch_late_blocks_total", "Blocks requested before their prefetch finished.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.PrefetchLate) }},
	{"tier_prefetch_wasted_blocks_total", "Prefetched blocks not used before their deadline.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.PrefetchWasted) }},
	{"tier_index_blocks", "Blocks in the index.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.Blocks) }},
	{"tier_index_bytes", "Memory used by the index.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.IndexBytes) }},
	{"tier_namespaces", "Namespaces registered.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.Namespaces) }},
	{"tier_leased_bytes", "RAM slot bytes in use by readers.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.LeasedBytes) }},
	{"tier_dirty_bytes", "RAM slot bytes that wait for write-back.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DirtyBytes) }},
	{"tier_clean_bytes", "RAM slot bytes that can be evicted immediately.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.CleanBytes) }},
	{"tier_in_flight_bytes", "RAM slot bytes reserved for writes or loads.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.InFlightBytes) }},
	{"tier_pinned_bytes", "Slot bytes of pinned blocks.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.PinnedBytes) }},
	{"tier_writeback_queue_blocks", "Blocks queued for write-back.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.WritebackQueueBlocks) }},
	{"tier_dropped_writebacks_total", "Dirty blocks that were given up before they reached a disk.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DroppedWritebacks) }},
	{"tier_dropped_writeback_bytes_total", "Bytes of dirty blocks that were given up before they reached a disk.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.DroppedWritebackBytes) }},
	{"tier_write_budget_exhausted", "1 while the disks' write budgets hold back dirty blocks.",
		func(m *Snapshot) float64 { return boolValue(m.Hierarchy.WriteBudgetExhausted) }},
	{"tier_index_evicted_blocks_total", "Blocks evicted because the index reached its memory limit.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.IndexEvictedBlocks) }},
	{"tier_load_queue_pages", "Pages queued for loading.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.LoadQueuePages) }},

	{"nvme_reads_total", "Disk reads; each may cover several pages.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.Reads) }},
	{"nvme_read_bytes_total", "Page bytes read from disk.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.ReadBytes) }},
	{"nvme_read_seconds_total", "Time spent on disk reads, including queueing.",
		func(m *Snapshot) float64 { return m.NVMe.IO.ReadTime.Seconds() }},
	{"nvme_writes_total", "Disk writes; each may hold several pages.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.Writes) }},
	{"nvme_written_bytes_total", "Bytes written to disk, including the index.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.WrittenBytes) }},
	{"nvme_write_seconds_total", "Time spent on disk writes, including queueing.",
		func(m *Snapshot) float64 { return m.NVMe.IO.WriteTime.Seconds() }},
	{"nvme_commits_total", "Group commits of the disk index.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.Commits) }},
	{"nvme_commit_seconds_total", "Time spent on group commits, including syncs.",
		func(m *Snapshot) float64 { return m.NVMe.IO.CommitTime.Seconds() }},
	{"nvme_reads_in_flight", "Queued or running disk reads.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.ReadsRunning) }},
	{"nvme_writes_in_flight", "Running disk writes.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.WritesRunning) }},
	{"nvme_hung_reads", "Disk reads that are hung.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.HungReads) }},
	{"nvme_hung_writes", "Disk writes that are hung.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.HungWrites) }},
	{"nvme_read_errors_total", "Reads that failed.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.ReadErrors) }},
	{"nvme_write_errors_total", "Writes, syncs and commits that failed.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.WriteErrors) }},
	{"nvme_index_resets_total", "Times a disk was emptied because of a damaged index or an earlier node identity.",
		func(m *Snapshot) float64 { return float64(m.NVMe.Resets) }},
	{"nvme_segments", "Segment files.",
		func(m *Snapshot) float64 { return float64(m.NVMe.IO.Segments) }},

	{"tier_remote_pages_total", "Pages fetched from peers.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.RemotePages) }},
	{"tier_remote_bytes_total", "Page bytes fetched from peers.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.RemoteBytes) }},
	{"tier_remote_failed_pages_total", "Pages that could not be fetched from peers.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.RemoteFailedPages) }},
	{"tier_served_pages_total", "Pages requested by peers and found on this node.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.ServedPages) }},
	{"tier_served_absent_pages_total", "Pages requested by peers but not found on this node.",
		func(m *Snapshot) float64 { return float64(m.Hierarchy.ServedAbsentPages) }},

	{"cluster_nodes_seen", "Live nodes according to gossip, including this one; 0 if standalone.",
		func(m *Snapshot) float64 { return float64(m.Cluster.NodesSeen) }},
	{"cluster_unhealthy_peers", "Peers excluded from reads after recent failures.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.UnhealthyPeers) }},
	{"directory_leader", "1 if this node is the Raft leader.",
		func(m *Snapshot) float64 { return boolValue(m.Cluster.Leads) }},
	{"directory_leader_known", "1 if a leader is known.",
		func(m *Snapshot) float64 { return boolValue(m.Cluster.Directory.HasLeader) }},
	{"directory_stalled", "1 if this replica has isolated itself because its storage is hung, failing or damaged.",
		func(m *Snapshot) float64 { return boolValue(m.Cluster.Directory.Stalled != "") }},
	{"directory_damaged", "1 if this replica failed a checksum or a comparison and is not yet rebuilt.",
		func(m *Snapshot) float64 { return boolValue(m.Cluster.Directory.Rebuilding) }},
	{"directory_disputed", "1 if this replica differs from a voter and no majority decides between them.",
		func(m *Snapshot) float64 { return boolValue(m.Cluster.Directory.Dispute != "") }},
	{"directory_rebuilds_total", "Times this replica was rebuilt from the leader after damage.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Directory.Rebuilds) }},
	{"directory_applied_total", "Raft log entries applied by this replica.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Directory.Applied) }},
	{"directory_apply_lag_entries", "Raft log entries stored but not yet applied.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Directory.ApplyLag) }},
	{"directory_claims", "Claims (block location records) in the directory.",
		func(m *Snapshot) float64 { return float64(m.Cluster.DirectoryClaims) }},
	{"claims_pending", "Local block changes not yet published to the directory.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Claims.Pending) }},
	{"claims_batches_total", "Claim batches applied.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Claims.Batches) }},
	{"claims_changes_total", "Block changes in applied claim batches.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Claims.Changes) }},
	{"claims_refused_batches_total", "Claim batches partly rejected because the directory was full.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Claims.Full) }},
	{"claims_unclaimed_blocks", "Local blocks not published because the directory is full.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Unclaimed) }},
	{"claims_gaps_total", "Claim batches rejected because of a sequence gap.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Claims.Gaps) }},
	{"claims_compares_total", "Reconciliations of this node's claims with its blocks.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Claims.Compares) }},
	{"claims_repaired_buckets_total", "Claim buckets repaired by reconciliation.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Claims.RepairedBuckets) }},
	{"sessions", "Sessions in the directory.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.Known) }},
	{"sessions_owned", "Sessions that this node owns.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.Owned) }},
	{"sessions_appends_total", "Appends to sessions owned by this node.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.Appends) }},
	{"sessions_appended_blocks_total", "Blocks appended to sessions owned by this node.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.AppendedBlocks) }},
	{"sessions_takeovers_total", "Sessions taken over from nodes that were down.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.TakenOver) }},
	{"sessions_lost_blocks_total", "Block hashes lost in session takeovers.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.LostBlocks) }},
	{"sessions_store_resets_total", "Times the session hash store was damaged and replaced.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.StoreResets) }},
	{"sessions_restored_total", "Sessions whose block hashes were missing from the store and were restored.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.Restored) }},
	{"sessions_migrating", "Running or queued outgoing migrations.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.Migrating) }},
	{"sessions_migration_bytes_total", "Page bytes sent by session migrations.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Sessions.MigratedBytes) }},
	{"sessions_migration_pause_seconds_total", "Time appends were paused by completed migrations.",
		func(m *Snapshot) float64 { return m.Cluster.Sessions.Paused.Seconds() }},
	{"transport_received_pages_total", "Pages received and verified.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.PagesReceived) }},
	{"transport_received_bytes_total", "Bytes of pages received and verified.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.BytesReceived) }},
	{"transport_corrupt_pages_total", "Received pages discarded for a checksum mismatch.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.PagesCorrupt) }},
	{"transport_source_failovers_total", "Page reads retried on another peer.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.SourceFailovers) }},
	{"transport_in_flight_bytes", "Bytes requested from peers and not yet received.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.InFlightBytes) }},
	{"transport_peer_failures_total", "Times a peer was marked unhealthy.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.PeerFailures) }},
	{"transport_sent_pages_total", "Pages sent to peers.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.PagesSent) }},
	{"transport_sent_bytes_total", "Page bytes sent to peers.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.BytesSent) }},
	{"transport_loaded_bytes_total", "Bytes read from disk for other nodes.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.BytesLoaded) }},
	{"transport_corruption_reports_total", "Sent pages that the receiver reported as corrupt.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.CorruptionReports) }},
	{"transport_violations_total", "Connections closed for a protocol violation.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.Violations) }},
	{"transport_timeouts_total", "Connections closed because the peer timed out.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.Timeouts) }},
	{"transport_truncated_frames_total", "Connections that ended in the middle of a frame.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Pages.TruncatedFrames) }},
	{"gossip_refused_total", "Gossip packets dropped: wrong cluster, wrong key or malformed.",
		func(m *Snapshot) float64 { return float64(m.Cluster.GossipRefused) }},
	{"gossip_conflicts_total", "Gossip address conflicts: a node moved, or two nodes share an ID.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Conflicts) }},
	{"peer_port_connections", "Open connections on the peer port.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Port.Conns) }},
	{"peer_port_dial_failures_total", "Failed connection reservations to peers.",
		func(m *Snapshot) float64 { return float64(m.Cluster.Port.DialsFailed) }},
}

// boolValue returns 1 for true and 0 for false.
func boolValue(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// unixSeconds returns t as a Unix time, or 0 for the zero time.
func unixSeconds(t time.Time) float64 {
	if t.IsZero() {
		return 0
	}
	return float64(t.Unix())
}

// transfer is the traffic from one tier to another.
type transfer struct {
	src, dst     string
	pages, bytes int64
}

func (m *Snapshot) transfers() []transfer {
	h := &m.Hierarchy
	return []transfer{
		{"nvme", "ram", h.LoadedPages, h.LoadedBytes},
		{"ram", "nvme", h.StoredPages, h.StoredBytes},
		{"ram", "hbm", h.PromotedPages, h.PromotedBytes},
		{"hbm", "ram", h.OffloadedPages, h.OffloadedBytes},
	}
}

// Values returns the unlabeled metrics and the transfer counters, keyed as in the Prometheus text
// format.
func (m *Snapshot) Values() map[string]float64 {
	out := make(map[string]float64, len(scalarSeries))
	for i := range scalarSeries {
		out["kvtier_"+scalarSeries[i].name] = scalarSeries[i].read(m)
	}
	for _, t := range m.transfers() {
		labels := fmt.Sprintf("{dst=%q,src=%q}", t.dst, t.src)
		out["kvtier_tier_transfer_pages_total"+labels] = float64(t.pages)
		out["kvtier_tier_transfer_bytes_total"+labels] = float64(t.bytes)
	}
	return out
}

// exporter is a Prometheus collector. It takes one snapshot per scrape, so that related values are
// consistent with each other.
type exporter struct{ monitor *Monitor }

var (
	valueDescs = func() []*prometheus.Desc {
		out := make([]*prometheus.Desc, len(scalarSeries))
		for i, v := range scalarSeries {
			out[i] = prometheus.NewDesc("kvtier_"+v.name, v.help, nil, nil)
		}
		return out
	}()
	hitBlocksDesc = prometheus.NewDesc("kvtier_tier_hit_blocks_total",
		"Blocks served from the cache, by source tier.", []string{"tier"}, nil)
	evictedBlocksDesc = prometheus.NewDesc("kvtier_tier_evicted_blocks_total", "Blocks evicted, by tier.",
		[]string{"tier"}, nil)
	missesDesc = prometheus.NewDesc("kvtier_tier_miss_reason_blocks_total", "Missed blocks, by reason.",
		[]string{"reason"}, nil)
	transferPagesDesc = prometheus.NewDesc("kvtier_tier_transfer_pages_total", "Pages copied between local tiers.",
		[]string{"src", "dst"}, nil)
	transferBytesDesc = prometheus.NewDesc("kvtier_tier_transfer_bytes_total",
		"Page bytes copied between local tiers.", []string{"src", "dst"}, nil)
	usageDesc = prometheus.NewDesc("kvtier_tier_bytes",
		"Tier usage by state: budget, held, used, page, in_flight or dead.", []string{"tier", "state"}, nil)
	readyDesc = prometheus.NewDesc("kvtier_tier_ready", "1 if the tier stores pages, 0 otherwise.",
		[]string{"tier"}, nil)
	deviceBytesDesc = prometheus.NewDesc("kvtier_device_page_bytes", "Bytes of pages in the HBM of a device.",
		[]string{"device"}, nil)
	deviceReadyDesc = prometheus.NewDesc(
		"kvtier_device_ready",
		"1 if a device serves its HBM tier, 0 if it has failed.",
		[]string{"device"},
		nil,
	)
	tenantDesc = prometheus.NewDesc("kvtier_tenant_bytes", "Slot bytes used by a tenant in a tier.",
		[]string{"tenant", "tier"}, nil)
	tenantHeldDesc = prometheus.NewDesc("kvtier_tenant_ram_held_bytes",
		"RAM charged to a tenant, including recalled memory that it has not unmapped.", []string{"tenant"}, nil)
	migrationsDesc = prometheus.NewDesc("kvtier_sessions_migrations_total",
		"Finished outgoing session migrations, by outcome.", []string{"outcome"}, nil)
	portRefusedDesc = prometheus.NewDesc("kvtier_peer_port_refused_total", "Peer connections refused, by reason.",
		[]string{"reason"}, nil)
	infoDesc = prometheus.NewDesc("kvtier_node_info", "Always 1; the label holds the kvtier version.",
		[]string{"version"}, nil)
)

// Describe implements prometheus.Collector.
func (e *exporter) Describe(ch chan<- *prometheus.Desc) {
	for _, s := range allDiskSeries {
		ch <- s.desc
	}
	for _, d := range valueDescs {
		ch <- d
	}
	for _, d := range []*prometheus.Desc{
		hitBlocksDesc, evictedBlocksDesc, missesDesc, transferPagesDesc, transferBytesDesc,
		usageDesc, readyDesc, deviceBytesDesc, deviceReadyDesc, tenantDesc, tenantHeldDesc, migrationsDesc,
		portRefusedDesc, infoDesc,
	} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (e *exporter) Collect(ch chan<- prometheus.Metric) {
	m := e.monitor.Snapshot()
	for i := range scalarSeries {
		ch <- prometheus.MustNewConstMetric(valueDescs[i], kindOf(scalarSeries[i].name), scalarSeries[i].read(&m))
	}

	gauge := func(d *prometheus.Desc, v float64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, labels...)
	}

	counter := func(d *prometheus.Desc, v int64, labels ...string) {
		ch <- prometheus.MustNewConstMetric(d, prometheus.CounterValue, float64(v), labels...)
	}

	gauge(infoDesc, 1, e.monitor.Version)
	for _, t := range m.transfers() {
		counter(transferPagesDesc, t.pages, t.src, t.dst)
		counter(transferBytesDesc, t.bytes, t.src, t.dst)
	}

	// Per-tier series exist only for the tiers that the node has.
	h := &m.Hierarchy
	counter(hitBlocksDesc, h.RAMHitBlocks, "ram")
	counter(evictedBlocksDesc, h.EvictedBlocks, "ram")
	collectUsage(gauge, "ram", &m.RAM)
	if m.HBM != nil {
		counter(hitBlocksDesc, h.DeviceHitBlocks, "hbm")
		counter(evictedBlocksDesc, h.DeviceEvictedBlocks, "hbm")
		collectUsage(gauge, "hbm", m.HBM)
		for name, u := range m.Devices {
			gauge(deviceBytesDesc, float64(u.PageBytes), name)
			gauge(deviceReadyDesc, boolValue(u.State == tier.Ready), name)
		}
	}

	if len(m.Disks) > 0 {
		counter(hitBlocksDesc, h.DiskHitBlocks, "nvme")
		counter(evictedBlocksDesc, h.DiskEvictedBlocks, "nvme")
		collectUsage(gauge, "nvme", &m.NVMe.Usage)
		collectDisks(ch, m.Disks)
	}
	if m.Cluster.NodesSeen > 0 {
		counter(hitBlocksDesc, h.RemoteHitBlocks, "remote")
		x := &m.Cluster.Sessions
		counter(migrationsDesc, x.MigrationsDone, "done")
		counter(migrationsDesc, x.MigrationsAborted, "aborted")
		counter(migrationsDesc, x.MigrationsSuperseded, "superseded")
		for reason, n := range m.Cluster.Port.Refused {
			counter(portRefusedDesc, n, reason)
		}
	}

	for r, n := range h.Misses {
		if reason := paging.Reason(r); reason != paging.ReasonNone {
			counter(missesDesc, n, reason.String())
		}
	}

	for _, t := range e.monitor.Hierarchy.Tenants() {
		gauge(tenantDesc, float64(t.RAMBytes), t.Tenant, "ram")
		gauge(tenantHeldDesc, float64(t.RAMHeldBytes), t.Tenant)
		gauge(tenantDesc, float64(t.DiskBytes), t.Tenant, "nvme")
		if m.HBM != nil {
			gauge(tenantDesc, float64(t.DeviceBytes), t.Tenant, "hbm")
		}
	}
}

func collectUsage(gauge func(d *prometheus.Desc, v float64, labels ...string), name string, u *tier.Usage) {
	for _, b := range [...]struct {
		state string
		bytes int64
	}{
		{"budget", u.BudgetBytes}, {"held", u.HeldBytes}, {"used", u.UsedBytes},
		{"page", u.PageBytes}, {"in_flight", u.InFlightBytes}, {"dead", u.DeadBytes},
	} {
		gauge(usageDesc, float64(b.bytes), name, b.state)
	}
	gauge(readyDesc, boolValue(u.State == tier.Ready), name)
}
