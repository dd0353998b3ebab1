package datadir

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/internal/atomicfile"
)

// maxQuarantined limits the damaged versions that are kept of each entry.
const maxQuarantined = 3

// Quarantine moves a damaged entry of a data directory into QuarantineDir, where an operator can
// inspect it, and returns its new path. The caller must hold the directory's lock.
func Quarantine(path string) (newPath string, err error) {
	if _, err := os.Lstat(path); err != nil {
		return "", fmt.Errorf("quarantine: %w", err)
	}

	parent, name := filepath.Split(filepath.Clean(path))
	dir := filepath.Join(parent, QuarantineDir)
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return "", fmt.Errorf("quarantine %s: %w", path, err)
	}

	// Delete the oldest versions before adding the new one, so that a wrong clock cannot cause the
	// new version to be deleted.
	entries, err := os.ReadDir(dir)
	entries = slices.DeleteFunc(entries, func(e os.DirEntry) bool { return !strings.HasPrefix(e.Name(), name+"-") })
	for _, old := range entries[:max(0, len(entries)-maxQuarantined+1)] {
		err = errors.Join(err, os.RemoveAll(filepath.Join(dir, old.Name())))
	}
	if err != nil {
		return "", fmt.Errorf("quarantine %s: %w", path, err)
	}

	newPath = filepath.Join(dir, withTimestamp(name))
	if err := os.Rename(path, newPath); err != nil {
		return "", fmt.Errorf("quarantine %s: %w", path, err)
	}
	return newPath, errors.Join(atomicfile.Sync(dir), atomicfile.Sync(filepath.Dir(dir)))
}

// withTimestamp returns a file name that sorts by the time of the call.
func withTimestamp(name string) string {
	return name + "-" + time.Now().UTC().Format("20060102T150405.000000Z")
}
