package clustertest

import (
	"bytes"
	"fmt"
	"io"
	"sync"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
)

// RaftStorage keeps a directory replica's log, term and latest snapshot in memory, across restarts.
// Its writes can be made to hang like those of a failing disk. It is safe for concurrent use.
type RaftStorage struct {
	*raft.InmemStore

	mu        sync.Mutex
	snapshot  *memorySnapshot // the latest complete one, if any
	unblocked chan struct{}   // if set, writes block until it is closed
}

// NewRaftStorage returns empty storage.
func NewRaftStorage() *RaftStorage {
	return &RaftStorage{InmemStore: raft.NewInmemStore()}
}

// Hang blocks or unblocks writes.
func (m *RaftStorage) Hang(hang bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case hang && m.unblocked == nil:
		m.unblocked = make(chan struct{})
	case !hang && m.unblocked != nil:
		close(m.unblocked)
		m.unblocked = nil
	}
}

// Open is a directory.Config.OpenStores function.
func (m *RaftStorage) Open(string) (*raftstore.Stores, error) {
	return &raftstore.Stores{Log: m, Stable: m, Snapshots: memorySnapshots{m}, Close: func() error { return nil }}, nil
}

// lockToWrite acquires m.mu once writes are unblocked.
func (m *RaftStorage) lockToWrite() {
	m.mu.Lock()
	for m.unblocked != nil {
		unblocked := m.unblocked
		m.mu.Unlock()
		<-unblocked
		m.mu.Lock()
	}
}

// StoreLog implements raft.LogStore.
func (m *RaftStorage) StoreLog(l *raft.Log) error { return m.StoreLogs([]*raft.Log{l}) }

// StoreLogs implements raft.LogStore. Like the real log, it rejects gaps.
func (m *RaftStorage) StoreLogs(logs []*raft.Log) error {
	m.lockToWrite()
	defer m.mu.Unlock()
	if last, _ := m.LastIndex(); last != 0 && len(logs) > 0 && logs[0].Index != last+1 {
		return fmt.Errorf("log entry %d follows %d: %w", logs[0].Index, last, paging.ErrInvalid)
	}
	return m.InmemStore.StoreLogs(logs)
}

// DeleteRange implements raft.LogStore.
func (m *RaftStorage) DeleteRange(low, high uint64) error {
	m.lockToWrite()
	defer m.mu.Unlock()

	// InmemStore corrupts its bounds if the range lies outside the log.
	first, _ := m.FirstIndex()
	last, _ := m.LastIndex()
	if last == 0 || high < first || low > last {
		return nil
	}
	return m.InmemStore.DeleteRange(max(low, first), min(high, last))
}

// IsMonotonic implements raft.MonotonicLogStore.
func (m *RaftStorage) IsMonotonic() bool { return true }

// Set implements raft.StableStore.
func (m *RaftStorage) Set(key, value []byte) error {
	m.lockToWrite()
	defer m.mu.Unlock()
	return m.InmemStore.Set(key, value)
}

// SetUint64 implements raft.StableStore.
func (m *RaftStorage) SetUint64(key []byte, value uint64) error {
	m.lockToWrite()
	defer m.mu.Unlock()
	return m.InmemStore.SetUint64(key, value)
}

// memorySnapshots is a raft.SnapshotStore that publishes a snapshot only when it is complete.
// raft.InmemSnapshotStore would publish it as soon as it is created.
type memorySnapshots struct{ m *RaftStorage }

// memorySnapshot is a snapshot, and the raft.SnapshotSink that writes it.
type memorySnapshot struct {
	m       *RaftStorage
	meta    raft.SnapshotMeta
	content bytes.Buffer
}

// Create implements raft.SnapshotStore.
func (s memorySnapshots) Create(
	version raft.SnapshotVersion,
	index, term uint64,
	configuration raft.Configuration,
	configurationIndex uint64,
	_ raft.Transport,
) (raft.SnapshotSink, error) {
	return &memorySnapshot{m: s.m, meta: raft.SnapshotMeta{
		Version:            version,
		ID:                 fmt.Sprintf("%d-%d", term, index),
		Index:              index,
		Term:               term,
		Configuration:      configuration,
		ConfigurationIndex: configurationIndex,
	}}, nil
}

// List implements raft.SnapshotStore.
func (s memorySnapshots) List() ([]*raft.SnapshotMeta, error) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	if s.m.snapshot == nil {
		return nil, nil
	}
	meta := s.m.snapshot.meta
	return []*raft.SnapshotMeta{&meta}, nil
}

// Open implements raft.SnapshotStore.
func (s memorySnapshots) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	last := s.m.snapshot
	if last == nil || last.meta.ID != id {
		return nil, nil, fmt.Errorf("snapshot %s: %w", id, paging.ErrNotFound)
	}
	meta := last.meta
	return &meta, io.NopCloser(bytes.NewReader(last.content.Bytes())), nil
}

// Write implements raft.SnapshotSink.
func (s *memorySnapshot) Write(b []byte) (int, error) { return s.content.Write(b) }

// ID implements raft.SnapshotSink.
func (s *memorySnapshot) ID() string { return s.meta.ID }

// Cancel implements raft.SnapshotSink.
func (s *memorySnapshot) Cancel() error { return nil }

// Close implements raft.SnapshotSink.
func (s *memorySnapshot) Close() error {
	s.m.lockToWrite()
	defer s.m.mu.Unlock()
	s.meta.Size = int64(s.content.Len())
	s.m.snapshot = s
	return nil
}
