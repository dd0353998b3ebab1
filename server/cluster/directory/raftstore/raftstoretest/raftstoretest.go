// Package raftstoretest helps to test Raft's storage under disk faults.
package raftstoretest

import (
	"io"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"

	"github.com/hashicorp/raft-wal/types"
)

// ReadFiles returns the contents of every file under dir.
func ReadFiles(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		b, err := os.ReadFile(path)
		files[path] = string(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// PageCache simulates the Linux page cache. After a failed sync, the data stays readable but is
// never written to disk.
type PageCache struct {
	mu           sync.Mutex
	files        map[string]*cachedFile
	syncFailures int // number of syncs to fail
}

// NewPageCache returns a page cache without files.
func NewPageCache() *PageCache { return &PageCache{files: map[string]*cachedFile{}} }

// cachedFile is a file of a PageCache. Reads and writes use cache; Sync copies the dirty ranges
// to disk.
type cachedFile struct {
	parent      *PageCache
	cache, disk []byte
	dirty       [][2]int // ranges that the next sync writes
}

// FailSyncs makes the next n syncs fail.
func (f *PageCache) FailSyncs(n int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.syncFailures = n
}

// HasPendingFailure reports whether an injected sync failure has not been triggered yet.
func (f *PageCache) HasPendingFailure() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.syncFailures > 0
}

// LosePower discards unsynced data.
func (f *PageCache) LosePower() {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, file := range f.files {
		file.cache = slices.Clone(file.disk)
		file.dirty = nil
	}
}

// Corrupt changes one cached byte of every file, at the given distance from the file's end.
func (f *PageCache) Corrupt(fromEnd int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, file := range f.files {
		file.cache[len(file.cache)-fromEnd]++
	}
}

// ListDir implements types.VFS.
func (f *PageCache) ListDir(string) ([]string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.Sorted(maps.Keys(f.files)), nil
}

// Create implements types.VFS.
func (f *PageCache) Create(_, name string, _ uint64) (types.WritableFile, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.files[name] != nil {
		return nil, fs.ErrExist
	}
	f.files[name] = &cachedFile{parent: f}
	return f.files[name], nil
}

// Delete implements types.VFS.
func (f *PageCache) Delete(_, name string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	delete(f.files, name)
	return nil
}

// OpenReader implements types.VFS.
func (f *PageCache) OpenReader(dir, name string) (types.ReadableFile, error) {
	return f.OpenWriter(dir, name)
}

// OpenWriter implements types.VFS.
func (f *PageCache) OpenWriter(_, name string) (types.WritableFile, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if file := f.files[name]; file != nil {
		return file, nil
	}
	return nil, fs.ErrNotExist
}

// ReadAt implements types.WritableFile.
func (f *cachedFile) ReadAt(b []byte, offset int64) (int, error) {
	f.parent.mu.Lock()
	defer f.parent.mu.Unlock()
	n := copy(b, f.cache[min(int(offset), len(f.cache)):])
	if n < len(b) {
		return n, io.EOF
	}
	return n, nil
}

// WriteAt implements types.WritableFile.
func (f *cachedFile) WriteAt(b []byte, offset int64) (int, error) {
	f.parent.mu.Lock()
	defer f.parent.mu.Unlock()
	end := int(offset) + len(b)
	if growth := end - len(f.cache); growth > 0 {
		f.cache = append(f.cache, make([]byte, growth)...)
		f.disk = append(f.disk, make([]byte, growth)...)
	}
	f.dirty = append(f.dirty, [2]int{int(offset), end})
	return copy(f.cache[offset:], b), nil
}

// Sync implements types.WritableFile.
func (f *cachedFile) Sync() error {
	f.parent.mu.Lock()
	defer f.parent.mu.Unlock()

	dirty := f.dirty
	f.dirty = nil
	if f.parent.syncFailures > 0 {
		f.parent.syncFailures--
		return syscall.EIO
	}

	for _, r := range dirty {
		copy(f.disk[r[0]:r[1]], f.cache[r[0]:])
	}
	return nil
}

// Close implements types.WritableFile.
func (f *cachedFile) Close() error { return nil }
