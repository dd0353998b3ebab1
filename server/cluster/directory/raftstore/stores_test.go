package raftstore

import (
	"errors"
	"slices"
	"testing"

	"github.com/hashicorp/raft"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/server/cluster/directory/raftstore/raftstoretest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Closing the stores releases their file locks, so the same process can reopen them.
func TestStoresCanBeReopened(t *testing.T) {
	dir := t.TempDir()
	for i := range uint64(3) {
		st, err := Open(dir)
		if err != nil {
			t.Fatal(err)
		}

		last, err := st.Log.LastIndex()
		if err != nil || last != i {
			t.Errorf("LastIndex() = %d, %v after reopening; want %d", last, err, i)
		}
		if err := st.Log.StoreLog(&raft.Log{Index: i + 1, Term: 1}); err != nil {
			t.Fatal(err)
		}
		if err := st.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// A log whose tail was replaced by a new leader is readable after a restart.
func TestTruncatedLogIsReadAfterARestart(t *testing.T) {
	dir := t.TempDir()
	const kept, written = 5, 10
	st, err := Open(dir)
	if err != nil {
		t.Fatal(err)
	}

	store := func(index, term uint64) {
		t.Helper()
		if err := st.Log.StoreLog(&raft.Log{Index: index, Term: term, Data: []byte{byte(index)}}); err != nil {
			t.Fatal(err)
		}
	}

	// Write ten entries in term 1, then replace the last five with one entry of term 2.
	for i := uint64(1); i <= written; i++ {
		store(i, 1)
	}

	if err := st.Log.DeleteRange(kept+1, written); err != nil {
		t.Fatal(err)
	}

	store(kept+1, 2)
	for range 2 {
		if err := st.Close(); err != nil {
			t.Fatal(err)
		}
		if st, err = Open(dir); err != nil {
			t.Fatal(err)
		}

		for i := uint64(1); i <= kept+1; i++ {
			var l raft.Log
			err := st.Log.GetLog(i, &l)
			if err != nil || l.Index != i || l.Term != 1+i/(kept+1) || l.Data[0] != byte(i) {
				t.Errorf("entry %d: got %+v, %v; want the entry that was stored last", i, l, err)
			}
		}

		if last, err := st.Log.LastIndex(); err != nil || last != kept+1 {
			t.Errorf("LastIndex() = %d, %v; want %d", last, err, kept+1)
		}
	}

	if err := st.Close(); err != nil {
		t.Error(err)
	}
}

// A crash between filling a segment and rotating it leaves a usable log.
func TestFullSegmentIsReplacedAfterARestart(t *testing.T) {
	for _, c := range []struct {
		what      string
		batch     int    // how many of the 4 entries each write contains
		syncFails bool   // fail the sync of the last write
		torn      bool   // corrupt the last write
		kept      uint64 // entries that must survive
	}{
		{what: "intact log", batch: 1, kept: 4},
		{what: "the last sync failed", batch: 1, syncFails: true, kept: 4},
		{what: "the last entry is torn", batch: 1, syncFails: true, torn: true, kept: 3},
		{what: "the only batch is torn", batch: 4, syncFails: true, torn: true, kept: 0},
	} {
		files := raftstoretest.NewPageCache()
		dir := t.TempDir()
		open := func() *Stores {
			t.Helper()
			st, err := OpenOn(files, dir)
			if err != nil {
				t.Fatal(err)
			}
			return st
		}

		// Shrink the first segment so that four entries fill it.
		must(t, open().Close())
		meta, err := readManifest(dir)
		must(t, err)
		state, err := meta.Load(dir)
		must(t, err)
		state.Segments[0].SizeLimit = 4096
		must(t, errors.Join(meta.CommitState(state), meta.Close()))

		entry := func(i uint64) *raft.Log { return &raft.Log{Index: i, Term: 1, Data: make([]byte, 1000)} }
		st := open()
		for batch := range slices.Chunk([]*raft.Log{entry(1), entry(2), entry(3), entry(4)}, c.batch) {
			last := batch[len(batch)-1].Index == 4 // this batch fills the segment
			if last && c.syncFails {
				files.FailSyncs(1)
			}
			if err := st.Log.StoreLogs(batch); (err != nil) != (last && c.syncFails) {
				t.Fatalf("%s: entry %d: %v", c.what, batch[0].Index, err)
			}
		}

		must(t, st.Close()) // possibly before the segment is rotated
		if c.torn {
			files.Corrupt(100) // in the last entry
		}

		// The log reopens with the surviving entries and accepts more, also after a power loss.
		for last := c.kept; last < c.kept+2; last++ {
			st := open()
			if got, err := st.Log.LastIndex(); err != nil || got != last {
				t.Errorf("%s: last entry %d, want %d, %v", c.what, got, last, err)
			}
			if err := st.Log.StoreLog(entry(last + 1)); err != nil {
				t.Fatalf("%s: entry %d: %v", c.what, last+1, err)
			}

			for i := range last {
				var l raft.Log
				if err := st.Log.GetLog(i+1, &l); err != nil || l.Index != i+1 {
					t.Errorf("%s: entry %d: %v, %v", c.what, i+1, l.Index, err)
				}
			}
			must(t, st.Close())
			files.LosePower()
		}
	}
}
