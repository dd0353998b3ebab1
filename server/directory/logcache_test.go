package directory

import (
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging/testutil"
)

// The cache matches its store across appends, truncations and compactions, and stays within its
// limit.
func TestLogCache(t *testing.T) {
	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	store := raft.NewInmemStore()
	s := &logCache{monitoredLog: monitoredLog{store, newDiskMonitor(func(error) {})}}
	first := uint64(1)
	last := uint64(0)
	term := uint64(1)
	fromMemory := 0
	for range 2000 {
		switch rng.IntN(12) {
		case 0: // a new leader replaces the tail
			if last > first {
				from := first + 1 + rng.Uint64N(last-first)
				if err := s.DeleteRange(from, last); err != nil {
					t.Fatal(err)
				}
				last = from - 1
				term++
			}
		case 1: // a snapshot was written
			if last > first {
				to := first + rng.Uint64N(last-first)
				if err := s.DeleteRange(first, to); err != nil {
					t.Fatal(err)
				}
				first = to + 1
			}
		default:
			logs := make([]*raft.Log, 1+rng.IntN(3))
			for i := range logs {
				last++
				logs[i] = &raft.Log{Index: last, Term: term, Data: make([]byte, rng.IntN(logCacheBytes/8))}
			}
			if err := s.StoreLogs(logs); err != nil {
				t.Fatal(err)
			}
		}

		if s.bytes > logCacheBytes && len(s.entries) > 1 {
			t.Fatalf("seed %d: %d bytes in memory", seed, s.bytes)
		}

		var got, want raft.Log
		index := first + rng.Uint64N(last-first+2)
		err := s.GetLog(index, &got)
		wantErr := store.GetLog(index, &want)
		if !errors.Is(err, wantErr) || got.Index != want.Index || got.Term != want.Term ||
			len(got.Data) != len(want.Data) {
			t.Fatalf("seed %d: entry %d: %v, %v, want %v, %v", seed, index, got.Term, err, want.Term, wantErr)
		}

		if n := len(s.entries); n > 0 && err == nil && index >= s.entries[0].Index {
			fromMemory++
		}
	}

	if fromMemory == 0 {
		t.Error("nothing was read from memory")
	}
}
