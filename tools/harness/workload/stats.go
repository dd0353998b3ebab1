package workload

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/kvtier/kvtier/tools/harness/report"
)

// maxErrors limits the error messages kept for a report.
const maxErrors = 5

// Stats aggregates the results of all engines in a run. It is safe for concurrent use.
type Stats struct {
	// Requests by outcome. A request is unavailable if it failed during a planned outage.
	ServedRequests, UnavailableRequests, FailedRequests atomic.Int64

	Blocks, Tokens       atomic.Int64    // requested
	HitBlocks, HitTokens atomic.Int64    // fetched and verified
	HitsByTier           [5]atomic.Int64 // blocks, by client.Tier

	WrongPages      atomic.Int64 // pages with wrong contents
	LeaseViolations atomic.Int64 // pages that the node reused while they were leased
	PhantomBlocks   atomic.Int64 // blocks that were served but never committed
	CorruptPages    atomic.Int64 // misses that the node attributed to corrupt data

	CommittedBlocks, DurableBlocks atomic.Int64 // blocks stored, and how many of them durably
	RefusedBlocks                  atomic.Int64 // blocks rejected for lack of space

	InPlaceBytes, StagedBytes           atomic.Int64 // bytes read and written through shared memory
	StreamReadBytes, StreamWrittenBytes atomic.Int64 // bytes read and written over a stream

	FetchLatency, CommitLatency   report.Latency
	DecodedRequests, WrongDecodes atomic.Int64 // requests decoded with attention in place

	mu          sync.Mutex
	firstErrors []string
	RelErr      float64 // maximum decode error; read it only after the engines have stopped
}

// recordRelErr tracks the maximum decode error.
func (s *Stats) recordRelErr(rel float64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.RelErr = max(s.RelErr, rel) // once NaN, it stays NaN
}

// RecordError saves an error message. Only the first few are kept.
func (s *Stats) RecordError(format string, args ...any) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.firstErrors) < maxErrors {
		s.firstErrors = append(s.firstErrors, fmt.Sprintf(format, args...))
	}
}

// Errors returns the saved error messages.
func (s *Stats) Errors() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]string(nil), s.firstErrors...)
}
