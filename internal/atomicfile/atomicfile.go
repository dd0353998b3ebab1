// Package atomicfile writes files that are either complete and durable, or unchanged.
package atomicfile

import (
	"errors"
	"os"
	"path/filepath"
	"strings"

	"github.com/google/renameio/v2"
)

// Write creates path with mode 0600 and the contents produced by fill. Unless replace is set, it
// returns fs.ErrExist if path exists.
func Write(path string, replace bool, fill func(*os.File) error) error {
	dir := filepath.Dir(path)
	f, err := renameio.NewPendingFile(path, renameio.WithTempDir(dir), renameio.WithStaticPermissions(0o600))
	if err != nil {
		return err
	}
	defer func() { _ = f.Cleanup() }()

	if err := fill(f.File); err != nil {
		return err
	}
	if replace {
		err = f.CloseAtomicallyReplace()
	} else if err = f.Sync(); err == nil {
		// Unlike a rename, a link fails if another process has created the file meanwhile.
		err = os.Link(f.Name(), path)
	}
	if err != nil {
		return err
	}

	// The new name survives a crash only once the directory is synced.
	return Sync(dir)
}

// Sync makes a file's contents or a directory's entries durable.
func Sync(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

// WriteBytes is like Write for contents that are already in memory.
func WriteBytes(path string, data []byte, replace bool) error {
	return Write(path, replace, func(f *os.File) error {
		_, err := f.Write(data)
		return err
	})
}

// IsTemp reports whether name is a temporary file that a crash while writing base could have left.
func IsTemp(name, base string) bool {
	suffix, ok := strings.CutPrefix(name, "."+base)
	return ok && suffix != "" && strings.Trim(suffix, "0123456789") == ""
}
