// Package hollow supports a build of the daemon that moves no page bytes, so that a small machine can
// hold the metadata of a large one. Only the patches in test/overlay call it, and a
// released binary does not contain it.
package hollow

import (
	"encoding/json"
	"log"
	"os"
	"os/signal"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/renameio/v2"
	"golang.org/x/sys/unix"
)

var shared struct {
	mu     sync.Mutex
	buffer []byte
}

// Buffer returns n bytes that all callers share, and gets them from allocate if it has too few. Separate buffers
// for pages would take real memory, because Go clears them.
func Buffer(allocate func(int) []byte, n int) []byte {
	shared.mu.Lock()
	defer shared.mu.Unlock()
	if len(shared.buffer) < n {
		shared.buffer = allocate(n)
	}
	return shared.buffer[:n:n]
}

// Holds summarizes holds of the tier's lock. Times are the holder's CPU time.
type Holds struct {
	Total, Longest time.Duration
	LongestIn      string // the function in which that hold ended
}

var meter struct {
	enabled atomic.Bool
	began   time.Duration // of the current hold, or 0; guarded by the tier's lock

	mu    sync.Mutex
	holds Holds
}

func threadCPU() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t) // cannot fail with this clock
	return time.Duration(t.Nano())
}

// BeginHold is called after the lock is acquired.
func BeginHold() {
	if meter.enabled.Load() {
		runtime.LockOSThread()
		meter.began = threadCPU()
	}
}

// EndHold is called before the lock is released.
func EndHold() {
	if meter.began == 0 {
		return
	}
	held := threadCPU() - meter.began
	meter.began = 0
	runtime.UnlockOSThread()

	meter.mu.Lock()
	defer meter.mu.Unlock()
	meter.holds.Total += held
	if held > meter.holds.Longest {
		meter.holds.Longest, meter.holds.LongestIn = held, holder()
	}
}

// holder returns the name of the function that is releasing the lock.
func holder() string {
	callers := make([]uintptr, 8)
	frames := runtime.CallersFrames(callers[:runtime.Callers(3, callers)])
	for {
		frame, more := frames.Next()
		name := frame.Function[strings.LastIndex(frame.Function, "/")+1:]
		if !more || (!strings.Contains(name, "indexLock") && !strings.Contains(name, "maybeYield")) {
			return name
		}
	}
}

// ReportHolds makes each SIGUSR1 write the Holds since the previous one to path, as JSON. The first
// starts the measurement.
func ReportHolds(path string) {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, unix.SIGUSR1)
	go func() {
		for range signals {
			meter.enabled.Store(true)
			meter.mu.Lock()
			text, _ := json.Marshal(meter.holds)
			meter.holds = Holds{}
			meter.mu.Unlock()

			if err := renameio.WriteFile(path, text, 0o600); err != nil {
				log.Print(err)
			}
		}
	}()
}
