package disks

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tier/nvme"
)

// inspectTimeout is how long a check waits for a disk. A hung disk passes the check, and is marked
// failed later, when it is opened.
const inspectTimeout = 10 * time.Second

// CheckPaths returns paging.ErrInvalid if a path in nvme-dir is given twice, or overlaps another one
// or the data directory. It follows symbolic links and modifies nothing.
func CheckPaths(cfg config.Config) error {
	if len(cfg.NVMeDirs) == 0 {
		return nil
	}

	var errs []error
	addError := func(format string, args ...any) {
		errs = append(errs, fmt.Errorf("nvme-dir: %s: %w", fmt.Sprintf(format, args...), paging.ErrInvalid))
	}

	dataDir, defaultDisk := resolveLocation(cfg.Dir), resolveLocation(filepath.Join(cfg.Dir, datadir.NVMeDir))
	var earlier []location
	for _, path := range cfg.NVMeDirs {
		disk := resolveLocation(path)

		// The only place for a disk inside the data directory is the default one.
		if disk.overlaps(dataDir) && !disk.equals(defaultDisk) {
			addError("%s overlaps the data directory %s", path, cfg.Dir)
		}

		for i, other := range earlier {
			if disk.equals(other) {
				addError("%s is a duplicate of %s", path, cfg.NVMeDirs[i])
			} else if disk.overlaps(other) {
				addError("%s and %s are nested", path, cfg.NVMeDirs[i])
			}
		}
		earlier = append(earlier, disk)
	}
	return errors.Join(errs...)
}

// CheckExplicit returns the errors of CheckPaths, or nvme.ErrInUse if another node uses a disk in
// nvme-dir. Any other fault of such a disk does not keep the node from starting.
func CheckExplicit(cfg config.Config) error {
	if err := CheckPaths(cfg); err != nil {
		return err
	}
	for _, path := range cfg.NVMeDirs {
		if err := inspect(path); errors.Is(err, nvme.ErrInUse) {
			return fmt.Errorf("nvme-dir: %s: %w", path, nvme.ErrInUse)
		}
	}
	return nil
}

// CheckDefault checks the disk under the data directory, if the node uses it. Like the rest of that
// directory, it must be accessible and hold nothing foreign.
func CheckDefault(cfg config.Config) error {
	paths := cfg.DiskPaths()
	if len(cfg.NVMeDirs) > 0 || len(paths) == 0 {
		return nil
	}

	err := inspect(paths[0])
	if errors.Is(err, nvme.ErrInUse) || errors.Is(err, paging.ErrIncompatible) || errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("nvme tier: %w", err)
	}
	return nil
}

// CheckContents returns paging.ErrIncompatible if a disk holds foreign files or a format that the node cannot read.
// It modifies nothing, and ignores all other faults.
func CheckContents(cfg config.Config) error {
	var errs []error
	for _, path := range cfg.DiskPaths() {
		if err := inspect(path); errors.Is(err, paging.ErrIncompatible) {
			errs = append(errs, err)
		}
	}
	return errors.Join(errs...)
}

// RemoveUnused deletes the disk under the data directory if the node has no disk tier. No purge or maximum
// age would ever erase the pages that an earlier run has left there.
func RemoveUnused(cfg config.Config, log *slog.Logger) error {
	if cfg.Dir == "" || len(cfg.DiskPaths()) > 0 {
		return nil
	}

	path := filepath.Join(cfg.Dir, datadir.NVMeDir)
	hadPages, err := nvme.Remove(path)
	if err != nil {
		return fmt.Errorf("nvme is 0, but old pages in %s cannot be removed; delete them by hand: %w", path, err)
	}
	if hadPages {
		log.Info("removed the pages of an earlier run, because nvme is 0", "disk", path)
	}
	return nil
}

// inspect checks whether the disk at path can be opened. It returns nil if the check hangs.
func inspect(path string) error {
	return runWithTimeout(func() error { return nvme.Check(path) }, nil)
}

// runWithTimeout returns the result of op, or fallback after inspectTimeout.
func runWithTimeout[T any](op func() T, fallback T) T {
	result := make(chan T, 1)
	go func() { result <- op() }() // may outlive this call
	select {
	case value := <-result:
		return value
	case <-time.After(inspectTimeout):
		return fallback
	}
}

// location identifies a directory, which may not exist.
type location struct {
	path string      // absolute, without symbolic links
	info fs.FileInfo // nil if unknown; detects two bind mounts of one directory
}

// resolveLocation returns the location of path. If the file system hangs, symbolic links stay
// unresolved.
func resolveLocation(path string) location {
	if absolute, err := filepath.Abs(path); err == nil {
		path = absolute
	}
	return runWithTimeout(func() location {
		info, _ := os.Stat(path)
		return location{resolveLinks(path), info}
	}, location{path: path})
}

// resolveLinks resolves the symbolic links in the part of a path that exists.
func resolveLinks(path string) string {
	if resolved, err := filepath.EvalSymlinks(path); err == nil {
		return resolved
	}
	if parent := filepath.Dir(path); parent != path {
		return filepath.Join(resolveLinks(parent), filepath.Base(path))
	}
	return path
}

func (l location) equals(other location) bool {
	return l.path == other.path || os.SameFile(l.info, other.info)
}

func (l location) contains(other location) bool {
	relative, err := filepath.Rel(l.path, other.path)
	return err == nil && filepath.IsLocal(relative)
}

func (l location) overlaps(other location) bool {
	return l.equals(other) || l.contains(other) || other.contains(l)
}
