package directory

import (
	"errors"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

// Closing the stores releases their file locks, so the same process can reopen them.
func TestStoresCanBeReopened(t *testing.T) {
	dir := t.TempDir()
	for i := range uint64(3) {
		st, err := openStores(dir)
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

// A replica crashes after it has stored the leader's snapshot, and before it has deleted its own log.
func TestLogContinuesAfterAnInterruptedSnapshotInstall(t *testing.T) {
	for name, test := range map[string]struct {
		snapshot entryID
		next     uint64 // the index at which the log must continue
	}{
		"after the log":   {entryID{9, 1}, 10},
		"of another term": {entryID{2, 2}, 3},
		"of the same log": {entryID{2, 1}, 4},
	} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			st, err := openStores(dir)
			if err != nil {
				t.Fatal(err)
			}
			sink, err := st.Snapshots.Create(1, test.snapshot.index, test.snapshot.term, raft.Configuration{}, 0, nil)
			if err != nil {
				t.Fatal(err)
			}
			entries := []*raft.Log{{Index: 1, Term: 1}, {Index: 2, Term: 1}, {Index: 3, Term: 1}}
			if err := errors.Join(st.Log.StoreLogs(entries), sink.Close(), st.Close()); err != nil {
				t.Fatal(err)
			}

			if st, err = openStores(dir); err != nil {
				t.Fatal(err)
			}
			defer st.Close()
			if last, _, err := lastPosition(st); err != nil || last+1 != test.next {
				t.Errorf("the replica ends at %d, %v; want %d", last, err, test.next-1)
			}
			if err := st.Log.StoreLog(&raft.Log{Index: test.next, Term: 2}); err != nil {
				t.Error(err)
			}
		})
	}
}

// A log whose tail was replaced by a new leader is readable after a restart.
func TestTruncatedLogIsReadAfterARestart(t *testing.T) {
	dir := t.TempDir()
	const kept, written = 5, 10
	st, err := openStores(dir)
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
		if st, err = openStores(dir); err != nil {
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
		files := &fakePageCache{files: map[string]*cachedFile{}}
		dir := t.TempDir()
		open := func() *Stores {
			t.Helper()
			st, err := openStoresOn(files, dir)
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
				files.failSyncs(1)
			}
			if err := st.Log.StoreLogs(batch); (err != nil) != (last && c.syncFails) {
				t.Fatalf("%s: entry %d: %v", c.what, batch[0].Index, err)
			}
		}

		must(t, st.Close()) // possibly before the segment is rotated
		for _, f := range files.files {
			if c.torn {
				f.cache[len(f.cache)-100]++ // in the last entry
			}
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
			files.losePower()
		}
	}
}

// Open times out whether the disk hangs while the log is opened or during the first write. It
// releases the stores once the disk responds again. A disk that is merely slow causes no error.
func TestOpenOnAHungDiskIsBounded(t *testing.T) {
	t.Parallel()
	const hangOnOpen, hangOnWrite, slow = "hang on open", "hang on the first write", "the disk is only slow"
	for _, scenario := range []string{hangOnOpen, hangOnWrite, slow} {
		synctest.Test(t, func(t *testing.T) {
			const openDelay = 40 * time.Second
			unblock := make(chan struct{})
			var closed atomic.Int64
			n := &testNode{
				id: statetest.NodeID(1), cluster: &testCluster{}, accept: make(chan net.Conn), up: true,
				disk: newTestDisk(),
			}

			if scenario == hangOnWrite {
				n.disk.hang = unblock
			}

			dir := t.TempDir()
			start := time.Now()
			openTestStores := func(string) (*Stores, error) {
				switch scenario {
				case slow:
					time.Sleep(openDelay)
				case hangOnOpen:
					<-unblock
				}

				return &Stores{
					Log:       n.disk,
					Stable:    n.disk.InmemStore,
					Snapshots: n.disk.snapshots,
					Close: func() error {
						closed.Add(1)
						return nil
					},
				}, nil
			}
			d, err := Open(t.Context(),
				Config{ID: n.id, Dir: dir, Peers: n, Bootstrap: true, OpenStores: openTestStores})
			took := time.Since(start)
			if scenario == slow {
				if err != nil || took < openDelay {
					t.Errorf("%s: got %v after %v, want success after %v", scenario, err, took, openDelay)
				} else if err := d.Close(); err != nil {
					t.Error(err)
				}
				return
			}

			// On a hung disk, Open gives up after a minute with an actionable error.
			if !errors.Is(err, paging.ErrIO) || took != time.Minute {
				t.Fatalf("%s: %v after %v, want %v after 1m", scenario, err, took, paging.ErrIO)
			}

			for _, want := range []string{dir, "1m0s", "has not responded", "restart the node"} {
				if !strings.Contains(err.Error(), want) {
					t.Errorf("%s: %q does not say %q", scenario, err, want)
				}
			}

			// The stores are closed only after the hung call returns.
			if closed.Load() != 0 {
				t.Errorf("%s: closed during a running call", scenario)
			}

			close(unblock)
			time.Sleep(10 * time.Second)
			if closed.Load() != 1 {
				t.Errorf("%s: closed %d times when the disk answered, want once", scenario, closed.Load())
			}
		})
	}
}
