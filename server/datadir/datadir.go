package datadir

import (
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/private"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
)

// Entries of the data directory.
const (
	IdentityFile    = "node.json"         // node ID, incarnation and cluster version
	ClusterFile     = "cluster.json"      // cluster ID and peer addresses
	PurgeFile       = "purges.json"       // the purges that the node has applied
	WriteBudgetFile = "write-budget.json" // recent writes to each disk
	TenantsMarker   = "had-tenants"       // exists once the node has had tenants
	StopMarker      = "announced-stop"    // exists while the cluster may remove the node by itself
	StoreEpochFile  = "store-epoch"       // the cluster's latest epoch in the object store
	AliasFile       = "aliases.json"      // other names of models
	EvictionFile    = "eviction.json"     // statistics of the eviction policies
	NVMeDir         = "nvme"              // the default cache disk
	RaftDir         = "directory"         // Raft replica of the cluster's directory
	SessionsDir     = "sessions"          // block hashes of sessions
	QuarantineDir   = "quarantine"        // damaged files, kept for inspection
	BackupDir       = "backup"            // backups made before a cluster recovery
)

// SocketLockSuffix is appended to a socket's path to name its lock file.
const SocketLockSuffix = ".lock"

// identityFormat stands for the whole data directory. A format has the number of the release that introduced it.
const identityFormat = release.First

// Identity identifies one run of a node.
type Identity struct {
	Node        ids.NodeID // stable across restarts
	Incarnation uint64     // incremented at every start

	version release.Version // as saved; see Dir.Gate
}

// identityRecord is the JSON form of IdentityFile.
type identityRecord struct {
	Format      release.Version `json:"format"`
	Node        string          `json:"node"`
	Incarnation uint64          `json:"incarnation"`

	ClusterVersion release.Version `json:"cluster_version,omitempty"`
}

// NewIdentity returns the first incarnation of a random node ID.
func NewIdentity() Identity {
	id := Identity{Incarnation: 1}
	_, _ = rand.Read(id.Node[:]) // never fails
	return id
}

// Dir is a data directory locked by this process.
type Dir struct {
	path string // empty for a node without a data directory
	lock *os.File
}

// Open creates and locks a data directory. An empty path gives a Dir that persists nothing.
//
// It returns paging.ErrIncompatible, without modifying anything, if the directory holds foreign
// files or an unknown format, and paging.ErrUnavailable if another node has locked it.
func Open(path string) (*Dir, error) {
	if path == "" {
		return &Dir{}, nil
	}
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, fmt.Errorf("data directory: %w", err)
	}
	if err := checkContents(path); err != nil {
		return nil, err
	}

	lock, err := lockDir(path)
	if err != nil {
		return nil, err
	}
	return &Dir{path: path, lock: lock}, nil
}

// Path returns the path of an entry.
func (d *Dir) Path(name string) string { return filepath.Join(d.path, name) }

// Has reports whether an entry exists.
func (d *Dir) Has(name string) bool {
	_, err := os.Lstat(d.Path(name))
	return !errors.Is(err, fs.ErrNotExist)
}

// Restrict keeps other users out of the node's entries, including those that this run does not open. The directory
// itself keeps its mode, because it may hold the engines' sockets. It continues after an error.
func (d *Dir) Restrict() error {
	if d.path == "" {
		return nil
	}
	entries, err := os.ReadDir(d.path)
	for _, e := range entries {
		if isOwnEntry(e.Name()) && e.Name() != "lost+found" {
			err = errors.Join(err, private.Restrict(d.Path(e.Name())))
		}
	}
	return err
}

// Close releases the lock.
func (d *Dir) Close() {
	if d.lock != nil {
		d.lock.Close()
	}
}

// Check returns paging.ErrIncompatible if Open would refuse what the directory holds. It modifies nothing, and
// ignores all other faults.
func Check(path string) error {
	if err := checkContents(path); errors.Is(err, paging.ErrIncompatible) {
		return err
	}
	return nil
}

// checkContents rejects a directory that holds anything but a node's files and sockets.
func checkContents(path string) error {
	entries, err := os.ReadDir(path)
	if err != nil {
		return fmt.Errorf("data directory: %w", err)
	}

	// Check the version first, because a later release may have more files. A new node has no identity.
	if _, err := readIdentity(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}

	// If a node has used the directory, advise moving the foreign file, so that the cache is kept.
	remedy := "use an empty directory"
	if slices.ContainsFunc(entries, func(e fs.DirEntry) bool { return e.Name() == IdentityFile }) {
		remedy = "move it elsewhere"
	}

	for _, e := range entries {
		if !isOwnEntry(e.Name()) && !isSocketEntry(filepath.Join(path, e.Name()), e) {
			return fmt.Errorf("data directory %s contains foreign file %s; %s: %w",
				path, e.Name(), remedy, paging.ErrIncompatible)
		}
	}
	return nil
}

// isOwnEntry reports whether name belongs in a data directory. That includes temporary files left
// by an interrupted write.
func isOwnEntry(name string) bool {
	dirs := []string{NVMeDir, RaftDir, SessionsDir, QuarantineDir, BackupDir, "lost+found"}
	files := []string{
		IdentityFile, IdentityFile + copySuffix, ClusterFile, ClusterFile + copySuffix,
		PurgeFile, PurgeFile + copySuffix, WriteBudgetFile, TenantsMarker, StoreEpochFile, AliasFile, EvictionFile,
		StopMarker,
	}
	return slices.Contains(dirs, name) ||
		slices.ContainsFunc(files, func(file string) bool { return name == file || atomicfile.IsTemp(name, file) })
}

// isEmptyFile distinguishes kvtier's lock files, which are empty, from those of other programs.
func isEmptyFile(e fs.DirEntry) bool {
	info, err := e.Info()
	return err == nil && info.Mode().IsRegular() && info.Size() == 0
}

// isSocketEntry reports whether e is a socket, one of the files beside it, or a directory of only those.
func isSocketEntry(path string, e fs.DirEntry) bool {
	if !e.IsDir() {
		suffix := filepath.Ext(e.Name())
		isCompanion := suffix == SocketLockSuffix || suffix == "."+TenantsMarker
		isRecord := suffix == "."+StoreEpochFile
		return e.Type() == fs.ModeSocket || isRecord || (isCompanion && isEmptyFile(e))
	}
	inside, err := os.ReadDir(path)
	isForeign := func(x fs.DirEntry) bool { return !isSocketEntry(filepath.Join(path, x.Name()), x) }
	return err == nil && !slices.ContainsFunc(inside, isForeign)
}

// readIdentity reads and validates IdentityFile. It returns fs.ErrNotExist for a new node.
func readIdentity(dir string) (Identity, error) {
	path := filepath.Join(dir, IdentityFile)
	var r identityRecord
	if err := readRecord(dir, IdentityFile, &r); err != nil {
		return Identity{}, err
	}
	what := "data directory " + dir
	const remedy = "it was not modified; empty it, which discards the node's cache and sessions, or choose another"
	if err := release.CheckReadable(what, r.Format, remedy); err != nil {
		return Identity{}, err
	}
	if r.ClusterVersion != 0 {
		if err := release.Supported().Check(what, r.ClusterVersion); err != nil {
			return Identity{}, err
		}
	}

	node, err := hex.DecodeString(r.Node)
	if err != nil || len(node) != len(ids.NodeID{}) {
		return Identity{}, fmt.Errorf("%s: node %q is not 16 bytes in hex: %w", path, r.Node, paging.ErrIncompatible)
	}
	return Identity{Node: ids.NodeID(node), Incarnation: r.Incarnation, version: r.ClusterVersion}, nil
}

// Identity returns the identity of the last run, or fs.ErrNotExist if there was none.
func (d *Dir) Identity() (Identity, error) { return readIdentity(d.path) }

// BumpIncarnation increments the stored incarnation, or creates a new identity, and returns the
// identity for this run. It persists the identity before returning, so that no two runs share an
// incarnation.
func (d *Dir) BumpIncarnation() (Identity, error) {
	if d.path == "" {
		return NewIdentity(), nil
	}

	id, err := readIdentity(d.path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		id = NewIdentity()
	case err != nil:
		return Identity{}, err
	default:
		id.Incarnation++
	}
	return id, d.writeIdentity(id)
}

func (d *Dir) writeIdentity(id Identity) error {
	return d.writeRecord(IdentityFile, identityRecord{
		Format:         identityFormat,
		Node:           hex.EncodeToString(id.Node[:]),
		Incarnation:    id.Incarnation,
		ClusterVersion: id.version,
	})
}

// Gate returns a gate at the saved cluster version. It must not be raised before BumpIncarnation.
func (d *Dir) Gate() *release.Gate {
	if d.path == "" {
		return new(release.Gate)
	}

	saved, _ := d.Identity() // Open has checked it, so at worst the node is new
	return release.NewGate(saved.version, func(v release.Version) error {
		id, err := d.Identity()
		if err != nil {
			return err
		}
		id.version = v
		return d.writeIdentity(id)
	})
}

// WithRemediation adds advice to an error caused by a full or read-only file system.
func WithRemediation(dir string, err error) error {
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		return fmt.Errorf("--dir: the file system of %s is full; free some space: %w", dir, err)
	}
	if errors.Is(err, syscall.EROFS) {
		return fmt.Errorf("--dir: the file system of %s is read-only; check dmesg and remount it: %w", dir, err)
	}
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("--dir: this user must own %s: %w", dir, err)
	}
	return err
}
