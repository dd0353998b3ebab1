//go:build linux

package shm

import (
	"encoding/binary"
	"fmt"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// FreeWatcher reports when the kernel frees a memfd, which is when no process has a mapping or a
// descriptor of it any more. It uses inotify, whose watches do not keep a file alive.
//
// Each memfd is identified by a value of type T. The zero FreeWatcher is ready to use.
type FreeWatcher[T any] struct {
	fd      int
	watches map[int32]T // nil until fd is open
}

// Add starts watching the memfd behind fd, which the caller then closes. It returns false for any
// other kind of file, and ErrIO if inotify is unavailable.
func (w *FreeWatcher[T]) Add(fd int, value T) (watched bool, err error) {
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0); err != nil {
		return false, nil //nolint:nilerr // only a memfd has seals
	}

	if w.watches == nil {
		if w.fd, err = unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK); err != nil {
			return false, fmt.Errorf("start inotify (see fs.inotify.max_user_instances): %w: %w", paging.ErrIO, err)
		}
		w.watches = map[int32]T{}
	}

	watch, err := unix.InotifyAddWatch(w.fd, fmt.Sprintf("/proc/self/fd/%d", fd), unix.IN_DELETE_SELF)
	if err != nil {
		return false, fmt.Errorf("watch a memfd (see fs.inotify.max_user_watches): %w: %w", paging.ErrIO, err)
	}
	w.watches[int32(watch)] = value
	return true, nil
}

// TakeFreed returns the memfds that have been freed since the last call. It does not block.
func (w *FreeWatcher[T]) TakeFreed() (freed []T) {
	// Events about a watched file carry no name, so they all have the same size.
	var events [64 * unix.SizeofInotifyEvent]byte
	for len(w.watches) > 0 {
		n, err := unix.Read(w.fd, events[:])
		if err != nil || n == 0 {
			break
		}

		for at := 0; at < n; at += unix.SizeofInotifyEvent {
			watch := int32(binary.NativeEndian.Uint32(events[at:]))
			if value, ok := w.watches[watch]; ok {
				delete(w.watches, watch)
				freed = append(freed, value)
			}
		}
	}
	return freed
}

// Close stops watching.
func (w *FreeWatcher[T]) Close() {
	if w.watches != nil {
		_ = unix.Close(w.fd) // nothing was written
		w.watches = nil
	}
}
