package workload

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/kvtier/kvtier/bench/report"
)

// maxErrors limits the error messages kept for a report.
const maxErrors = 5

// Stats aggregates the results of all engines in a run. It is safe for concurrent use.
type Stats struct {
	Served, Unavailable, Failed    atomic.Int64
	Blocks, Tokens                 atomic.Int64
	HitBlocks, HitTokens           atomic.Int64
	HitTier                        [5]atomic.Int64 // by client.Tier
	Wrong, Lost, Phantom, Corrupt  atomic.Int64
	Committed, Durable, Refused    atomic.Int64
	InPlace, Staged, Read, Written atomic.Int64 // bytes
	Fetch, Commit                  report.Latency
	Decoded, WrongDecodes          atomic.Int64 // requests decoded with attention in place

	mu          sync.Mutex
	firstErrors []string
	RelErr      float64 // maximum decode error; read it only after the engines have stopped
}

// recordRelErr tracks the maximum decode error.
func (t *Stats) recordRelErr(rel float64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !(rel <= t.RelErr) {
		t.RelErr = rel
	}
}

// RecordError saves an error message. Only the first few are kept.
func (t *Stats) RecordError(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.firstErrors) < maxErrors {
		t.firstErrors = append(t.firstErrors, fmt.Sprintf(format, args...))
	}
}

// Errors returns the saved error messages.
func (t *Stats) Errors() []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return append([]string(nil), t.firstErrors...)
}
