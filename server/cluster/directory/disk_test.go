package directory

import (
	"errors"
	"io"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
)

// testDisk is an in-memory log store with injectable hangs and errors.
type testDisk struct {
	*raft.InmemStore
	snapshots raft.SnapshotStore
	dir       string // for the files beside the stores

	mu                sync.Mutex
	hang              chan struct{} // if set, writes block on it
	writeDelay        time.Duration
	appendFailures    int    // number of appends to fail
	writeErr          error  // if set, all writes return it
	readsUntilFailure int    // countdown to a failing read; 0 disables it
	openFailures      int    // number of opens to fail
	onRead            func() // optional hook for entry reads
}

func newTestDisk() *testDisk {
	return &testDisk{InmemStore: raft.NewInmemStore(), snapshots: raft.NewInmemSnapshotStore()}
}

// open returns the disk as Stores, or an injected error. Tests call it from Config.OpenStores.
func (s *testDisk) open() (*raftstore.Stores, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.openFailures > 0 {
		s.openFailures--
		return nil, errors.New("open refused by the test")
	}
	return &raftstore.Stores{Log: s, Stable: s, Snapshots: s.snapshots, Close: func() error { return nil }}, nil
}

// injectWriteFault blocks while writes hang, then returns the injected write error, if any.
func (s *testDisk) injectWriteFault() error {
	s.mu.Lock()
	hang, writeErr, delay := s.hang, s.writeErr, s.writeDelay
	s.mu.Unlock()
	time.Sleep(delay)
	if hang != nil {
		<-hang
	}
	return writeErr
}

func (s *testDisk) StoreLogs(l []*raft.Log) error {
	s.mu.Lock()
	fail := s.appendFailures > 0
	if fail {
		s.appendFailures--
	}
	s.mu.Unlock()

	if fail {
		return errors.New("append refused by the test")
	}
	if err := s.injectWriteFault(); err != nil {
		return err
	}
	return s.InmemStore.StoreLogs(l)
}

func (s *testDisk) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

func (s *testDisk) DeleteRange(low, high uint64) error {
	if err := s.injectWriteFault(); err != nil {
		return err
	}
	return s.InmemStore.DeleteRange(low, high)
}

func (s *testDisk) Set(key, value []byte) error {
	if err := s.injectWriteFault(); err != nil {
		return err
	}
	return s.InmemStore.Set(key, value)
}

func (s *testDisk) SetUint64(key []byte, value uint64) error {
	if err := s.injectWriteFault(); err != nil {
		return err
	}
	return s.InmemStore.SetUint64(key, value)
}

func (s *testDisk) GetLog(index uint64, l *raft.Log) error {
	s.mu.Lock()
	fail := s.readsUntilFailure == 1
	s.readsUntilFailure = max(0, s.readsUntilFailure-1)
	onRead := s.onRead
	s.mu.Unlock()

	if onRead != nil {
		onRead()
	}
	if fail {
		return errors.New("read refused by the test")
	}
	return s.InmemStore.GetLog(index, l)
}

// blockWrites makes all writes hang until unblockWrites is called.
func (s *testDisk) blockWrites() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.hang = make(chan struct{})
}

// unblockWrites releases hanging writes, if there are any.
func (s *testDisk) unblockWrites() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.hang != nil {
		close(s.hang)
		s.hang = nil
	}
}

// failAppends makes the next n appends fail.
func (s *testDisk) failAppends(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.appendFailures = n
}

// setBroken makes all writes return err. nil repairs the disk.
func (s *testDisk) setBroken(err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.writeErr = err
}

// failRead makes the n-th read of an entry from now on fail.
func (s *testDisk) failRead(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.readsUntilFailure = n
}

// unreadableSnapshots is a snapshot store that accepts writes but fails every Open.
type unreadableSnapshots struct{ raft.SnapshotStore }

func (unreadableSnapshots) Open(string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	return nil, nil, syscall.EIO
}
