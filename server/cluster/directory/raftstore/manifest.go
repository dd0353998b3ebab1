package raftstore

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"sync"

	"github.com/hashicorp/raft"
	"github.com/hashicorp/raft-wal/types"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/internal/release"
)

const (
	manifestFile   = "manifest.json"
	manifestFormat = release.First // a format has the number of the release that introduced it
)

// manifest holds a replica's small, rarely changing state in one checksummed file: the list of log
// segments, Raft's term and vote, and the list of snapshots.
//
// It implements types.MetaStore in place of raft-wal's own store. That store uses bbolt, which has
// no checksum on its data, and which silently returns to an earlier term and vote if its latest
// header is damaged.
type manifest struct {
	path     string
	readOnly bool // changes are not written

	mu     sync.Mutex // held while writing, which orders the versions of the file
	record manifestRecord
}

// manifestRecord is the JSON form of the manifest. Its maps and slices are immutable.
type manifestRecord struct {
	Format    release.Version       `json:"format"`
	Log       types.PersistentState `json:"log"`
	Stable    map[string][]byte     `json:"stable"`
	Snapshots []raft.SnapshotMeta   `json:"snapshots"` // newest first
}

func manifestPath(dir string) string { return filepath.Join(dir, logDir, manifestFile) }

// createManifest durably writes an empty manifest.
func createManifest(dir string) error {
	record := manifestRecord{Format: manifestFormat, Stable: map[string][]byte{}}
	if err := atomicfile.WriteJSON(manifestPath(dir), record); err != nil {
		return fmt.Errorf("directory log: %w", err)
	}

	// The parent directories may be new too, so sync them.
	return errors.Join(atomicfile.Sync(dir), atomicfile.Sync(filepath.Dir(dir)))
}

// readManifest loads and verifies the manifest in dir.
func readManifest(dir string) (*manifest, error) {
	m := &manifest{path: manifestPath(dir)}
	if err := atomicfile.ReadJSON(m.path, &m.record); err != nil {
		return nil, err
	}
	const remedy = "empty the node's data directory"
	if err := release.CheckReadable(m.path, m.record.Format, remedy); err != nil {
		return nil, err
	}
	return m, nil
}

// get returns the current record, which the caller must not modify.
func (m *manifest) get() manifestRecord {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.record
}

// update durably applies a change.
func (m *manifest) update(change func(*manifestRecord)) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	next := m.record
	change(&next)
	if !m.readOnly {
		if err := atomicfile.WriteJSON(m.path, next); err != nil {
			return err
		}
	}
	m.record = next
	return nil
}

// Load implements types.MetaStore.
func (m *manifest) Load(string) (types.PersistentState, error) {
	state := m.get().Log
	state.Segments = slices.Clone(state.Segments)
	return state, nil
}

// CommitState implements types.MetaStore.
func (m *manifest) CommitState(state types.PersistentState) error {
	return m.update(func(r *manifestRecord) { r.Log = state })
}

// GetStable implements types.MetaStore.
func (m *manifest) GetStable(key []byte) ([]byte, error) {
	return slices.Clone(m.get().Stable[string(key)]), nil
}

// SetStable implements types.MetaStore.
func (m *manifest) SetStable(key, value []byte) error {
	return m.update(func(r *manifestRecord) {
		r.Stable = maps.Clone(r.Stable)
		r.Stable[string(key)] = slices.Clone(value)
	})
}

// Close implements types.MetaStore. It discards later changes, because raft-wal may finish a
// rotation in the background after another instance has taken over the file.
func (m *manifest) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.readOnly = true
	return nil
}
