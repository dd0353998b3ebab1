package tracerecord

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Node is a node that a recording polls.
type Node struct {
	ID   ids.NodeID
	Name string
	// IsDirectoryOnly says that the node has no engines, so nothing can be missed there.
	IsDirectoryOnly bool
	// Poll calls the node's Tap.
	Poll func(context.Context, *kvtierv1.PollTraceRequest) (*kvtierv1.PollTraceResponse, error)
}

const (
	// pollTimeout limits how long one node can hold up the others, whose queues fill meanwhile.
	pollTimeout = 2 * time.Second
	// maxPollsPerRound is enough for a full queue, and keeps a busy node from prolonging a round for ever.
	maxPollsPerRound = 32
)

var errStreamEnded = errors.New("it has restarted, or was not polled in time")

// source is what a recording knows about one node.
type source struct {
	Node

	latest  *kvtierv1.PollTraceResponse // without its data; nil until the node has responded
	began   time.Time                   // of its stream, on this node's clock
	offset  uint64                      // bytes of the stream received
	partial []byte                      // the start of a call whose rest has not arrived

	// The counters of the node's earlier streams.
	droppedCalls, droppedSaves, setLookups uint64

	err error // why the latest poll has failed; the calls may still arrive with a later one
	gap error // the first reason why calls were lost for good
}

// timedCall is a node's call with its time on this node's clock.
type timedCall struct {
	*kvtierv1.TraceCall
	node ids.NodeID
	at   time.Time
}

// poll returns the node's calls since the previous poll. It records a failure in s.err.
func (s *source) poll(ctx context.Context, key []byte, selector *kvtierv1.NamespaceSelector) (calls []timedCall) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()

	for range maxPollsPerRound {
		req := &kvtierv1.PollTraceRequest{Key: key, Selector: selector, Stream: s.latest.GetStream(), Offset: s.offset}
		resp, err := s.Poll(ctx, req)
		if err != nil {
			s.err = err
			return calls
		}

		s.receive(resp)
		calls = append(calls, s.takeCalls()...)
		if !resp.GetMore() {
			break
		}
	}
	return calls
}

// receive applies a response.
func (s *source) receive(resp *kvtierv1.PollTraceResponse) {
	// The nodes' clocks need not agree. A response takes time, so the earliest estimate of a start is the best.
	began := time.Now().Add(-resp.GetElapsed().AsDuration())
	if resp.GetStream() != s.latest.GetStream() {
		s.gap = cmp.Or(s.gap, s.err)
		if s.latest != nil {
			s.gap = cmp.Or(s.gap, errStreamEnded)
		}
		s.droppedCalls += s.latest.GetDroppedCalls()
		s.droppedSaves += s.latest.GetDroppedSaves()
		s.setLookups += s.latest.GetSetLookups()
		s.began, s.offset, s.partial = began, 0, nil
	} else if began.Before(s.began) {
		s.began = began
	}

	s.partial = append(s.partial, resp.GetData()...)
	s.offset += uint64(len(resp.GetData()))
	resp.Data = nil
	s.latest, s.err = resp, nil
}

// takeCalls decodes the calls that have arrived completely.
func (s *source) takeCalls() (calls []timedCall) {
	for {
		encoded, length := protowire.ConsumeBytes(s.partial)
		if length < 0 {
			return calls
		}
		s.partial = s.partial[length:]

		c := new(kvtierv1.TraceCall)
		if err := proto.Unmarshal(encoded, c); err != nil {
			s.gap = cmp.Or(s.gap, fmt.Errorf("decode a call: %w", err))
			continue
		}
		calls = append(calls, timedCall{c, s.ID, s.began.Add(c.GetAt().AsDuration())})
	}
}

// addTo adds the node to a report of the recording's coverage.
func (s *source) addTo(report *kvtierv1.RecordTraceResponse) {
	if s.IsDirectoryOnly {
		return
	}

	coverage := report.GetCoverage()
	report.DroppedCalls += s.droppedCalls + s.latest.GetDroppedCalls()
	coverage.DroppedSaves += s.droppedSaves + s.latest.GetDroppedSaves()
	coverage.SetLookups += s.setLookups + s.latest.GetSetLookups()
	if s.latest != nil {
		coverage.Nodes++
	}
	if cause := cmp.Or(s.gap, s.err); cause != nil {
		missed := &kvtierv1.MissedNode{Name: s.Name, Cause: cause.Error(), Partly: s.latest != nil}
		coverage.MissedNodes = append(coverage.MissedNodes, missed)
	}
}
