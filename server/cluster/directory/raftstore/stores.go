// Package raftstore keeps a directory replica's Raft log, stable state and snapshots on disk, and verifies them.
// [Stores] describes the checks that it adds to raft-wal and to Raft's own snapshot files.
package raftstore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	walfs "github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/types"

	"github.com/kvtier/kvtier/paging"
)

// Stores is Raft's persistent storage.
//
// Raft is safe only if a replica never forgets or alters what it has acknowledged, and raft-wal
// relies on the file system for that. The stores on disk therefore add these checks:
//
//   - Each log entry has a checksum (segments.go).
//   - A checksummed manifest holds the stable state and lists the segments and snapshots
//     (manifest.go, snapshots.go).
//   - A mark records where the log ends, so that lost entries are not mistaken for a torn write
//     (endmark.go).
type Stores struct {
	Log       raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore
	Close     func() error
}

// Subdirectories of a replica.
const (
	logDir      = "log"
	snapshotDir = "snapshots" // fixed by hashicorp/raft
)

// Open calls OpenOn with the operating system's files.
func Open(dir string) (*Stores, error) { return OpenOn(walfs.New(), dir) }

// OpenOn verifies and opens the stores in dir, or creates them. If they are damaged, it
// returns paging.ErrCorrupt and modifies nothing.
func OpenOn(files types.VFS, dir string) (*Stores, error) {
	// Verify through a read-only view first, because opening for writing repairs and deletes files.
	verified, err := OpenReadOnly(files, dir)
	if errors.Is(err, errNoStores) {
		err = createStores(dir)
	} else if err == nil {
		err = verified.Close()
	}
	if err != nil {
		return nil, err
	}

	// The stores are intact or new, so open them for writing.
	manifest, err := readManifest(dir)
	if err != nil {
		return nil, err
	}
	segments := openSegments(filepath.Join(dir, logDir), files)
	if err := segments.repairWAL(manifest); err != nil {
		return nil, fmt.Errorf("directory log in %s: %w", dir, err)
	}

	snapshots, err := openSnapshots(dir, manifest)
	if err != nil {
		return nil, err
	}

	// A crash can leave behind a snapshot that the manifest never listed, or no longer lists.
	if err := snapshots.removeUnlisted(false /* keepUnfinished */); err != nil {
		return nil, fmt.Errorf("directory snapshots in %s: %w", dir, err)
	}

	log, err := openWAL(segments, manifest)
	if err != nil {
		return nil, err
	}
	marked, err := openMarkedLog(dir, log)
	if err != nil {
		return nil, errors.Join(err, log.Close())
	}
	if err := DiscardReplacedLog(marked, snapshots); err != nil {
		return nil, errors.Join(fmt.Errorf("directory log in %s: %w", dir, err), marked.Close())
	}
	return &Stores{Log: marked, Stable: log, Snapshots: snapshots, Close: marked.Close}, nil
}

// DiscardReplacedLog empties a log that does not lead to the latest snapshot. Raft does that itself after it has stored
// the leader's snapshot, unless a crash or a failed write comes between. The log allows no gap, so it would then refuse
// every further entry. OpenOn calls this function, and so must whatever opens other stores that survive a restart.
func DiscardReplacedLog(log raft.LogStore, snapshots raft.SnapshotStore) error {
	listed, listErr := snapshots.List()
	first, firstErr := log.FirstIndex()
	last, lastErr := log.LastIndex()
	if err := errors.Join(listErr, firstErr, lastErr); err != nil {
		return err
	}
	if len(listed) == 0 || last == 0 || first > listed[0].Index {
		return nil
	}

	if snapshot := listed[0]; last >= snapshot.Index {
		var entry raft.Log
		if err := log.GetLog(snapshot.Index, &entry); err != nil {
			return err
		}
		if entry.Term == snapshot.Term {
			return nil
		}
	}
	return log.DeleteRange(first, last)
}

// openWAL opens raft-wal with this package's segment files and manifest.
func openWAL(segments segments, manifest *manifest) (*wal.WAL, error) {
	log, err := wal.Open(segments.dir, wal.WithMetaStore(manifest), wal.WithSegmentFiler(segments),
		wal.WithLogger(hclog.NewNullLogger())) // errors are returned anyway
	if err != nil {
		return nil, fmt.Errorf("open the log in %s: %w", segments.dir, err)
	}
	return log, nil
}

// createStores creates empty stores. It writes the manifest last, so that an interrupted attempt is
// simply repeated.
func createStores(dir string) error {
	if err := os.MkdirAll(filepath.Join(dir, logDir), 0o700); err != nil {
		return fmt.Errorf("directory log: %w", err)
	}
	if err := createEndMark(dir); err != nil {
		return fmt.Errorf("directory log: %w", err)
	}
	return createManifest(dir)
}

var errNoStores = fmt.Errorf("there is no Raft log: %w", paging.ErrNotFound)

// OpenReadOnly verifies the stores in dir and returns a view of them that discards writes. A
// snapshot's contents are verified only when it is opened. It returns errNoStores, or
// paging.ErrCorrupt if they are damaged.
func OpenReadOnly(files types.VFS, dir string) (*Stores, error) {
	manifest, err := readManifest(dir)

	// A missing manifest means a new replica only if no other data exists. Otherwise it is damage.
	if errors.Is(err, fs.ErrNotExist) && !hasRaftData(dir) {
		return nil, errNoStores
	}
	if err != nil {
		return nil, classifyReadError(err)
	}
	manifest.readOnly = true

	snapshots, err := openSnapshots(dir, manifest)
	if err != nil {
		return nil, err
	}
	snapshotIndex, err := snapshots.verifyLatest()
	if err != nil {
		return nil, classifyReadError(err)
	}

	log, err := openWAL(openSegments(filepath.Join(dir, logDir), readOnlyFiles{files}), manifest)
	if err != nil {
		return nil, classifyReadError(err)
	}
	if err := verifyLog(dir, log, snapshotIndex); err != nil {
		return nil, errors.Join(classifyReadError(err), log.Close())
	}
	return &Stores{Log: log, Stable: log, Snapshots: readOnlySnapshots{snapshots}, Close: log.Close}, nil
}

// hasRaftData reports whether dir holds anything that is written only after the manifest.
func hasRaftData(dir string) bool {
	logFiles, _ := os.ReadDir(filepath.Join(dir, logDir))
	for _, file := range logFiles {
		if filepath.Ext(file.Name()) == ".wal" {
			return true
		}
	}
	snapshots, _ := os.ReadDir(filepath.Join(dir, snapshotDir))
	end, _ := readEndMark(dir)
	return len(snapshots) > 0 || end > 0
}

// verifyLog reads every entry, and checks that none is missing between the snapshot and the end
// mark.
func verifyLog(dir string, log raft.LogStore, snapshotIndex uint64) error {
	end, err := readEndMark(dir)
	if err != nil {
		return err
	}
	first, err := log.FirstIndex()
	if err != nil {
		return err
	}
	last, err := log.LastIndex()
	if err != nil {
		return err
	}

	// raft-wal would treat a lost tail as a torn write. The end mark shows that those entries
	// existed.
	if reached := max(last, snapshotIndex); reached < end {
		return fmt.Errorf("the log in %s ends at entry %d, but %d entries were written", dir, reached, end)
	}

	// The log may be empty. If it is not, it must begin no later than the entry after the snapshot.
	if last == 0 {
		return nil
	}
	if first > snapshotIndex+1 {
		return fmt.Errorf("the log in %s starts at entry %d, but no snapshot covers the earlier ones", dir, first)
	}

	// Reading an entry verifies its checksum.
	for index := first; index <= last; index++ {
		if err := log.GetLog(index, &raft.Log{}); err != nil {
			return fmt.Errorf("read log entry %d: %w", index, err)
		}
	}
	return nil
}

// IsDamage reports whether an error proves that stored data is wrong or missing. A failed system
// call does not, because it may succeed later.
func IsDamage(err error) bool {
	errno, failedCall := errors.AsType[syscall.Errno](err)
	return errors.Is(err, paging.ErrCorrupt) && (!failedCall || errno == syscall.ENOENT)
}

// classifyReadError wraps an error from reading existing files in paging.ErrCorrupt if it indicates
// damage. The libraries do not mark most of their validation errors, so everything but a failed
// system call or a newer format counts as damage.
func classifyReadError(err error) error {
	marked := fmt.Errorf("%w: %w", err, paging.ErrCorrupt)
	if errors.Is(err, paging.ErrCorrupt) || errors.Is(err, paging.ErrIncompatible) || !IsDamage(marked) {
		return err
	}
	return marked
}

// readOnlyFiles discards all changes. raft-wal creates and deletes segments even while it opens.
type readOnlyFiles struct{ types.VFS }

// Create implements types.VFS.
func (readOnlyFiles) Create(string, string, uint64) (types.WritableFile, error) {
	empty, err := os.Open(os.DevNull)
	return readOnlyFile{empty}, err
}

// Delete implements types.VFS.
func (readOnlyFiles) Delete(string, string) error { return nil }

// OpenWriter implements types.VFS.
func (f readOnlyFiles) OpenWriter(dir, name string) (types.WritableFile, error) {
	file, err := f.OpenReader(dir, name)
	return readOnlyFile{file}, err
}

// readOnlyFile discards writes.
type readOnlyFile struct{ types.ReadableFile }

// WriteAt implements types.WritableFile.
func (readOnlyFile) WriteAt(b []byte, _ int64) (int, error) { return len(b), nil }

// Sync implements types.WritableFile.
func (readOnlyFile) Sync() error { return nil }
