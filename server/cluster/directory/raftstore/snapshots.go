package raftstore

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
)

// retainedSnapshots is two because a follower may finish a snapshot of its own while it installs
// the leader's.
const retainedSnapshots = 2

// snapshotStore is a raft.SnapshotStore that also lists its snapshots in the checksummed manifest.
// raft.FileSnapshotStore alone verifies a snapshot's contents, but not its log position and
// configuration, and it ignores a snapshot that has gone missing.
//
// A snapshot exists once the manifest lists it. Raft acts on it only after that.
type snapshotStore struct {
	files    *raft.FileSnapshotStore
	dir      string
	manifest *manifest

	finishing sync.Mutex // stops removeUnlisted from deleting a snapshot about to be listed
}

func openSnapshots(dir string, manifest *manifest) (*snapshotStore, error) {
	files, err := raft.NewFileSnapshotStoreWithLogger(dir, math.MaxInt, hclog.NewNullLogger())
	if err != nil {
		return nil, fmt.Errorf("directory snapshots in %s: %w", dir, err)
	}
	return &snapshotStore{files: files, dir: filepath.Join(dir, snapshotDir), manifest: manifest}, nil
}

// List implements raft.SnapshotStore. It returns only the latest snapshot. Raft would otherwise
// fall back to an older one, whose following log entries may have been compacted away.
func (s *snapshotStore) List() ([]*raft.SnapshotMeta, error) {
	listed := s.manifest.get().Snapshots
	if len(listed) == 0 {
		return nil, nil
	}
	latest := listed[0]
	return []*raft.SnapshotMeta{&latest}, nil
}

// verifyLatest checks the latest snapshot's metadata file and returns its index, or 0.
func (s *snapshotStore) verifyLatest() (index uint64, err error) {
	listed := s.manifest.get().Snapshots
	if len(listed) == 0 {
		return 0, nil
	}

	// List skips a file that it cannot read, so read it first to distinguish I/O errors from damage.
	want := listed[0]
	path := filepath.Join(s.dir, want.ID, "meta.json")
	if _, err := os.ReadFile(path); err != nil {
		return 0, err
	}
	found, err := s.files.List()
	if err != nil {
		return 0, err
	}

	// The metadata file has no checksum of its own, so compare it with its copy in the manifest.
	intact := slices.ContainsFunc(found, func(got *raft.SnapshotMeta) bool {
		return got.ID == want.ID && got.Index == want.Index && got.Term == want.Term && got.Size == want.Size &&
			got.ConfigurationIndex == want.ConfigurationIndex &&
			slices.Equal(got.Configuration.Servers, want.Configuration.Servers)
	})
	if !intact {
		return 0, fmt.Errorf("%s does not match the manifest: %w", path, paging.ErrCorrupt)
	}
	return want.Index, nil
}

// Open implements raft.SnapshotStore. It returns paging.ErrNotFound if the snapshot has been
// superseded, and paging.ErrCorrupt if it is damaged.
func (s *snapshotStore) Open(id string) (*raft.SnapshotMeta, io.ReadCloser, error) {
	// Check the manifest after opening, so that a snapshot that was deleted in between is reported
	// as superseded and not as damaged.
	_, contents, err := s.files.Open(id)
	meta, listed := s.find(id)
	switch {
	case !listed:
		if err == nil {
			_ = contents.Close()
		}
		return nil, nil, fmt.Errorf("snapshot %s: %w", id, paging.ErrNotFound)
	case err != nil:
		return nil, nil, classifyReadError(fmt.Errorf("open snapshot %s: %w", filepath.Join(s.dir, id), err))
	}
	return &meta, contents, nil
}

// find looks a snapshot up in the manifest.
func (s *snapshotStore) find(id string) (raft.SnapshotMeta, bool) {
	for _, meta := range s.manifest.get().Snapshots {
		if meta.ID == id {
			return meta, true
		}
	}
	return raft.SnapshotMeta{}, false
}

// Create implements raft.SnapshotStore.
func (s *snapshotStore) Create(
	version raft.SnapshotVersion,
	index, term uint64,
	configuration raft.Configuration,
	configurationIndex uint64,
	transport raft.Transport,
) (raft.SnapshotSink, error) {
	sink, err := s.files.Create(version, index, term, configuration, configurationIndex, transport)
	if err != nil {
		return nil, err
	}
	return &snapshotSink{SnapshotSink: sink, store: s, meta: raft.SnapshotMeta{
		Version:            version,
		ID:                 sink.ID(),
		Index:              index,
		Term:               term,
		Configuration:      configuration.Clone(),
		ConfigurationIndex: configurationIndex,
	}}, nil
}

// removeUnlisted deletes the snapshots that the manifest does not list.
func (s *snapshotStore) removeUnlisted(keepUnfinished bool) error {
	entries, err := os.ReadDir(s.dir)
	if err != nil {
		return err
	}
	for _, entry := range entries {
		keep := keepUnfinished && filepath.Ext(entry.Name()) == ".tmp"
		if _, listed := s.find(entry.Name()); !listed && !keep {
			if err := os.RemoveAll(filepath.Join(s.dir, entry.Name())); err != nil {
				return err
			}
		}
	}
	return nil
}

// snapshotSink adds a snapshot to the manifest once it is complete.
type snapshotSink struct {
	raft.SnapshotSink
	store  *snapshotStore
	meta   raft.SnapshotMeta
	closed bool
}

// Write implements raft.SnapshotSink.
func (s *snapshotSink) Write(b []byte) (int, error) {
	n, err := s.SnapshotSink.Write(b)
	s.meta.Size += int64(n)
	return n, err
}

// Cancel implements raft.SnapshotSink.
func (s *snapshotSink) Cancel() error {
	s.closed = true
	return s.SnapshotSink.Cancel()
}

// Close implements raft.SnapshotSink. It is idempotent.
func (s *snapshotSink) Close() error {
	if s.closed {
		return nil
	}
	s.closed = true

	s.store.finishing.Lock()
	defer s.store.finishing.Unlock()

	// The order makes a crash safe: finish the files, list the snapshot in the manifest, and only
	// then delete the snapshots that it displaced.
	if err := s.SnapshotSink.Close(); err != nil {
		return err
	}
	err := s.store.manifest.update(func(r *manifestRecord) {
		// If two snapshots have the same log position, the newer must come first, because Recover
		// writes a changed state at an existing position.
		all := append([]raft.SnapshotMeta{s.meta}, r.Snapshots...)
		slices.SortStableFunc(all, func(a, b raft.SnapshotMeta) int {
			return cmp.Or(cmp.Compare(b.Term, a.Term), cmp.Compare(b.Index, a.Index))
		})
		r.Snapshots = all[:min(len(all), retainedSnapshots)]
	})
	if err != nil {
		return err
	}
	return s.store.removeUnlisted(true /* keepUnfinished */)
}

// readOnlySnapshots discards new snapshots.
type readOnlySnapshots struct{ raft.SnapshotStore }

// Create implements raft.SnapshotStore.
func (readOnlySnapshots) Create(
	raft.SnapshotVersion,
	uint64, uint64,
	raft.Configuration,
	uint64,
	raft.Transport,
) (raft.SnapshotSink, error) {
	return &raft.DiscardSnapshotSink{}, nil
}
