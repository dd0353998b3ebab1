// Package tracerecord captures the prompts that engines look up on a node, for capacity planning.
//
// A trace shows which requests share a prefix, but not their contents: block hashes and tenants are
// replaced by sequence numbers.
package tracerecord

import (
	"context"
	"fmt"
	"hash/maphash"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

const (
	// MaxDuration and maxBlocks bound a recording. Each distinct block takes about 40 bytes.
	MaxDuration = 24 * time.Hour
	maxBlocks   = 4 << 20

	// Limits of the queue between the engines' calls and the recorder. When it is full, prompts are
	// dropped so that engines never wait.
	maxQueuedPrompts = 4096
	maxQueuedBlocks  = 1 << 20

	// An engine looks up a prompt, and then each of its ranks fetches it. To record that as one
	// request, a call is skipped if its last block was part of a request recorded within
	// repeatWindow.
	repeatWindow = 2 * time.Second
)

// Options limits a recording.
type Options struct {
	Selection   paging.Selection
	Duration    time.Duration
	MaxRequests uint64
}

// prompt is one lookup or fetch that the recorder has observed.
type prompt struct {
	at   time.Duration // since the start
	ns   *paging.Namespace
	keys []uint64 // a 64-bit hash of each block's namespace and block hash
}

// Record sends the requests that h receives until a limit is reached, and then a summary. It returns
// paging.ErrUnavailable if another recording is running, or the error of ctx or send.
func Record(
	ctx context.Context,
	h *tier.Hierarchy,
	opts Options,
	send func(*kvtierv1.RecordTraceResponse) error,
) error {
	start := time.Now()
	seed := maphash.MakeSeed()
	queue := make(chan prompt, maxQueuedPrompts)
	var queuedBlocks atomic.Int64
	var dropped atomic.Uint64

	// The observer runs inside the engines' calls, so it only queues the prompt.
	stop, ok := h.ObservePrompts(func(id paging.NamespaceID, ns *paging.Namespace, hashes []paging.BlockHash) {
		if !opts.Selection.Matches(id, ns) {
			return
		}
		if queuedBlocks.Load() > maxQueuedBlocks {
			dropped.Add(1)
			return
		}

		// Keep a 64-bit key per block instead of its hash. The seed is random for each recording.
		p := prompt{at: time.Since(start), ns: ns, keys: make([]uint64, len(hashes))}
		for i := range hashes {
			p.keys[i] = maphash.Comparable(seed, paging.BlockID{Namespace: id, Hash: hashes[i]})
		}
		select {
		case queue <- p:
			queuedBlocks.Add(int64(len(hashes)))
		default:
			dropped.Add(1)
		}
	})
	if !ok {
		return fmt.Errorf("another trace is being recorded on this node: %w", paging.ErrUnavailable)
	}
	defer stop()

	// An empty message tells the caller that recording has begun.
	if err := send(&kvtierv1.RecordTraceResponse{}); err != nil {
		return err
	}

	// finish sends the summary, which names the limit that ended the recording.
	finish := func(limit string) error {
		return send(&kvtierv1.RecordTraceResponse{Limit: limit, DroppedCalls: dropped.Load()})
	}
	timeout := time.NewTimer(opts.Duration)
	defer timeout.Stop()

	anon := anonymizer{blocks: map[uint64]numberedBlock{}, tenants: map[string]uint32{}}
	for recorded := uint64(0); recorded < opts.MaxRequests; {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-timeout.C:
			return finish("duration")
		case p := <-queue:
			queuedBlocks.Add(-int64(len(p.keys)))
			if len(anon.blocks)+len(p.keys) > maxBlocks {
				return finish("distinct blocks")
			}
			if request := anon.anonymize(&p); request != nil {
				if err := send(&kvtierv1.RecordTraceResponse{Request: request}); err != nil {
					return err
				}
				recorded++
			}
		}
	}
	return finish("requests")
}

// anonymizer replaces blocks and tenants with sequence numbers, in order of first appearance.
type anonymizer struct {
	blocks  map[uint64]numberedBlock
	tenants map[string]uint32
}

// numberedBlock is a block that has appeared in the trace.
type numberedBlock struct {
	number     uint32
	recordedMs uint32 // time of the last request that contained it
}

// anonymize converts a prompt to a request, or returns nil if it repeats a recent one.
func (a *anonymizer) anonymize(p *prompt) *kvtierv1.TraceRequest {
	// One overlong prompt would make the whole trace unreadable, so only its prefix is recorded.
	keys := p.keys[:min(len(p.keys), sim.MaxInputTokens/int(p.ns.Layout.BlockTokens))]

	now := uint32(p.at.Milliseconds())
	last, seen := a.blocks[keys[len(keys)-1]]
	if seen && int64(now)-int64(last.recordedMs) < repeatWindow.Milliseconds() {
		return nil
	}

	if _, known := a.tenants[p.ns.Tenant]; !known {
		a.tenants[p.ns.Tenant] = uint32(len(a.tenants))
	}
	request := &kvtierv1.TraceRequest{
		TimestampMs: now,
		Tenant:      a.tenants[p.ns.Tenant],
		BlockTokens: p.ns.Layout.BlockTokens,
	}

	// Number the new blocks, and note the time on all of them for the repeat check above.
	for _, key := range keys {
		block, known := a.blocks[key]
		if !known {
			block.number = uint32(len(a.blocks))
		}
		block.recordedMs = now
		a.blocks[key] = block
		request.Blocks = append(request.Blocks, block.number)
	}
	return request
}
