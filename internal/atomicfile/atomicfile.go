// Package atomicfile writes files that are either complete and durable, or unchanged.
package atomicfile

import (
	"errors"
	"io/fs"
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
		err = publishNew(f.Name(), path)
	}
	if err != nil {
		return err
	}

	// The new name survives a crash only once the directory is synced.
	return Sync(dir)
}

// publishNew gives the file temp the name path, unless another process has created path meanwhile.
func publishNew(temp, path string) error {
	err := os.Link(temp, path)
	if err == nil || errors.Is(err, fs.ErrExist) {
		return err
	}

	// Some file systems, such as exFAT and FUSE mounts, have no hard links. Claim the name with an
	// empty file instead, and replace that.
	placeholder, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	return errors.Join(placeholder.Close(), os.Rename(temp, path))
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
