package pebbledb

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// guardFS wraps Pebble's file system in order to:
//   - retry writes while the disk is full, which Pebble would treat as fatal;
//   - intercept log errors, on which Pebble would exit the process, and abandon the instance
//     instead;
//   - fence an abandoned instance, that is, block its writes forever, before another instance
//     opens the same files;
//   - count the bytes written.
//
// It disables Pebble's own lock file, because the caller holds an enclosing lock.
type guardFS struct {
	vfs.FS
	counts      *Counts
	onStall     func()        // called when a write starts waiting for space
	fail        func(error)   // abandons the instance
	fenced      chan struct{} // closed once writes are blocked permanently
	fenceOnce   sync.Once
	opened      atomic.Bool  // until set, errors are returned to pebble.Open
	delayCreate atomic.Bool  // a flush or compaction failed, so delay the next Create
	scrubs      atomic.Int32 // running calls of Scrub

	mu      sync.Mutex
	waiting int           // writes waiting for space
	full    chan struct{} // closed while waiting > 0
}

// fence makes all later writes and syncs block forever.
func (fs *guardFS) fence() { fs.fenceOnce.Do(func() { close(fs.fenced) }) }

func (fs *guardFS) isFenced() bool { return isClosed(fs.fenced) }

// fullSignal returns a channel that is closed while a write waits for space.
func (fs *guardFS) fullSignal() <-chan struct{} {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.full
}

// addWaiting adds 1 or -1 to the number of writes waiting for space.
func (fs *guardFS) addWaiting(n int) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	before := fs.waiting
	fs.waiting += n
	if before == 0 {
		close(fs.full)
	} else if fs.waiting == 0 {
		fs.full = make(chan struct{})
	}
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Backoff range for writes to a full disk.
const (
	minFullWait = 20 * time.Millisecond
	maxFullWait = time.Second
)

// blockForever blocks a goroutine of an abandoned instance forever. Returning would make Pebble
// report a failed write as successful or retry endlessly. Exiting the goroutine would run deferred
// unlocks of mutexes that are not held, which is fatal. maxLeakedInstances bounds the leak.
func blockForever() { select {} }

// retryWrite runs op, which modifies the file system, and retries it while the disk is full or file
// descriptors are exhausted. It never returns once the instance is fenced.
func (fs *guardFS) retryWrite(op func() error) error {
	waiting := false
	retry := backoff.ExponentialBackOff{InitialInterval: minFullWait, MaxInterval: maxFullWait, Multiplier: 2}
	for {
		if fs.isFenced() {
			blockForever()
		}

		// During Open even a transient error is returned, so that opening on a full disk fails
		// instead of hanging.
		err := op()
		if !isTransient(err) || !fs.opened.Load() {
			if waiting {
				fs.addWaiting(-1)
			}
			return err
		}

		// Announce the stall once per operation, so that callers can stop waiting for the database.
		if !waiting {
			waiting = true
			fs.addWaiting(1)
			fs.onStall()
		}

		select {
		case <-time.After(retry.NextBackOff()):
		case <-fs.fenced:
		}
	}
}

// IsFull reports whether err means that the disk or the user's quota is full.
func IsFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// isTransient reports whether err is a full disk or a shortage of file descriptors.
func isTransient(err error) bool {
	return IsFull(err) || errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

// abandonOnError abandons the instance and blocks forever if err is not nil. During Open it returns
// err instead.
func (fs *guardFS) abandonOnError(name string, err error) error {
	if err != nil && fs.opened.Load() {
		fs.fail(fmt.Errorf("%s: %w", name, err))
		blockForever()
	}
	return err
}

// openGuarded opens a file for writing and wraps it in a guardFile. errorsAreFatal marks the files
// on whose errors Pebble would exit.
func (fs *guardFS) openGuarded(
	name string,
	errorsAreFatal bool,
	open func() (vfs.File, error),
) (f vfs.File, err error) {
	err = fs.retryWrite(func() error {
		f, err = open()
		return err
	})
	if err != nil {
		if errorsAreFatal {
			err = fs.abandonOnError(name, err)
		}
		return nil, err
	}
	return &guardFile{File: f, fs: fs, name: name, errorsAreFatal: errorsAreFatal}, nil
}

func isLog(name string) bool { return strings.HasSuffix(name, ".log") }

// Create waits before the first attempt after a failed flush or compaction, which keeps Pebble from
// retrying in a tight loop.
func (fs *guardFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if fs.delayCreate.Swap(false) {
		select {
		case <-time.After(maxFullWait):
		case <-fs.fenced:
		}
	}
	return fs.openGuarded(name, isLog(name), func() (vfs.File, error) { return fs.FS.Create(name, category) })
}

func (fs *guardFS) OpenReadWrite(
	name string,
	category vfs.DiskWriteCategory,
	opts ...vfs.OpenOption,
) (vfs.File, error) {
	return fs.openGuarded(
		name,
		isLog(name),
		func() (vfs.File, error) { return fs.FS.OpenReadWrite(name, category, opts...) },
	)
}

// ReuseForWrite creates an empty file instead while a scrub is running, or if one has deleted the old
// file.
func (fs *guardFS) ReuseForWrite(oldname, newname string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return fs.openGuarded(newname, isLog(newname), func() (vfs.File, error) {
		if fs.scrubs.Load() == 0 {
			if f, err := fs.FS.ReuseForWrite(oldname, newname, category); !errors.Is(err, os.ErrNotExist) {
				return f, err
			}
		} else if err := fs.FS.Remove(oldname); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
		return fs.FS.Create(newname, category)
	})
}

func (fs *guardFS) OpenDir(name string) (vfs.File, error) {
	// Pebble syncs the directory with each new log, so its errors are fatal too.
	return fs.openGuarded(name, true /* errorsAreFatal */, func() (vfs.File, error) { return fs.FS.OpenDir(name) })
}

func (fs *guardFS) Link(oldname, newname string) error {
	return fs.retryWrite(func() error { return fs.FS.Link(oldname, newname) })
}

func (fs *guardFS) Remove(name string) error {
	return fs.retryWrite(func() error { return fs.FS.Remove(name) })
}

func (fs *guardFS) RemoveAll(name string) error {
	return fs.retryWrite(func() error { return fs.FS.RemoveAll(name) })
}

func (fs *guardFS) Rename(oldname, newname string) error {
	return fs.retryWrite(func() error { return fs.FS.Rename(oldname, newname) })
}

// MkdirAll creates private directories, because Pebble lets every user read its files.
func (fs *guardFS) MkdirAll(dir string, perm os.FileMode) error {
	return fs.retryWrite(func() error { return fs.FS.MkdirAll(dir, perm&0o700) })
}

func (fs *guardFS) Lock(string) (io.Closer, error) { return noLock{}, nil }

func (fs *guardFS) Unwrap() vfs.FS { return fs.FS }

type noLock struct{}

func (noLock) Close() error { return nil }

// guardFile is a file opened for writing, or a directory.
type guardFile struct {
	vfs.File
	fs             *guardFS
	name           string
	errorsAreFatal bool // a write-ahead log or its directory
}

// abandonOnError calls guardFS.abandonOnError if errors on this file are fatal to Pebble.
func (f *guardFile) abandonOnError(err error) error {
	if f.errorsAreFatal {
		return f.fs.abandonOnError(f.name, err)
	}
	return err
}

func (f *guardFile) Close() error { return f.abandonOnError(f.File.Close()) }

func (f *guardFile) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, f.abandonOnError(err)
}

func (f *guardFile) Write(p []byte) (int, error) {
	return f.retryWrite(func(done int) (int, error) { return f.File.Write(p[done:]) })
}

func (f *guardFile) WriteAt(p []byte, ofs int64) (int, error) {
	return f.retryWrite(func(done int) (int, error) { return f.File.WriteAt(p[done:], ofs+int64(done)) })
}

// retryWrite retries op while the disk is full, passing it the bytes written so far.
func (f *guardFile) retryWrite(op func(done int) (int, error)) (done int, err error) {
	err = f.fs.retryWrite(func() error {
		n, err := op(done)
		done += n
		f.fs.counts.WrittenBytes.Add(int64(n))
		return err
	})
	return done, f.abandonOnError(err)
}

func (f *guardFile) Preallocate(offset, length int64) error {
	// Preallocation is only a hint. The write will report a full disk.
	if err := f.File.Preallocate(offset, length); err != nil && !IsFull(err) {
		return err
	}
	return nil
}

// sync runs a sync operation. It does not retry, because a later successful sync does not cover the
// data that a failed one lost. It never returns once the instance is fenced.
func (f *guardFile) sync(op func() error) error {
	if f.fs.isFenced() {
		blockForever()
	}
	return f.abandonOnError(op())
}

func (f *guardFile) Sync() error { return f.sync(f.File.Sync) }

func (f *guardFile) SyncData() error { return f.sync(f.File.SyncData) }

func (f *guardFile) SyncTo(length int64) (full bool, err error) {
	err = f.sync(func() error {
		full, err = f.File.SyncTo(length)
		return err
	})
	return full, err
}
