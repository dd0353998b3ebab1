package directory

import (
	"errors"
	"math/rand/v2"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/testutil"
)

// The cache matches its store across appends, truncations and compactions, and stays within its
// limit.
func TestLogCache(t *testing.T) {
	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	store := raft.NewInmemStore()
	cache := &logCache{monitoredLog: monitoredLog{store, newDiskMonitor(func(error) {})}}
	first := uint64(1)
	last := uint64(0)
	term := uint64(1)
	cacheHits := 0
	for range 2000 {
		switch rng.IntN(12) {
		case 0: // a new leader replaces the tail
			if last > first {
				from := first + 1 + rng.Uint64N(last-first)
				if err := cache.DeleteRange(from, last); err != nil {
					t.Fatal(err)
				}
				last = from - 1
				term++
			}
		case 1: // a snapshot was written
			if last > first {
				to := first + rng.Uint64N(last-first)
				if err := cache.DeleteRange(first, to); err != nil {
					t.Fatal(err)
				}
				first = to + 1
			}
		default: // new entries are appended
			logs := make([]*raft.Log, 1+rng.IntN(3))
			for i := range logs {
				last++
				logs[i] = &raft.Log{Index: last, Term: term, Data: make([]byte, rng.IntN(logCacheBytes/8))}
			}
			if err := cache.StoreLogs(logs); err != nil {
				t.Fatal(err)
			}
		}

		if cache.bytes > logCacheBytes && len(cache.entries) > 1 {
			t.Fatalf("seed %d: the cache holds %d bytes, more than its limit", seed, cache.bytes)
		}

		// Read a random entry, or the one past the end, through the cache and from the store.
		var got, want raft.Log
		index := first + rng.Uint64N(last-first+2)
		err := cache.GetLog(index, &got)
		wantErr := store.GetLog(index, &want)
		if !errors.Is(err, wantErr) || got.Index != want.Index || got.Term != want.Term ||
			len(got.Data) != len(want.Data) {
			t.Fatalf("seed %d: entry %d: got term %v, %v; want term %v, %v",
				seed, index, got.Term, err, want.Term, wantErr)
		}

		if n := len(cache.entries); n > 0 && err == nil && index >= cache.entries[0].Index {
			cacheHits++
		}
	}

	if cacheHits == 0 {
		t.Error("no read was served from the cache")
	}
}
