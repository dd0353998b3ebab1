package admin

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// TraceOptions limits a recording. Duration and MaxRequests are required.
type TraceOptions struct {
	Selector    paging.Selector
	Duration    time.Duration
	MaxRequests uint64
	// Started, if set, is called once the nodes are recording.
	Started func()
}

// TraceRequest is one recorded request. Its JSON form is a line in the trace format published by
// kvcache-ai/Mooncake, with more fields; see docs/guides/capacity.md.
type TraceRequest struct {
	Timestamp   uint32   `json:"timestamp"` // ms since the start
	InputTokens uint64   `json:"input_length"`
	Blocks      []uint32 `json:"hash_ids"` // equal numbers mean equal prefixes
	BlockTokens uint32   `json:"block_tokens"`
	Tenant      uint32   `json:"tenant"` // a sequence number that stands for the tenant

	// These are as in kvtierv1.TraceRequest and kvtierv1.TraceSizes.
	Node         uint32     `json:"node"`
	Nodes        uint32     `json:"nodes,omitempty"`
	EngineTokens uint32     `json:"engine_tokens,omitempty"`
	FoundTokens  uint32     `json:"found_tokens,omitempty"`
	Span         uint32     `json:"span,omitempty"`
	SpanBytes    uint64     `json:"span_bytes,omitempty"`
	WindowBytes  uint64     `json:"window_bytes,omitempty"`
	WindowSpans  uint32     `json:"window_spans,omitempty"`
	StateBytes   uint64     `json:"state_bytes,omitempty"`
	Obstacle     int32      `json:"obstacle,omitempty"`
	Replies      [][]uint32 `json:"replies,omitempty"`

	// What the recording has missed so far, so that a reader of the file knows it too.
	MissedNodes    int    `json:"missed_nodes,omitempty"`
	MissedRequests uint64 `json:"missed_requests,omitempty"`
}

// TraceSummary describes how a recording ended.
type TraceSummary struct {
	Requests     uint64
	DroppedCalls uint64 // requests that were not recorded because the recording was too slow
	StopReason   string // "duration", "requests" or "distinct blocks"; empty after an error

	// Coverage says how many nodes were recorded, and what was missed.
	Coverage *kvtierv1.TraceCoverage
	// Obstacles counts the recorded requests from which the cache's behavior cannot be predicted.
	Obstacles map[kvtierv1.TraceObstacle]uint64
}

// RecordTrace calls write with each request that engines look up in the cluster, until a limit
// is reached. It needs the operator role. With an error, the summary covers what was written.
// write may be nil if the caller needs only the summary.
func (c *Client) RecordTrace(
	ctx context.Context,
	o TraceOptions,
	write func(*TraceRequest) error,
) (TraceSummary, error) {
	if write == nil {
		write = func(*TraceRequest) error { return nil }
	}

	// Cancelling closes the stream on every return, including a failed write.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	summary := TraceSummary{Obstacles: map[kvtierv1.TraceObstacle]uint64{}}
	stream, err := c.service.RecordTrace(ctx, &kvtierv1.RecordTraceRequest{
		Selector: encodeSelector(o.Selector), Duration: durationpb.New(o.Duration), MaxRequests: o.MaxRequests,
	})

	// The first message shows that the nodes are recording. One follows for each request and for each change
	// of the coverage, and the last has the limit that ended the recording.
	for isFirst := true; err == nil; isFirst = false {
		var m *kvtierv1.RecordTraceResponse
		if m, err = stream.Recv(); err != nil {
			break
		}
		if isFirst && o.Started != nil {
			o.Started()
		}

		r := m.GetRequest()
		if r == nil {
			summary.Coverage, summary.DroppedCalls = m.GetCoverage(), m.GetDroppedCalls()
			if summary.StopReason = m.GetLimit(); summary.StopReason != "" {
				return summary, nil
			}
			continue
		}

		if err := write(decodeTraceRequest(r, &summary)); err != nil {
			return summary, err
		}
		summary.Requests++
		if r.GetObstacle() != kvtierv1.TraceObstacle_TRACE_OBSTACLE_UNSPECIFIED {
			summary.Obstacles[r.GetObstacle()]++
		}
	}
	return summary, fmt.Errorf("record trace: %w", kvstatus.Err(err))
}

// decodeTraceRequest converts a request. soFar describes the recording up to it.
func decodeTraceRequest(r *kvtierv1.TraceRequest, soFar *TraceSummary) *TraceRequest {
	sizes := r.GetSizes()
	out := &TraceRequest{
		Timestamp:      r.GetTimestampMs(),
		InputTokens:    uint64(len(r.GetBlocks())) * uint64(r.GetBlockTokens()),
		Blocks:         append([]uint32{}, r.GetBlocks()...), // never null in JSON
		BlockTokens:    r.GetBlockTokens(),
		Tenant:         r.GetTenant(),
		Node:           r.GetNode(),
		Nodes:          r.GetNodes(),
		EngineTokens:   r.GetEngineTokens(),
		FoundTokens:    r.GetFoundTokens(),
		Span:           sizes.GetSpan(),
		SpanBytes:      sizes.GetSpanBytes(),
		WindowBytes:    sizes.GetWindowBytes(),
		WindowSpans:    sizes.GetWindowSpans(),
		StateBytes:     sizes.GetStateBytes(),
		Obstacle:       int32(r.GetObstacle()),
		MissedNodes:    len(soFar.Coverage.GetMissedNodes()),
		MissedRequests: soFar.DroppedCalls + soFar.Coverage.GetSetLookups(),
	}
	for _, reply := range r.GetReplies() {
		out.Replies = append(out.Replies, reply.GetBlocks())
	}
	return out
}
