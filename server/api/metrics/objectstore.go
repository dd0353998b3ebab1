package metrics

import kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"

type storeStatus = kvtierv1.ObjectStoreStatus

// objectStoreSeries lists the metrics of a node with an object store.
var objectStoreSeries = []series[storeStatus]{
	scalar("object_store_up", "1 if the node uses the object store and it has no problem.",
		func(s *storeStatus) float64 { return boolValue(s.GetEpoch() != 0 && s.GetProblem() == "") }),
	scalar("object_store_budget_bytes", "Size limit of the object store.",
		func(s *storeStatus) float64 { return float64(s.GetBudgetBytes()) }),
	scalar("object_store_used_bytes", "Size of all packs, as of this node's latest listing.",
		func(s *storeStatus) float64 { return float64(s.GetUsedBytes()) }),
	scalar("object_store_packs", "Packs in this node's index.",
		func(s *storeStatus) float64 { return float64(s.GetPacks()) }),
	scalar("object_store_read_bytes_total", "Page bytes loaded from the object store.",
		func(s *storeStatus) float64 { return float64(s.GetReadBytes()) }),
	scalar("object_store_read_requests_total", "Requests for ranges of packs.",
		func(s *storeStatus) float64 { return float64(s.GetReadRequests()) }),
	scalar("object_store_uploaded_bytes_total", "Bytes uploaded to the object store.",
		func(s *storeStatus) float64 { return float64(s.GetUploadedBytes()) }),
	scalar("object_store_queued_blocks", "Blocks that wait to be uploaded, unless the store has them.",
		func(s *storeStatus) float64 { return float64(s.GetQueuedBlocks()) }),
	scalar("object_store_skipped_blocks_total", "Blocks not uploaded: evicted first, too large, or failing repeatedly.",
		func(s *storeStatus) float64 { return float64(s.GetSkippedBlocks()) }),
	scalar("object_store_deleted_bytes_total", "Bytes deleted from the object store.",
		func(s *storeStatus) float64 { return float64(s.GetDeletedBytes()) }),
	scalar("object_store_bad_packs_total", "Packs found missing, truncated, damaged or unreadable.",
		func(s *storeStatus) float64 { return float64(s.GetBadPacks()) }),
	scalar("object_store_errors_total", "Failed reads, polls, uploads and rounds of deletes.",
		func(s *storeStatus) float64 { return float64(s.GetErrors()) }),
}
