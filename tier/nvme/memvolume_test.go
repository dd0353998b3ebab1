package nvme

import (
	"errors"
	"io"
	"math"
	"os"
	"path/filepath"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// memVolume is a volume in a vfs.FS, so that the segments and the index of a
// tier live in one file system that can be cloned as after a crash.
type memVolume struct {
	fs  vfs.FS
	dir string
	*faults

	open map[string]*memFile // by name, to follow renames; guarded by faults.mu
}

// faults holds the hooks through which tests inject faults into segment files. Any hook may be nil
// or may block. name is the file's name, and an error fails the operation.
type faults struct {
	mu          sync.Mutex
	beforeRead  func(name string) error
	afterRead   func(name string, b []byte, offset int64) error // runs after a successful read; may modify b
	beforeWrite func(name string, offset int64) error
	beforeSync  func(name string) error
	beforeDirOp func(op, name string) error // op is "create", "rename" or "remove"
	freeBytes   func() int64                // overrides the free space of the file system
}

// set calls update with the lock held, so that hooks can be changed while the tier runs.
func (f *faults) set(update func(*faults)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	update(f)
}

// locks records which file systems are locked, in place of flock.
var locks = struct {
	mu   sync.Mutex
	held map[vfs.FS]bool
}{held: map[vfs.FS]bool{}}

// memLock is a held entry in locks. Close releases it.
type memLock struct{ fs vfs.FS }

func (l memLock) Close() error {
	locks.mu.Lock()
	defer locks.mu.Unlock()
	delete(locks.held, l.fs)
	return nil
}

func (v *memVolume) path(name string) string { return filepath.Join(v.dir, name) }

func (v *memVolume) Lock(name string) (io.Closer, error) {
	locks.mu.Lock()
	defer locks.mu.Unlock()
	if locks.held[v.fs] {
		return nil, ErrInUse
	}
	f, err := v.fs.OpenReadWrite(v.path(name), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	locks.held[v.fs] = true
	return memLock{v.fs}, f.Close()
}

func (v *memVolume) List(dir string) ([]entry, error) {
	names, err := v.fs.List(v.path(dir))
	if errors.Is(err, os.ErrNotExist) {
		return nil, nil
	}

	var entries []entry
	for _, name := range names {
		info, err := v.fs.Stat(v.fs.PathJoin(v.path(dir), name))
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry{name: name, bytes: info.Size(), isDir: info.IsDir()})
	}
	return entries, err
}

// syncDir syncs the directory that contains name.
func (v *memVolume) syncDir(name string) error {
	parent := filepath.Dir(v.path(name))
	if parent == "." {
		parent = "/"
	}
	d, err := v.fs.OpenDir(parent)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func (v *memVolume) Mkdir(dir string) error {
	if err := v.fs.MkdirAll(v.path(dir), 0o700); err != nil {
		return err
	}
	return v.syncDir(dir)
}

func (v *memVolume) ReadFile(name string) ([]byte, error) {
	f, err := v.fs.Open(v.path(name))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(f)
}

func (v *memVolume) PutFile(name string, content []byte) error {
	f, err := v.fs.Create(v.path(name)+tmpSuffix, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	_, err = f.Write(content)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	return v.Rename(name+tmpSuffix, name)
}

// runDirOpHook calls the beforeDirOp hook, if any.
func (v *memVolume) runDirOpHook(op, name string) error {
	v.mu.Lock()
	hook := v.beforeDirOp
	v.mu.Unlock()
	if hook == nil {
		return nil
	}
	return hook(op, name)
}

func (v *memVolume) Create(name string, bytes int64) (file, error) {
	if err := v.runDirOpHook("create", name); err != nil {
		return nil, err
	}
	f, err := v.fs.Create(v.path(name), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}
	_, err = f.Write(make([]byte, bytes))
	if err := errors.Join(err, f.Close()); err != nil {
		return nil, err
	}
	return v.openFile(name, bytes)
}

func (v *memVolume) Open(name string) (file, error) {
	info, err := v.fs.Stat(v.path(name))
	if err != nil {
		return nil, err
	}
	return v.openFile(name, info.Size())
}

// openFile opens a segment file and registers it in v.open.
func (v *memVolume) openFile(name string, bytes int64) (file, error) {
	f, err := v.fs.OpenReadWrite(v.path(name), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}

	m := &memFile{f: f, v: v, name: name, bytes: bytes}
	v.mu.Lock()
	defer v.mu.Unlock()

	if v.open == nil {
		v.open = map[string]*memFile{}
	}
	v.open[name] = m
	return m, nil
}

func (v *memVolume) Rename(oldname, newname string) error {
	if err := v.runDirOpHook("rename", newname); err != nil {
		return err
	}
	if err := v.fs.Rename(v.path(oldname), v.path(newname)); err != nil {
		return err
	}

	v.mu.Lock()
	if m := v.open[oldname]; m != nil {
		delete(v.open, oldname)
		m.name, v.open[newname] = newname, m
	}
	v.mu.Unlock()
	return v.syncDir(newname)
}

func (v *memVolume) Remove(name string) error {
	if err := v.runDirOpHook("remove", name); err != nil {
		return err
	}
	return v.fs.Remove(v.path(name))
}

func (v *memVolume) FreeBytes() (free, total int64, err error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.freeBytes != nil {
		return v.freeBytes(), 0, nil
	}
	return math.MaxInt64, 0, nil
}

func (v *memVolume) Warning() string { return "" }

// memFile is an open segment file of a memVolume.
type memFile struct {
	f     vfs.File
	v     *memVolume
	name  string
	bytes int64
}

func (m *memFile) ReadAt(bufs [][]byte, offset int64) error {
	for _, b := range bufs {
		if err := m.readOne(b, offset); err != nil {
			return err
		}
		offset += int64(roundUp(len(b)))
	}
	return nil
}

func (m *memFile) Zero(offset, bytes int64) error {
	return m.WriteAt([][]byte{make([]byte, bytes)}, offset)
}

// Truncate is not supported by the in-memory file system.
func (m *memFile) Truncate(int64) error { return errors.ErrUnsupported }

// readOne fills b from offset and runs the read hooks around the read.
func (m *memFile) readOne(b []byte, offset int64) error {
	m.v.mu.Lock()
	before := m.v.beforeRead
	after := m.v.afterRead
	name := m.name
	m.v.mu.Unlock()

	if before != nil {
		if err := before(name); err != nil {
			return err
		}
	}

	n, err := m.f.ReadAt(b, offset)
	if n == len(b) {
		err = nil
	} else if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	if err == nil && after != nil {
		err = after(name, b, offset)
	}
	return err
}

func (m *memFile) WriteAt(bufs [][]byte, offset int64) error {
	m.v.mu.Lock()
	write, name := m.v.beforeWrite, m.name
	m.v.mu.Unlock()

	if write != nil {
		if err := write(name, offset); err != nil {
			return err
		}
	}

	for _, b := range bufs {
		padded := make([]byte, roundUp(len(b)))
		copy(padded, b)
		if _, err := m.f.WriteAt(padded, offset); err != nil {
			return err
		}
		offset += int64(len(padded))
	}
	return nil
}

func (m *memFile) Sync() error {
	m.v.mu.Lock()
	hook, name := m.v.beforeSync, m.name
	m.v.mu.Unlock()
	if hook != nil {
		if err := hook(name); err != nil {
			return err
		}
	}
	return m.f.SyncData()
}

func (m *memFile) Bytes() int64 { return m.bytes }

func (m *memFile) Close() error { return m.f.Close() }
