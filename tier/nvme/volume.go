package nvme

import "io"

// volume abstracts the tier's directory so that tests can inject faults and simulate crashes. Names
// are relative to it. Methods are safe for concurrent use.
type volume interface {
	// Lock acquires an exclusive lock on the named file, creating it if needed. It fails with
	// ErrInUse if any process, including this one, holds it.
	Lock(name string) (io.Closer, error)
	// List returns a directory's entries ("" is the root). A missing directory is empty.
	List(dir string) ([]entry, error)
	// Mkdir durably creates a directory if it does not exist. Only the root gets its parents created.
	Mkdir(dir string) error
	// ReadFile returns the content of a small file.
	ReadFile(name string) ([]byte, error)
	// PutFile writes a small file atomically and durably.
	PutFile(name string, content []byte) error
	// Create creates and allocates a file for direct I/O. Its name and size are not yet durable.
	Create(name string, bytes int64) (file, error)
	// Open opens an existing file for direct I/O.
	Open(name string) (file, error)
	// Rename renames a file durably.
	Rename(oldname, newname string) error
	// Remove deletes a file. It need not be durable.
	Remove(name string) error
	// FreeBytes returns the file system's available space, and its size or 0 if it has no limit.
	FreeBytes() (free, total int64, err error)
	// Warning returns a note for operators, such as missing O_DIRECT support, or "".
	Warning() string
}

// file is an open segment. Offsets must be multiples of paging.UnitBytes. Lengths are arbitrary;
// writes pad the last unit with zeros. If a call has several buffers, they may total at most
// bounceBytes.
type file interface {
	// ReadAt fills bufs from consecutive slots. It fails if the file has been closed.
	ReadAt(bufs [][]byte, offset int64) error
	// WriteAt writes bufs consecutively, starting each on a unit boundary.
	WriteAt(bufs [][]byte, offset int64) error
	// Zero makes a range read as zeros. It need not be durable before Sync.
	Zero(offset, bytes int64) error
	// Sync makes what was written durable.
	Sync() error
	// Truncate shortens the file. It need not be durable.
	Truncate(bytes int64) error
	Bytes() int64
	Close() error
}

// entry describes a file or subdirectory returned by volume.List.
type entry struct {
	name  string
	bytes int64 // -1 if stat failed
	isDir bool
}
