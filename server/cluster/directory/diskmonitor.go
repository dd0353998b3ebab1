package directory

import (
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
)

// diskMonitor tracks the running and failed storage calls of one Raft instance.
//
// The first error ends that instance's use of the disk, since raft-wal accepts no writes after a
// failure until it is reopened. Raft panics if it cannot save its term or read a committed entry,
// so those calls pretend to succeed. This is safe because onFailure has already isolated the
// replica and stopped its state machine.
type diskMonitor struct {
	onFailure func(error) // called before the first failing call returns
	once      sync.Once
	err       atomic.Pointer[error]

	appended atomic.Bool // at least one append has succeeded

	mu         sync.Mutex
	nextCallID uint64
	startTimes map[uint64]time.Time // of running calls, by call ID
}

func newDiskMonitor(onFailure func(error)) *diskMonitor {
	return &diskMonitor{onFailure: onFailure, startTimes: map[uint64]time.Time{}}
}

// failure returns the first error, if any.
func (m *diskMonitor) failure() error {
	if err := m.err.Load(); err != nil {
		return *err
	}
	return nil
}

// fail records err if it is the first failure, and returns the first failure.
func (m *diskMonitor) fail(err error) error {
	m.once.Do(func() {
		err = fmt.Errorf("directory log I/O failed: %w: %w", err, paging.ErrIO)
		m.onFailure(err)
		m.err.Store(&err)
	})
	return m.failure()
}

// write calls do and records its failure. If an earlier call has failed, it returns that error
// without calling do.
func (m *diskMonitor) write(do func() error) error {
	if err := m.failure(); err != nil {
		return err
	}
	defer m.trackCall()()
	if err := do(); err != nil {
		return m.fail(err)
	}
	return nil
}

// trackCall records the start of a storage call. The caller calls end when that call returns.
func (m *diskMonitor) trackCall() (end func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	id := m.nextCallID
	m.nextCallID++
	m.startTimes[id] = time.Now()
	return func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		delete(m.startTimes, id)
	}
}

// longestRunningCall returns the age of the oldest running call, or 0.
func (m *diskMonitor) longestRunningCall() time.Duration {
	m.mu.Lock()
	defer m.mu.Unlock()
	var longest time.Duration
	for _, start := range m.startTimes {
		longest = max(longest, time.Since(start))
	}
	return longest
}

// monitoredLog reports a log store's calls to a diskMonitor.
type monitoredLog struct {
	raft.LogStore
	disk *diskMonitor
}

// GetLog implements raft.LogStore. An unreadable entry is recorded as a disk failure and returned
// as a no-op entry.
func (s monitoredLog) GetLog(index uint64, l *raft.Log) error {
	err := s.LogStore.GetLog(index, l)
	if err == nil || (errors.Is(err, raft.ErrLogNotFound) && s.disk.failure() == nil) {
		return err
	}
	_ = s.disk.fail(err)
	*l = raft.Log{Index: index, Type: raft.LogNoop}
	return nil
}

// StoreLog implements raft.LogStore.
func (s monitoredLog) StoreLog(l *raft.Log) error {
	return s.disk.write(func() error { return s.LogStore.StoreLog(l) })
}

// StoreLogs implements raft.LogStore.
func (s monitoredLog) StoreLogs(l []*raft.Log) error {
	err := s.disk.write(func() error { return s.LogStore.StoreLogs(l) })
	if err == nil {
		s.disk.appended.Store(true)
	}
	return err
}

// DeleteRange implements raft.LogStore.
func (s monitoredLog) DeleteRange(low, high uint64) error {
	return s.disk.write(func() error { return s.LogStore.DeleteRange(low, high) })
}

// IsMonotonic implements raft.MonotonicLogStore.
func (s monitoredLog) IsMonotonic() bool {
	m, ok := s.LogStore.(raft.MonotonicLogStore)
	return ok && m.IsMonotonic()
}

// monitoredStable reports a stable store's writes to a diskMonitor.
type monitoredStable struct {
	raft.StableStore
	disk *diskMonitor
}

// Set implements raft.StableStore. Raft handles its errors by withholding the vote.
func (s monitoredStable) Set(key, val []byte) error {
	return s.disk.write(func() error { return s.StableStore.Set(key, val) })
}

// SetUint64 implements raft.StableStore. It hides errors, on which Raft would panic.
func (s monitoredStable) SetUint64(key []byte, val uint64) error {
	_ = s.disk.write(func() error { return s.StableStore.SetUint64(key, val) })
	return nil
}

// monitoredSnapshots reports snapshot read failures to a diskMonitor. After startup Raft might
// panic on an error, so it gets an empty snapshot instead.
type monitoredSnapshots struct {
	raft.SnapshotStore
	disk *diskMonitor
	fsm  *fsm
	read chan<- struct{} // see notifyingReader
}

// Open implements raft.SnapshotStore.
func (s monitoredSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, r, err := s.SnapshotStore.Open(id)
	switch {
	case err == nil:
		s.fsm.snapshotIndex.Store(meta.Index)
		return meta, notifyingReader{r, s.read}, nil
	case !s.fsm.started.Load():
		s.fsm.restoreErr = err // Raft only logs it
		return nil, nil, err
	case errors.Is(err, paging.ErrNotFound): // a newer snapshot has just replaced this one
		return nil, nil, err
	}
	_ = s.disk.fail(err)
	return &raft.SnapshotMeta{ID: id}, io.NopCloser(strings.NewReader("")), nil
}

// notifyingReader puts a token in a channel before each read, unless the channel is full.
type notifyingReader struct {
	io.ReadCloser
	read chan<- struct{}
}

// Read implements io.Reader.
func (r notifyingReader) Read(p []byte) (int, error) {
	select {
	case r.read <- struct{}{}:
	default:
	}
	return r.ReadCloser.Read(p)
}
