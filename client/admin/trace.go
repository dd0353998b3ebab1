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
	// Started, if set, is called once the node is recording.
	Started func()
}

// TraceRequest is one recorded prompt. Its JSON form is a line in the trace format published by
// kvcache-ai/Mooncake, with two more fields.
type TraceRequest struct {
	Timestamp   uint32   `json:"timestamp"` // ms since the start
	InputTokens uint64   `json:"input_length"`
	Blocks      []uint32 `json:"hash_ids"` // equal numbers mean equal prefixes
	BlockTokens uint32   `json:"block_tokens"`
	Tenant      uint32   `json:"tenant"` // a sequence number that stands for the tenant
}

// TraceSummary describes how a recording ended.
type TraceSummary struct {
	Requests     uint64
	DroppedCalls uint64 // not recorded because the caller was too slow
	StopReason   string // "duration", "requests" or "distinct blocks"; empty after an error
}

// RecordTrace calls write with each prompt that engines look up on the connected node, until a limit
// is reached. It needs the operator role. With an error, the summary covers what was written.
func (c *Client) RecordTrace(
	ctx context.Context,
	o TraceOptions,
	write func(*TraceRequest) error,
) (TraceSummary, error) {
	// Cancelling closes the stream on every return, including a failed write.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var summary TraceSummary
	stream, err := c.service.RecordTrace(ctx, &kvtierv1.RecordTraceRequest{
		Selector: encodeSelector(o.Selector), Duration: durationpb.New(o.Duration), MaxRequests: o.MaxRequests,
	})

	// The node sends an empty message when it starts recording, then one message per prompt, and
	// finally the limit that ended the recording.
	for err == nil {
		var m *kvtierv1.RecordTraceResponse
		m, err = stream.Recv()

		switch r := m.GetRequest(); {
		case m.GetLimit() != "":
			summary.StopReason, summary.DroppedCalls = m.GetLimit(), m.GetDroppedCalls()
			return summary, nil
		case r != nil:
			err := write(&TraceRequest{
				Timestamp:   r.GetTimestampMs(),
				InputTokens: uint64(len(r.GetBlocks())) * uint64(r.GetBlockTokens()),
				Blocks:      r.GetBlocks(),
				BlockTokens: r.GetBlockTokens(),
				Tenant:      r.GetTenant(),
			})
			if err != nil {
				return summary, err
			}
			summary.Requests++
		case err == nil && o.Started != nil:
			o.Started()
		}
	}
	return summary, fmt.Errorf("record trace: %w", kvstatus.Err(err))
}
