//go:build linux

package shm

import (
	"encoding/binary"
	"fmt"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// HoleWatcher reports when a process punches a hole in an extent. It uses inotify, which also reports
// write calls, but not stores to a mapping. The zero value is ready, and safe for concurrent use.
type HoleWatcher struct {
	reader sync.WaitGroup

	mu      sync.Mutex
	fd      int
	events  *os.File // owns fd; nil until the first Watch
	watches map[int32]func()
}

// Watch calls punched, on another goroutine, after the first hole in an extent that was created with
// Options.SealLater. It returns ErrIO if inotify is unavailable.
func (w *HoleWatcher) Watch(m *Memory, punched func()) (err error) {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.events == nil {
		if w.fd, err = unix.InotifyInit1(unix.IN_CLOEXEC | unix.IN_NONBLOCK); err != nil {
			return fmt.Errorf("start inotify (see fs.inotify.max_user_instances): %w: %w", paging.ErrIO, err)
		}
		w.events, w.watches = os.NewFile(uintptr(w.fd), "inotify"), map[int32]func(){}
		w.reader.Go(w.readLoop)
	}

	// Each watch fires once, so that no process can overflow the queue.
	watch, err := unix.InotifyAddWatch(w.fd, m.path(), unix.IN_MODIFY|unix.IN_ONESHOT)
	if err != nil {
		return fmt.Errorf("watch a memfd (see fs.inotify.max_user_watches): %w: %w", paging.ErrIO, err)
	}
	w.watches[int32(watch)] = punched
	return nil
}

func (w *HoleWatcher) readLoop() {
	// Events about a watched file carry no name. The only other event is the end of a watch.
	var event unix.InotifyEvent
	for binary.Read(w.events, binary.NativeEndian, &event) == nil {
		w.mu.Lock()
		punched := w.watches[event.Wd]
		delete(w.watches, event.Wd)
		w.mu.Unlock()

		if punched != nil && event.Mask&unix.IN_MODIFY != 0 {
			punched()
		}
	}
}

// Close stops watching, and waits for a running callback. Watch must not be called afterwards.
func (w *HoleWatcher) Close() {
	w.mu.Lock()
	if w.events != nil {
		_ = w.events.Close() // nothing was written
	}
	w.mu.Unlock()
	w.reader.Wait()
}
