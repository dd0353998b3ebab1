package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/paging"
)

// copySuffix names the second copy of IdentityFile, ClusterFile or PurgeFile. A node may have no other
// way to rebuild these records, so each is stored twice.
const copySuffix = ".bak"

// readRecord reads IdentityFile or ClusterFile, or its copy if the file is damaged. It returns
// fs.ErrNotExist if there is no such record, and paging.ErrIncompatible if both copies are damaged.
func readRecord(dir, name string, v any) error {
	path := filepath.Join(dir, name)
	err := atomicfile.ReadJSON(path, v)
	if !isDamaged(dir, err) {
		return err
	}
	if atomicfile.ReadJSON(path+copySuffix, v) == nil {
		return nil
	}

	problem := "corrupt"
	if errors.Is(err, fs.ErrNotExist) {
		problem = "missing"
	}
	remedy := fmt.Sprintf("remove %s and %s/ and start with --join", ClusterFile, RaftDir)
	if name == IdentityFile {
		remedy = fmt.Sprintf("give the node a new identity, which resets its disks: remove %s, %s, %s/ and %s/",
			IdentityFile, ClusterFile, RaftDir, SessionsDir)
	}
	return fmt.Errorf("%s is %s and has no intact copy; restore it, or %s: %w",
		path, problem, remedy, paging.ErrIncompatible)
}

// isDamaged reports whether the result of reading a record shows damage. A missing record counts as
// damage only if RaftDir exists, because RaftDir is created after the record. Otherwise the node is
// new, or has been reset.
func isDamaged(dir string, readErr error) bool {
	if errors.Is(readErr, fs.ErrNotExist) {
		_, err := os.Lstat(filepath.Join(dir, RaftDir))
		return err == nil
	}
	return errors.Is(readErr, paging.ErrCorrupt)
}

// writeRecord durably replaces both copies of a record. The second copy is written first, so that
// it is never the older one.
func (d *Dir) writeRecord(name string, v any) error {
	for _, file := range []string{name + copySuffix, name} {
		if err := atomicfile.WriteJSON(d.Path(file), v); err != nil {
			return fmt.Errorf("write %s: %w", file, err)
		}
	}
	return nil
}

// RepairRecords restores a damaged IdentityFile or ClusterFile from its copy, and quarantines the
// damaged file. It only logs failures, because reads use the copy anyway.
func (d *Dir) RepairRecords(log *slog.Logger) {
	if d.path == "" {
		return
	}

	for _, name := range []string{IdentityFile, ClusterFile} {
		path := d.Path(name)
		damage := atomicfile.ReadJSON(path, &struct{}{})
		copyErr := atomicfile.ReadJSON(path+copySuffix, &struct{}{})
		switch {
		case isDamaged(d.path, damage) && copyErr == nil:
			if err := restoreFromCopy(path); err != nil {
				log.Error("cannot repair a damaged identity file; using its copy", "damage", damage, "error", err)
			} else {
				log.Warn("restored a damaged identity file from its copy", "damage", damage)
			}
		case damage == nil && copyErr != nil:
			log.Warn("the copy of an identity file is damaged and will be rewritten", "damage", copyErr)
		}
	}
}

// restoreFromCopy quarantines the file at path, if it exists, and replaces it with its second copy.
func restoreFromCopy(path string) error {
	text, err := os.ReadFile(path + copySuffix)
	if err != nil {
		return err
	}
	if _, err := Quarantine(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return atomicfile.WriteBytes(path, text, true)
}
