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
	"github.com/hashicorp/raft-wal/types"

	"github.com/kvtier/kvtier/paging"
)

// diskMonitor tracks the running and failed storage calls of one Raft instance.
//
// The first error ends that instance's use of the disk, since a failed sync makes later writes
// unsafe until repairWAL has run. Raft panics if it cannot save its term or read a committed entry,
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
	disk     *diskMonitor
	fsm      *fsm
	progress *openProgress
}

// Open implements raft.SnapshotStore.
func (s monitoredSnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	meta, r, err := s.SnapshotStore.Open(id)
	switch {
	case err == nil:
		s.fsm.openedSnapshot.Store(meta)
		return meta, progressReader{r, s.progress}, nil
	case !s.fsm.started.Load():
		s.fsm.restoreErr = err // Raft only logs it
		return nil, nil, err
	case errors.Is(err, paging.ErrNotFound): // a newer snapshot has just replaced this one
		return nil, nil, err
	}
	_ = s.disk.fail(err)
	return &raft.SnapshotMeta{ID: id}, io.NopCloser(strings.NewReader("")), nil
}

// openProgress tells a replica that takes long to open from one whose disk hangs.
type openProgress struct {
	hasRead  atomic.Bool // since the last call of isStuck
	decoding atomic.Bool // a snapshot is open, and not waiting for the disk
}

// isStuck reports whether the replica has done nothing but wait since the previous call.
func (p *openProgress) isStuck() bool { return !p.decoding.Load() && !p.hasRead.Swap(false) }

// progressReader reports the reads from a snapshot.
type progressReader struct {
	io.ReadCloser
	progress *openProgress
}

// Read implements io.Reader.
func (r progressReader) Read(p []byte) (int, error) {
	r.progress.hasRead.Store(true)
	r.progress.decoding.Store(false)
	defer r.progress.decoding.Store(true)
	return r.ReadCloser.Read(p)
}

// Close implements io.Closer.
func (r progressReader) Close() error {
	r.progress.decoding.Store(false)
	return r.ReadCloser.Close()
}

// progressFiles reports the reads from a log's full segments.
type progressFiles struct {
	types.VFS
	progress *openProgress
}

// OpenReader implements types.VFS.
func (f progressFiles) OpenReader(dir, name string) (types.ReadableFile, error) {
	file, err := f.VFS.OpenReader(dir, name)
	return progressFile{file, f.progress}, err
}

type progressFile struct {
	types.ReadableFile
	progress *openProgress
}

// ReadAt implements io.ReaderAt.
func (f progressFile) ReadAt(p []byte, offset int64) (int, error) {
	f.progress.hasRead.Store(true)
	return f.ReadableFile.ReadAt(p, offset)
}
