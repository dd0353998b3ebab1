package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"math/rand/v2"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

const (
	// maxDirectoryCalls limits the threads that a hung file system can hold.
	maxDirectoryCalls = 512

	readBufferBytes = 512 << 10
	maxPutAttempts  = 8

	// maxBrokenDirs is how many directories may have I/O errors before a listing blames the file system.
	maxBrokenDirs = 3

	// abandonedAfter is how long a directory must have been empty before a listing removes it. A younger
	// one is probably about to receive an upload.
	abandonedAfter = time.Minute
)

var readBuffers = sync.Pool{New: func() any { return new([readBufferBytes]byte) }}

var uploadName = regexp.MustCompile(`^(.+)\.[0-9a-f]{16}\.tmp$`)

// CutUploadSuffix reports whether a listed object is an unfinished upload, and returns the name that it
// was to have.
func CutUploadSuffix(listed string) (name string, isUpload bool) {
	if !strings.HasSuffix(listed, ".tmp") {
		return listed, false
	}
	if match := uploadName.FindStringSubmatch(listed); match != nil {
		return match[1], true
	}
	return listed, false
}

// directory is a Bucket in a directory, usually on a shared file system. It follows no symlink below
// that directory. It never creates the directory itself, whose absence may mean a missing mount.
type directory struct {
	path  string
	calls chan struct{} // one token per running call
}

// detach runs call on another goroutine, which it abandons if ctx ends: file I/O cannot be interrupted.
func (d *directory) detach(ctx context.Context, call func() error) error {
	select {
	case d.calls <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}

	result := make(chan error, 1)
	go func() {
		result <- classifyFileError(call())
		<-d.calls
	}()

	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// do is like detach, under the retry policy.
func (d *directory) do(ctx context.Context, call func() error) error {
	return Retry(ctx, 0 /* timeout */, func(ctx context.Context) error { return d.detach(ctx, call) })
}

// classifyFileError puts an error in its class, and adds the likely fix. err may be nil.
func classifyFileError(err error) error {
	switch errno, _ := errors.AsType[unix.Errno](err); errno {
	case unix.EAGAIN, unix.EMFILE, unix.ENFILE:
		return inClass(ErrThrottled, err)
	case unix.ESTALE, unix.EINTR, unix.EIO, unix.ETIMEDOUT, unix.EBUSY: // each attempt opens the path again
		return inClass(ErrInterrupted, err)
	case unix.EACCES, unix.EPERM:
		return inClass(ErrObject, fmt.Errorf("%w; check the owner, mode and attributes", err))
	case unix.ELOOP, unix.EISDIR, unix.EFBIG:
		return inClass(ErrObject, err)
	case unix.ENOSPC, unix.EDQUOT:
		return inClass(paging.ErrNoSpace, fmt.Errorf("%w; free some space, or lower object-store-size", err))
	case unix.EROFS:
		return fmt.Errorf("%w; mount it writable and, under systemd, add it to ReadWritePaths", err)
	}
	return err
}

// openAt opens an entry of dir, unless it is a symlink. It does not wait for the writer of a named pipe.
func openAt(dir *os.File, name string, flags int) (*os.File, error) {
	full := path.Join(dir.Name(), name)
	fd, err := unix.Openat(int(dir.Fd()), name, flags|unix.O_NOFOLLOW|unix.O_CLOEXEC|unix.O_NONBLOCK, 0o660)
	if errors.Is(err, unix.ENOENT) {
		return nil, paging.ErrNotFound
	} else if err != nil {
		return nil, &fs.PathError{Op: "open", Path: full, Err: err}
	}
	return os.NewFile(uintptr(fd), full), nil
}

// openDir opens a subdirectory, one element at a time. With create, it first creates those that are missing.
func (d *directory) openDir(name string, create bool) (*os.File, error) {
	name = path.Clean(name)
	if !fs.ValidPath(name) {
		return nil, fmt.Errorf("object name %q: %w", name, paging.ErrInvalid)
	}

	dir, err := os.OpenFile(d.path, os.O_RDONLY|unix.O_DIRECTORY, 0)
	if err != nil {
		return nil, fmt.Errorf("%w; create or mount the directory", err)
	}

	for element := range strings.SplitSeq(name, "/") {
		parent := dir
		dir, err = openAt(parent, element, unix.O_RDONLY|unix.O_DIRECTORY)
		if create && errors.Is(err, paging.ErrNotFound) {
			dir, err = createDirAt(parent, element)
		} else if create && err == nil {
			setGroupAccess(parent, dir, 0o070) // in case its creator crashed before it could
		}
		_ = parent.Close()
		if err != nil {
			return nil, err
		}
	}
	return dir, nil
}

// createDirAt creates and opens a subdirectory. Other calls may be creating it, or removing its parent.
func createDirAt(parent *os.File, name string) (*os.File, error) {
	err := unix.Mkdirat(int(parent.Fd()), name, 0o770)
	if err != nil && !errors.Is(err, unix.EEXIST) && !errors.Is(err, unix.ENOENT) {
		return nil, &fs.PathError{Op: "mkdir", Path: path.Join(parent.Name(), name), Err: err}
	}

	dir, openErr := openAt(parent, name, unix.O_RDONLY|unix.O_DIRECTORY)
	if err != nil || openErr != nil {
		return dir, openErr
	}
	setGroupAccess(parent, dir, 0o070)
	if err := parent.Sync(); err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return dir, nil
}

// setGroupAccess corrects the permissions that the umask has given an entry.
//
// If its parent is setgid and group-writable, the group gets the given permissions, so that nodes with different
// users can share the store. A group that cannot write both has no nodes, and loses all access: by default it is
// the node's own group, to which the engines of all tenants belong.
func setGroupAccess(parent, entry *os.File, permissions fs.FileMode) {
	const groupWrite = 0o020
	const shared = fs.ModeSetgid | groupWrite
	parentInfo, parentErr := parent.Stat()
	info, err := entry.Stat()
	if parentErr != nil || err != nil || os.SameFile(parentInfo, info) { // the operator sets the root's mode
		return
	}

	mode := info.Mode()
	switch {
	case parentInfo.Mode()&shared == shared:
		mode |= permissions
	case parentInfo.Mode()&mode&groupWrite == 0:
		mode &^= 0o077
	}
	if mode != info.Mode() {
		_ = entry.Chmod(mode) // only its owner may; a node that is denied access reports that
	}
}

// inParent calls f with the directory that holds an object.
func (d *directory) inParent(name string, create bool, f func(dir *os.File, base string) error) error {
	dir, err := d.openDir(path.Dir(name), create)
	if err != nil {
		return err
	}
	defer dir.Close()
	return f(dir, path.Base(name))
}

func (d *directory) Get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	if length == 0 {
		length = math.MaxInt64
	}

	// The pipe keeps an abandoned read away from the caller's memory.
	r, w := io.Pipe()
	opened, failed := make(chan struct{}), make(chan error, 1)
	send := func(dir *os.File, base string) error {
		file, err := openAt(dir, base, unix.O_RDONLY)
		if err != nil {
			return err
		}
		defer file.Close()

		close(opened)
		buffer := readBuffers.Get().(*[readBufferBytes]byte)
		defer readBuffers.Put(buffer)
		_, err = io.CopyBuffer(w, io.NewSectionReader(file, offset, length), buffer[:])
		return err
	}
	go func() {
		err := d.detach(ctx, func() error { return d.inParent(name, false /* create */, send) })
		w.CloseWithError(err)
		if err != nil {
			failed <- err
		}
	}()

	select {
	case <-opened:
		return r, nil
	case err := <-failed:
		return nil, err
	}
}

func (d *directory) Put(ctx context.Context, name string, data []byte) error {
	write := func(dir *os.File, base string) error {
		upload := fmt.Sprintf("%s.%016x.tmp", base, rand.Uint64())
		file, err := openAt(dir, upload, unix.O_WRONLY|unix.O_CREAT|unix.O_EXCL)
		if err != nil {
			return err
		}

		setGroupAccess(dir, file, 0o060)
		_, err = file.Write(data)
		if err = errors.Join(err, file.Sync(), file.Close(), ctx.Err()); err == nil {
			err = unix.Renameat(int(dir.Fd()), upload, int(dir.Fd()), base)
		}
		if err != nil {
			_ = unix.Unlinkat(int(dir.Fd()), upload, 0)
			return err
		}
		return dir.Sync()
	}

	// A concurrent Delete may remove a new directory while it is still empty.
	return d.do(ctx, func() (err error) {
		for range maxPutAttempts {
			if err = d.inParent(name, true /* create */, write); !errors.Is(err, paging.ErrNotFound) {
				break
			}
		}
		if err != nil {
			d.removeEmptyParents(name)
		}
		return err
	})
}

func (d *directory) Delete(ctx context.Context, name string) error {
	return d.do(ctx, func() error {
		err := d.unlink(name, 0)
		if err != nil && !errors.Is(err, unix.ENOENT) && !errors.Is(err, paging.ErrNotFound) {
			return err
		}
		d.removeEmptyParents(name)
		return nil
	})
}

func (d *directory) unlink(name string, flags int) error {
	return d.inParent(name, false /* create */, func(dir *os.File, base string) error {
		return unix.Unlinkat(int(dir.Fd()), base, flags)
	})
}

// removeEmptyParents removes the two directories above an object, which are those of a pack and its generation.
// The kernel refuses unless they are empty, so no object can be lost.
func (d *directory) removeEmptyParents(name string) {
	for range 2 {
		if name = path.Dir(name); name == "." || d.unlink(name, unix.AT_REMOVEDIR) != nil {
			return
		}
	}
}

// removeIfAbandoned removes an empty directory that a crash during Put or Delete has left. Every listing
// would otherwise open it.
func (d *directory) removeIfAbandoned(name string) {
	_ = d.inParent(name, false /* create */, func(dir *os.File, base string) error {
		var st unix.Stat_t
		err := unix.Fstatat(int(dir.Fd()), base, &st, unix.AT_SYMLINK_NOFOLLOW)
		if err != nil || time.Since(time.Unix(st.Mtim.Unix())) < abandonedAfter {
			return err
		}
		return unix.Unlinkat(int(dir.Fd()), base, unix.AT_REMOVEDIR)
	})
}

func (d *directory) List(ctx context.Context, dir string, f func(Object) bool) error {
	var skipped error
	var interruptions int
	for pending := []string{dir}; len(pending) > 0; pending = pending[1:] {
		var objects []Object
		var subdirs []string
		next := pending[0]
		err := d.do(ctx, func() (err error) {
			objects, subdirs, err = d.readDir(next)

			// A listing of the root may be of a prefix that belongs to someone else.
			if isEmpty := err == nil && len(objects)+len(subdirs) == 0; isEmpty && dir != "" && next != dir {
				d.removeIfAbandoned(path.Clean(next))
			}
			return err
		})
		if errors.Is(err, ErrInterrupted) {
			interruptions++
		}
		isIsolated := errors.Is(err, ErrObject) || (errors.Is(err, ErrInterrupted) && interruptions <= maxBrokenDirs)
		switch {
		case errors.Is(err, paging.ErrNotFound):
		case isIsolated && next != dir && ctx.Err() == nil:
			skipped = fmt.Errorf("%w: %w", ErrPartialListing, err)
		case err != nil:
			return err
		}

		for _, o := range objects {
			if !f(o) {
				return nil
			}
		}
		pending = append(pending, subdirs...)
	}
	return skipped
}

// isOfFileSystem reports whether a directory is one that the file system provides.
func isOfFileSystem(name string) bool {
	return name == "lost+found" || name == ".zfs" || slices.Contains(snapshotDirs, name)
}

// readDir lists one directory. A symlink or special file gets a trailing slash, so that it counts as
// content but matches no object's name.
func (d *directory) readDir(name string) (objects []Object, subdirs []string, _ error) {
	dir, err := d.openDir(name, false /* create */)
	if err != nil {
		return nil, nil, err
	}
	defer dir.Close()

	entries, err := dir.Readdirnames(0)
	if errors.Is(err, unix.ENOENT) { // removed since it was opened
		return nil, nil, paging.ErrNotFound
	} else if err != nil {
		return nil, nil, err
	}

	for _, entry := range entries {
		var st unix.Stat_t
		switch err := unix.Fstatat(int(dir.Fd()), entry, &st, unix.AT_SYMLINK_NOFOLLOW); {
		case errors.Is(err, unix.ENOENT): // deleted meanwhile
		case err != nil:
			return nil, nil, &fs.PathError{Op: "stat", Path: path.Join(dir.Name(), entry), Err: err}
		case st.Mode&unix.S_IFMT == unix.S_IFDIR && isOfFileSystem(entry):
		case st.Mode&unix.S_IFMT == unix.S_IFDIR:
			subdirs = append(subdirs, name+entry+"/")
		case st.Mode&unix.S_IFMT == unix.S_IFREG:
			objects = append(objects, Object{Name: name + entry, Bytes: st.Size, Modified: time.Unix(st.Mtim.Unix())})
		default:
			objects = append(objects, Object{Name: name + entry + "/"})
		}
	}
	return objects, subdirs, nil
}
