package datadir

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/kvtier/kvtier/internal/atomicfile"
)

// BackUpCluster durably copies ClusterFile and RaftDir into a new directory under parent, and
// returns its path. An empty parent means BackupDir. The node must be stopped.
func (d *Dir) BackUpCluster(parent string) (path string, err error) {
	if parent == "" {
		parent = d.Path(BackupDir)
	}
	path = filepath.Join(parent, withTimestamp("recover"))
	if err := d.copyCluster(path); err != nil {
		_ = os.RemoveAll(path) // an incomplete backup must not look usable
		return "", fmt.Errorf("back up to %s: %w", path, WithRemediation(parent, err))
	}
	return path, nil
}

// copyCluster copies the cluster record and the Raft replica into destDir, and syncs the copies.
func (d *Dir) copyCluster(destDir string) error {
	record, err := ReadCluster(d.path)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(destDir, 0o700); err != nil {
		return err
	}
	if err := atomicfile.WriteJSON(filepath.Join(destDir, ClusterFile), record); err != nil {
		return err
	}
	if err := os.CopyFS(filepath.Join(destDir, RaftDir), os.DirFS(d.Path(RaftDir))); err != nil {
		return err
	}

	// CopyFS does not sync, so sync every file and directory, and finally the backup's own entry.
	err = filepath.WalkDir(destDir, func(path string, _ fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		return atomicfile.Sync(path)
	})
	if err != nil {
		return err
	}
	return atomicfile.Sync(filepath.Dir(destDir))
}
