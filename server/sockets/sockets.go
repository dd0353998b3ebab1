// Package sockets keeps a node's Unix sockets in place. Cleaners such as systemd-tmpfiles delete old sockets, their
// lock files and their directories, after which no new engine could attach.
package sockets

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/kvtier/kvtier/internal/unixsock"
	"github.com/kvtier/kvtier/server/datadir"
)

// Mode lets the owner and the group use a socket.
const Mode = 0o660

// Socket is a listener, with what is needed to restore its files. Its own methods must be called serially.
type Socket struct {
	Listener *unixsock.Listener

	// lock is optional. It distinguishes a socket that is in use from one left behind by a crash.
	lock *os.File

	parents              []entry
	socketFile, lockFile entry
}

// Listen creates the directory of path, and binds a stream socket with the errors of unixsock.Listen. Clients do
// not see it before Listener.Publish. A negative gid keeps the process's group.
func Listen(path string, gid int, withLock bool) (_ *Socket, err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return nil, fmt.Errorf("create socket directory: %w", err)
	}

	s := &Socket{}
	if withLock {
		if s.lock, err = datadir.Lock(path + datadir.SocketLockSuffix); err != nil {
			return nil, err
		}
	}
	if s.Listener, err = unixsock.Listen("unix", path, Mode, gid); err != nil {
		return nil, errors.Join(err, s.unlock())
	}
	return s, nil
}

// Record notes the state that Restore returns to. Call it once, after the socket is published.
func (s *Socket) Record() (err error) {
	if s.parents, err = readParents(s.Listener.Path()); err != nil {
		return err
	}
	if s.socketFile, err = readEntry(s.Listener.Path()); err == nil && s.lock != nil {
		s.lockFile, err = readEntry(s.lock.Name())
	}
	return err
}

// Check reports whether the socket and its lock are in place. If so, it records the permissions that an operator
// may have changed since the start. It never accepts a new owner of a directory.
func (s *Socket) Check() bool {
	if !s.checkSocket() || !s.checkLock() {
		return false
	}
	for i, parent := range s.parents {
		if now, err := parent.verify(); err == nil {
			s.parents[i] = now
		}
	}
	return true
}

func (s *Socket) checkSocket() bool {
	file, err := os.Lstat(s.socketFile.path)
	if err != nil || !s.Listener.Owns(file) {
		return false
	}
	s.socketFile = newEntry(s.socketFile.path, file)
	return true
}

func (s *Socket) checkLock() bool {
	if s.lock == nil {
		return true
	}
	held, _ := s.lock.Stat() // nil equals no file
	file, err := os.Lstat(s.lockFile.path)
	if err != nil || !os.SameFile(file, held) {
		return false
	}
	s.lockFile = newEntry(s.lockFile.path, file)
	return true
}

// Restore creates what is missing of the directories, the lock and the socket. It fails if another node has taken
// the path, or if any part of it has a new owner or is a new symbolic link.
func (s *Socket) Restore() error {
	if s.Check() {
		return nil
	}
	if err := s.restore(); err != nil {
		return fmt.Errorf("cannot restore socket %s: %w", s.socketFile.path, err)
	}
	return nil
}

func (s *Socket) restore() error {
	for _, parent := range s.parents {
		if err := parent.restoreParent(); err != nil {
			return err
		}
	}
	if !s.checkLock() {
		if err := s.restoreLock(); err != nil {
			return err
		}
	}
	if s.checkSocket() {
		return nil
	}

	if _, err := s.socketFile.verify(); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return s.Listener.Rebind(s.socketFile.applyTo)
}

func (s *Socket) restoreLock() error {
	if _, err := s.lockFile.verify(); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	lock, err := datadir.Lock(s.lockFile.path)
	if err != nil {
		return err
	}
	if err := s.lockFile.applyTo(lock.Name()); err != nil {
		return errors.Join(err, lock.Close())
	}

	_ = s.unlock() // no other node can find the old file
	s.lock = lock
	return nil
}

// Close stops listening, removes the socket and releases the lock.
func (s *Socket) Close() error { return errors.Join(s.Listener.Close(), s.unlock()) }

func (s *Socket) unlock() error {
	if s.lock == nil {
		return nil
	}
	return s.lock.Close()
}
