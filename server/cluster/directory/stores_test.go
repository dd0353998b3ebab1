package directory

import (
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
)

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
			st, err := raftstore.Open(dir)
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

			if st, err = raftstore.Open(dir); err != nil {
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
			openTestStores := func(string) (*raftstore.Stores, error) {
				switch scenario {
				case slow:
					time.Sleep(openDelay)
				case hangOnOpen:
					<-unblock
				}

				return &raftstore.Stores{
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
