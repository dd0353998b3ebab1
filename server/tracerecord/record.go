package tracerecord

import (
	"cmp"
	"context"
	"crypto/rand"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

const (
	// MaxDuration and maxBlocks bound a recording. Each distinct block takes about 40 bytes.
	MaxDuration = 24 * time.Hour
	maxBlocks   = 4 << 20

	pollInterval = 200 * time.Millisecond

	// Clients report lookups in batches, so a prompt's saves may arrive before its lookup. A save counts as this much
	// later, or the prompt would be taken for the reply to an earlier one.
	saveDelay = time.Second
)

// Options describes a recording.
type Options struct {
	Selector    *kvtierv1.NamespaceSelector
	Duration    time.Duration
	MaxRequests uint64

	Self  Node
	Peers func() []Node // the other nodes at this time
}

// recording is the state of one call of Record.
type recording struct {
	Options
	send  func(*kvtierv1.RecordTraceResponse) error
	key   []byte
	began time.Time

	sources  map[ids.NodeID]*source
	active   uint32                        // nodes that store pages, and have answered the latest round
	pending  []timedCall                   // received, but not due yet
	replies  []*kvtierv1.TraceReply        // since the latest request
	reported *kvtierv1.RecordTraceResponse // the latest coverage that was sent
	requests uint64

	blocks  *blockNumbers
	tenants map[uint64]uint32
	nodes   map[ids.NodeID]uint32
}

// Record sends the requests of all nodes until a limit is reached, and then a summary. Nodes that cannot be polled
// are reported as missed. It returns paging.ErrUnavailable if this node takes part in another recording, or the error
// of ctx or send.
func Record(ctx context.Context, opts Options, send func(*kvtierv1.RecordTraceResponse) error) error {
	self := &source{Node: opts.Self}
	r := &recording{
		Options: opts,
		send:    send,
		key:     make([]byte, keyBytes),
		began:   time.Now(),
		sources: map[ids.NodeID]*source{self.ID: self},
		blocks:  newBlockNumbers(),
		tenants: map[uint64]uint32{},
		nodes:   map[ids.NodeID]uint32{},
	}
	rand.Read(r.key) // it never fails

	// This node goes first, so that a second recording disturbs no other.
	r.pending = self.poll(ctx, r.key, r.Selector)
	if self.err != nil {
		return self.err
	}

	// The nodes stop before the caller hears of the end, so that it can start another recording at once.
	limit, err := r.run(ctx)
	r.stopNodes(context.WithoutCancel(ctx))
	if err != nil {
		return err
	}
	summary := r.coverage()
	summary.Limit = limit
	return send(summary)
}

// run polls the nodes in rounds, and returns the limit that has ended the recording.
func (r *recording) run(ctx context.Context) (limit string, _ error) {
	var end time.Time
	for {
		roundBegan := time.Now()
		r.pollNodes(ctx)
		if err := ctx.Err(); err != nil {
			return "", err
		}

		// The duration counts from the first message, since only then are all nodes recording.
		if end.IsZero() {
			end = time.Now().Add(r.Duration)
		}
		if report := r.coverage(); !proto.Equal(report, r.reported) {
			r.reported = report
			if err := r.send(report); err != nil {
				return "", err
			}
		}

		// Each node that has answered has delivered its calls up to the start of the round.
		isLast := !roundBegan.Before(end)
		if limit, err := r.sendCalls(roundBegan); limit != "" || err != nil {
			return limit, err
		}
		if isLast {
			return "duration", nil
		}

		select {
		case <-time.After(min(pollInterval, time.Until(end))):
		case <-ctx.Done():
			return "", ctx.Err()
		}
	}
}

// pollNodes adds the calls of the cluster's current nodes to r.pending.
func (r *recording) pollNodes(ctx context.Context) {
	nodes := append(r.Peers(), r.Self)
	calls := make([][]timedCall, len(nodes))
	var polls sync.WaitGroup
	for i, node := range nodes {
		if r.sources[node.ID] == nil {
			r.sources[node.ID] = new(source)
		}
		s := r.sources[node.ID]
		s.Node = node
		polls.Go(func() { calls[i] = s.poll(ctx, r.key, r.Selector) })
	}
	polls.Wait()

	r.active = 0
	for i, node := range nodes {
		if r.sources[node.ID].err == nil && !node.IsDirectoryOnly {
			r.active++
		}
		for _, c := range calls[i] {
			if c.GetRequest() == nil {
				c.at = c.at.Add(saveDelay)
			}
			r.pending = append(r.pending, c)
		}
	}
}

// stopNodes ends the recording on all nodes. One that does not hear of it stops by itself.
func (r *recording) stopNodes(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()

	var polls sync.WaitGroup
	for _, s := range r.sources {
		polls.Go(func() { _, _ = s.Poll(ctx, &kvtierv1.PollTraceRequest{Key: r.key, Stop: true}) })
	}
	polls.Wait()
}

// coverage returns a message that says what the recording has missed so far.
func (r *recording) coverage() *kvtierv1.RecordTraceResponse {
	report := &kvtierv1.RecordTraceResponse{Coverage: &kvtierv1.TraceCoverage{}}
	for _, s := range r.sources {
		s.addTo(report)
	}
	slices.SortFunc(report.GetCoverage().GetMissedNodes(), func(a, b *kvtierv1.MissedNode) int {
		return cmp.Or(cmp.Compare(a.GetName(), b.GetName()), cmp.Compare(a.GetCause(), b.GetCause()))
	})
	return report
}

// sendCalls sends the pending requests up to a time, oldest first. It returns the limit that ends the recording, if
// one has been reached.
func (r *recording) sendCalls(until time.Time) (limit string, _ error) {
	slices.SortStableFunc(r.pending, func(a, b timedCall) int { return a.at.Compare(b.at) })
	for len(r.pending) > 0 && !r.pending[0].at.After(until) {
		c := r.pending[0]
		r.pending = r.pending[1:]
		if len(r.blocks.blocks)+len(c.GetBlocks()) > maxBlocks {
			return "distinct blocks", nil
		}

		if c.GetRequest() == nil {
			r.addReply(c)
			continue
		}

		r.addFoundReplies(c)
		if err := r.send(&kvtierv1.RecordTraceResponse{Request: r.number(c)}); err != nil {
			return "", err
		}
		r.requests++
		if r.requests == r.MaxRequests {
			return "requests", nil
		}
	}
	return "", nil
}

// addReply records the blocks of a save that nothing has named before. Repeating it for a save has no effect.
func (r *recording) addReply(save timedCall) {
	if reply := r.blocks.ofReply(save.GetBlocks()); reply != nil {
		r.replies = append(r.replies, reply)
	}
}

// addFoundReplies records the delayed saves whose blocks a lookup has found, which proves that they are not those of
// its own prompt. An agent's next turn often comes within saveDelay, and the reply would then look older than the
// recording.
func (r *recording) addFoundReplies(lookup timedCall) {
	request, prompt := lookup.GetRequest(), lookup.GetBlocks()
	foundBlocks := int(request.GetFoundTokens() / max(request.GetBlockTokens(), 1))
	unexplained := r.blocks.unnumberedTail(prompt[:min(foundBlocks, len(prompt))])
	if len(unexplained) == 0 {
		return
	}

	for _, c := range r.pending {
		if c.at.Sub(lookup.at) > saveDelay {
			break // the remaining saves came after the lookup
		}
		blocks := c.GetBlocks()
		isSave := c.GetRequest() == nil && len(blocks) > 0
		if isSave && unexplained[blocks[len(blocks)-1]] {
			r.addReply(c)
		}
	}
}

// number completes a call's request with its time, its sequence numbers and the replies that precede it.
func (r *recording) number(c timedCall) *kvtierv1.TraceRequest {
	request := c.GetRequest()
	hasStart := request.GetObstacle() != kvtierv1.TraceObstacle_TRACE_OBSTACLE_NO_START
	request.TimestampMs = uint32(max(c.at.Sub(r.began).Milliseconds(), 0))
	request.Blocks = r.blocks.ofPrompt(c.GetBlocks(), hasStart)
	request.Tenant = sequenceNumber(r.tenants, c.GetTenant())
	request.Node = sequenceNumber(r.nodes, c.node)
	request.Nodes = r.active
	request.Replies, r.replies = r.replies, nil
	return request
}
