package sockets

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"golang.org/x/sys/unix"
)

// entry is the recorded state of a socket, a lock file, or a directory or symbolic link that leads to them.
type entry struct {
	path     string
	mode     fs.FileMode
	uid, gid int
	target   string // of a symbolic link
}

func newEntry(path string, file fs.FileInfo) entry {
	stat := file.Sys().(*syscall.Stat_t)
	return entry{path: path, mode: file.Mode(), uid: int(stat.Uid), gid: int(stat.Gid)}
}

// readEntry returns the current state of path, without following a link there.
func readEntry(path string) (entry, error) {
	file, err := os.Lstat(path)
	if err != nil {
		return entry{}, err
	}
	e := newEntry(path, file)
	if e.mode.Type() == fs.ModeSymlink {
		e.target, err = os.Readlink(path)
	}
	return e, err
}

// readParents returns the directories and links that lead to path, each after those that lead to itself.
func readParents(path string) ([]entry, error) {
	dir := filepath.Dir(path)
	if dir == path {
		return nil, nil
	}
	parents, err := readParents(dir)
	if err != nil {
		return nil, err
	}
	e, err := readEntry(dir)
	if err != nil || e.target == "" {
		return append(parents, e), err
	}

	// The directories behind a link can vanish or be replaced too.
	resolved, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return nil, err
	}
	behind, err := readParents(filepath.Join(resolved, filepath.Base(path)))
	return slices.Concat(parents, behind, []entry{e}), err
}

// verify returns the current state of the path. It fails if that has another type, target or owner than was
// recorded, because whoever controls the path could impersonate the node.
func (e entry) verify() (entry, error) {
	now, err := readEntry(e.path)
	switch {
	case err != nil:
		return now, err
	case now.target != "" && now.target != e.target:
		return now, fmt.Errorf("%s is a new symlink", e.path)
	case now.mode.Type() != e.mode.Type():
		return now, fmt.Errorf("%s is now another kind of file", e.path)
	case now.uid != e.uid:
		return now, fmt.Errorf("the owner of %s has changed from user %d to %d", e.path, e.uid, now.uid)
	}
	return now, nil
}

// restoreParent verifies a directory or link, and creates a directory that is missing.
func (e entry) restoreParent() error {
	const othersWrite = 0o002
	now, err := e.verify()
	if err == nil && now.mode&^e.mode&othersWrite != 0 {
		return fmt.Errorf("%s has become writable by all users", e.path)
	}
	if !errors.Is(err, fs.ErrNotExist) || !e.mode.IsDir() {
		return err
	}

	if err := os.Mkdir(e.path, 0o700); err != nil {
		return err
	}
	if err := e.applyTo(e.path); err != nil {
		return errors.Join(err, os.Remove(e.path))
	}
	return nil
}

// applyTo gives the recorded owner, group and mode to a file that the node has just created. It works through a
// descriptor, so that a user who can write to the directory cannot redirect it with a link.
func (e entry) applyTo(path string) error {
	f, err := os.OpenFile(path, unix.O_PATH|unix.O_NOFOLLOW, 0)
	if err != nil {
		return err
	}
	defer f.Close()
	if file, err := f.Stat(); err != nil || file.Mode().Type() != e.mode.Type() {
		return fmt.Errorf("%s was replaced while it was being restored", path)
	}

	opened := fmt.Sprintf("/proc/self/fd/%d", f.Fd())
	if err := os.Chown(opened, e.uid, e.gid); err != nil {
		return fmt.Errorf("give %s back to user %d and group %d: %w", path, e.uid, e.gid, errors.Unwrap(err))
	}
	return os.Chmod(opened, e.mode)
}
