package workload

import (
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/kvtier/kvtier/bench/report"
)

// maxErrors bounds the error texts that a report carries.
const maxErrors = 5

// Tally counts what the clients of a run saw. Safe for concurrent use.
type Tally struct {
	Served, Unavailable, Failed    atomic.Int64
	Blocks, Tokens                 atomic.Int64
	HitBlocks, HitTokens           atomic.Int64
	HitTier                        [5]atomic.Int64 // by client.Tier
	Wrong, Lost, Phantom, Corrupt  atomic.Int64
	Committed, Durable, Refused    atomic.Int64
	InPlace, Staged, Read, Written atomic.Int64 // bytes
	Fetch, Commit                  report.Latency
	Decoded, WrongDecodes          atomic.Int64 // requests decoded with attention in place

	mu     sync.Mutex
	first  []string
	RelErr float64 // the worst of the decodes
}

// worst keeps the greatest error of a decode; NaN counts as more than any.
func (t *Tally) worst(rel float64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !(rel <= t.RelErr) {
		t.RelErr = rel
	}
}

// Note keeps the text of an error, if there is room.
func (t *Tally) Note(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.first) < maxErrors {
		t.first = append(t.first, fmt.Sprintf(format, args...))
	}
}

func (t *Tally) Errors() []string {
	t.mu.Lock()
	defer t.mu.Unlock()
	return append([]string(nil), t.first...)
}
