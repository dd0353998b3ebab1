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

	"github.com/cockroachdb/pebble/v2/vfs"
)

// guardFS stands between Pebble and the file system, for four reasons. Pebble gives up
// for good when its log or manifest cannot be written; so a write that finds the disk full
// waits here until there is room again. When it cannot replace its log by the next one it
// ends the process: so it never hears of that, the instance is given up here. One that was
// given up cannot be closed: fence cuts it off the files before another one opens them. And
// it counts what is written.
//
// The lock of Pebble is left out: whoever opens a DB has locked a directory around it.
type guardFS struct {
	vfs.FS
	counts   *Counts
	stall    func()        // called when a write begins to wait for room
	fail     func(error)   // gives the instance up
	fenced   chan struct{} // closed: nothing is written through here any more
	fence1   sync.Once
	patient  atomic.Bool // after Open: before, a full disk is an error
	troubled atomic.Bool // a flush or compaction failed: the next file waits

	mu      sync.Mutex
	waiting int           // writes that wait for room
	full    chan struct{} // closed while there are any
}

func (fs *guardFS) fence() { fs.fence1.Do(func() { close(fs.fenced) }) }

func (fs *guardFS) isFenced() bool { return isClosed(fs.fenced) }

// isFull returns a channel that is closed while a write waits for room.
func (fs *guardFS) isFull() <-chan struct{} {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.full
}

// waits counts a write that begins to wait for room, or ends to (-1).
func (fs *guardFS) waits(n int) {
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

// Waits of a write that finds the disk full.
const (
	firstRoomWait = 20 * time.Millisecond
	lastRoomWait  = time.Second
)

// park keeps a goroutine of a Pebble that is given up for good. It must not go
// on: Pebble would report success for a write that failed, or repeat a flush
// for ever. Nor may it end: Pebble's deferred unlocks do not hold everywhere,
// and to unlock an unlocked mutex ends the process. So it stays, with what it
// has locked; maxLeft bounds how often.
func park() { select {} }

// write runs op, which changes files, and repeats it while the disk is full.
// Once fenced it does not return.
func (fs *guardFS) write(op func() error) error {
	waiting := false
	for wait := firstRoomWait; ; wait = min(2*wait, lastRoomWait) {
		if fs.isFenced() {
			park()
		}
		err := op()
		if !passes(err) || !fs.patient.Load() {
			if waiting {
				fs.waits(-1)
			}
			return err
		}
		if !waiting {
			waiting = true
			fs.waits(1)
			fs.stall()
		}
		select {
		case <-time.After(wait):
		case <-fs.fenced:
		}
	}
}

// IsFull reports whether an error says that the disk, or what this user may have of it,
// is full.
func IsFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// passes reports whether an error is likely to end by itself, or when an operator looks: the
// disk is full, or there is no file descriptor.
func passes(err error) bool {
	return IsFull(err) || errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

// vital gives the instance up if err is not nil, and does not return then. While it is opened
// the error is that of the opening.
func (fs *guardFS) vital(name string, err error) error {
	if err != nil && fs.patient.Load() {
		fs.fail(fmt.Errorf("%s: %w", name, err))
		park()
	}
	return err
}

// file opens a file for writing. log: it is one of those that Pebble cannot do without.
func (fs *guardFS) file(name string, log bool, open func() (vfs.File, error)) (f vfs.File, err error) {
	err = fs.write(func() error {
		f, err = open()
		return err
	})
	if err != nil {
		if log {
			err = fs.vital(name, err)
		}
		return nil, err
	}
	return &guardFile{File: f, fs: fs, name: name, log: log}, nil
}

func isLog(name string) bool { return strings.HasSuffix(name, ".log") }

func (fs *guardFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	if fs.troubled.Swap(false) {
		select {
		case <-time.After(lastRoomWait):
		case <-fs.fenced:
		}
	}
	return fs.file(name, isLog(name), func() (vfs.File, error) { return fs.FS.Create(name, category) })
}

func (fs *guardFS) OpenReadWrite(name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return fs.file(name, isLog(name), func() (vfs.File, error) { return fs.FS.OpenReadWrite(name, category, opts...) })
}

func (fs *guardFS) ReuseForWrite(oldname, newname string, category vfs.DiskWriteCategory) (vfs.File, error) {
	return fs.file(newname, isLog(newname), func() (vfs.File, error) { return fs.FS.ReuseForWrite(oldname, newname, category) })
}

func (fs *guardFS) OpenDir(name string) (vfs.File, error) {
	return fs.file(name, true, func() (vfs.File, error) { return fs.FS.OpenDir(name) }) // it is synced with each new log
}

func (fs *guardFS) Link(oldname, newname string) error {
	return fs.write(func() error { return fs.FS.Link(oldname, newname) })
}

func (fs *guardFS) Remove(name string) error {
	return fs.write(func() error { return fs.FS.Remove(name) })
}

func (fs *guardFS) RemoveAll(name string) error {
	return fs.write(func() error { return fs.FS.RemoveAll(name) })
}

func (fs *guardFS) Rename(oldname, newname string) error {
	return fs.write(func() error { return fs.FS.Rename(oldname, newname) })
}

func (fs *guardFS) MkdirAll(dir string, perm os.FileMode) error {
	return fs.write(func() error { return fs.FS.MkdirAll(dir, perm) })
}

func (fs *guardFS) Lock(string) (io.Closer, error) { return noLock{}, nil }

func (fs *guardFS) Unwrap() vfs.FS { return fs.FS }

type noLock struct{}

func (noLock) Close() error { return nil }

// guardFile is a file opened for writing, or a directory.
type guardFile struct {
	vfs.File
	fs   *guardFS
	name string
	log  bool // a log, or the directory of one
}

// vital is that of the file system for a log.
func (f *guardFile) vital(err error) error {
	if f.log {
		return f.fs.vital(f.name, err)
	}
	return err
}

func (f *guardFile) Close() error { return f.vital(f.File.Close()) }

func (f *guardFile) Stat() (vfs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, f.vital(err)
}

func (f *guardFile) Write(p []byte) (int, error) {
	return f.write(func(done int) (int, error) { return f.File.Write(p[done:]) })
}

func (f *guardFile) WriteAt(p []byte, ofs int64) (int, error) {
	return f.write(func(done int) (int, error) { return f.File.WriteAt(p[done:], ofs+int64(done)) })
}

// write repeats op, which is told how much is written already, while the disk is full.
func (f *guardFile) write(op func(done int) (int, error)) (done int, err error) {
	err = f.fs.write(func() error {
		n, err := op(done)
		done += n
		f.fs.counts.WrittenBytes.Add(int64(n))
		return err
	})
	return done, f.vital(err)
}

func (f *guardFile) Preallocate(offset, length int64) error {
	// Only a hint: a full disk shows at the write.
	if err := f.File.Preallocate(offset, length); err != nil && !IsFull(err) {
		return err
	}
	return nil
}

// sync runs op once, also on a full disk: what a sync that fails did not write, a later
// one that succeeds need not have written either. Once fenced it does not return.
func (f *guardFile) sync(op func() error) error {
	if f.fs.isFenced() {
		park()
	}
	f.fs.counts.Syncs.Add(1)
	return f.vital(op())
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
