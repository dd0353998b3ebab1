//go:build e2e

package sessions

import (
	"cmp"
	"encoding/binary"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// These are the same as for the dense model of "make bench-cluster".
const (
	blockTokens        = 2048
	maxPromptTokens    = 256 << 10 // longer prompts are left out
	systemPromptTokens = 2048      // requests that share no more are different conversations
	copyShift          = 250       // each copy of the trace is this many requests ahead of the last
)

// windowStarts gives the request of the trace at which each window begins.
var windowStarts = map[int]int{1: 1500, 2: 3000, 3: 4500}

// size is the scale of a replay. Capacities are per server.
type size struct {
	Copies       int   `json:"copies"`  // of the trace, which share no block
	WarmUp       int   `json:"warm_up"` // requests that fill the caches, and are not counted
	Minutes      int   `json:"minutes"` // the length of the window
	RAMMiB       int64 `json:"ram_mib"`
	EngineBlocks int   `json:"engine_blocks"`
}

// pages returns what fits in a node's RAM.
func (s size) pages() int { return int(s.RAMMiB << 20 / clustertest.PageBytes) }

// request is a prompt with at least one whole block.
type request struct {
	at           time.Duration // since the start of the window; negative in the warm-up
	conversation int
	hashes       []paging.BlockHash
	newBlocks    int // that no earlier request has
	tailTokens   int // after the last whole block
}

// workload holds the requests of a replay, in time order.
type workload struct {
	warmUp, window []request
}

func (w workload) warmUpBlocks() (distinct int) {
	for _, r := range w.warmUp {
		distinct += r.newBlocks
	}
	return distinct
}

// arrival is a request of one copy of the trace.
type arrival struct {
	*sim.Request
	at   time.Duration
	copy int
}

// newWorkload selects the requests of a window, and groups them into conversations.
func newWorkload(t *testing.T, trace []sim.Request, window int, s size) workload {
	t.Helper()
	var requests []request
	conversationOf := map[paging.BlockHash]int{} // of the request that first sent a block
	for i, a := range selectArrivals(t, trace, window, s) {
		r := request{at: a.at, conversation: i, hashes: a.hashes(), tailTokens: int(a.InputTokens % blockTokens)}
		if len(r.hashes) == 0 {
			continue
		}

		known := 0
		for _, hash := range r.hashes {
			if _, ok := conversationOf[hash]; ok {
				known++
			}
		}
		if known*blockTokens > systemPromptTokens {
			r.conversation = conversationOf[r.hashes[known-1]]
		}
		for _, hash := range r.hashes[known:] {
			conversationOf[hash] = r.conversation
		}
		r.newBlocks = len(r.hashes) - known
		requests = append(requests, r)
	}

	start := slices.IndexFunc(requests, func(r request) bool { return r.at >= 0 })
	return workload{warmUp: requests[:start], window: requests[start:]}
}

// selectArrivals interleaves shifted copies of the trace, and returns the warm-up followed by the window.
func selectArrivals(t *testing.T, trace []sim.Request, window int, s size) []arrival {
	t.Helper()
	trace = slices.DeleteFunc(slices.Clone(trace), func(r sim.Request) bool {
		return r.InputTokens == 0 || r.InputTokens > maxPromptTokens
	})
	first, ok := windowStarts[window]
	if !ok || first+s.Copies*copyShift > len(trace) {
		t.Fatalf("the trace has no window %d", window)
	}

	var arrivals []arrival
	for c := range s.Copies {
		origin := trace[first+c*copyShift].Timestamp
		for i := range trace {
			at := time.Duration(trace[i].Timestamp-origin) * time.Millisecond
			arrivals = append(arrivals, arrival{Request: &trace[i], at: at, copy: c})
		}
	}
	slices.SortStableFunc(arrivals, func(a, b arrival) int { return cmp.Compare(a.at, b.at) })

	start := slices.IndexFunc(arrivals, func(a arrival) bool { return a.at >= 0 })
	end := slices.IndexFunc(arrivals, func(a arrival) bool { return a.at >= time.Duration(s.Minutes)*time.Minute })
	if start < s.WarmUp || end < 0 {
		t.Fatalf("the trace is too short for window %d of size %+v", window, s)
	}
	return arrivals[start-s.WarmUp : end]
}

// hashes identifies the prompt's whole blocks. An ID of the trace covers its prefix, so a block takes its last one.
func (a arrival) hashes() []paging.BlockHash {
	const idsPerBlock = blockTokens / sim.PublicBlockTokens
	hashes := make([]paging.BlockHash, a.InputTokens/blockTokens)
	for i := range hashes {
		id := a.Blocks[(i+1)*idsPerBlock-1]
		binary.LittleEndian.PutUint64(hashes[i][:], id<<8|uint64(a.copy+1))
	}
	return hashes
}
