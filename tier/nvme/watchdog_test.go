package nvme

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// hungOpenVolume is a volume whose Open blocks until released.
type hungOpenVolume struct {
	volume
	release chan struct{}
}

func (v hungOpenVolume) Open(name string) (file, error) {
	<-v.release
	return v.volume.Open(name)
}

// A disk that hangs at any point of Open or Recover causes an error. Resources are released once it
// responds.
func TestHungDiskDuringOpen(t *testing.T) {
	for _, stage := range []string{"segments", "namespaces", "records"} {
		t.Run(stage, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { testHungDiskDuringOpen(t, stage) })
		})
	}
}

// testHungDiskDuringOpen makes the disk hang while the tier reads its "segments" or "namespaces"
// (in Open) or its "records" (in Recover).
func testHungDiskDuringOpen(t *testing.T, stage string) {
	// Store a page and flush the index, so that the next start has to read a table file.
	mem := vfs.NewMem()
	disk := mustOpen(t, memConfig(mem, nil))
	page, _ := mustStore(t, disk, 1, 4096)
	if err := disk.index.Pebble().Flush(); err != nil {
		t.Fatal(err)
	}
	if err := disk.Close(); err != nil {
		t.Fatal(err)
	}

	index := &hungIndexReads{release: make(chan struct{})}
	cfg := memConfig(mem, nil)
	cfg.stallTimeout = 200 * time.Millisecond
	if stage == "records" { // hang only during Recover
		cfg.stallTimeout = 2 * time.Second
	}

	cfg.index = errorfs.Wrap(mem, index)
	if stage == "segments" {
		cfg.volume = hungOpenVolume{cfg.volume, index.release}
	}

	index.enabled.Store(stage == "namespaces")
	unblock := func() { close(index.release) }
	if stage != "records" {
		time.AfterFunc(releaseTimeout/2, unblock) // Open waits for the cleanup
	}

	disk, err := Open(t.Context(), cfg)
	if stage == "records" {
		if err != nil {
			t.Fatal(err)
		}

		index.enabled.Store(true)
		start := time.Now()
		err = disk.Recover(t.Context(), func(storage.Record) (uint32, bool) { return 1, true }, nil)
		if d := time.Since(start); d > releaseTimeout {
			t.Errorf("returned after %v; it waited for a hung read", d)
		}

		unblock()
		if err := disk.Close(); err != nil {
			t.Error(err)
		}
	}

	if !errors.Is(err, paging.ErrIO) || !strings.Contains(err.Error(), "not responded") {
		t.Errorf("hung disk: %v, want %v", err, paging.ErrIO)
	}

	// The failed start must have released the directory and left the page intact.
	reopened, found := reopen(t, memConfig(mem, nil))
	mustLoad(t, reopened, 1, page, found[page])
	<-index.release // let the hung read finish
}

// Recovery may take arbitrarily long as long as it makes progress.
func TestSlowDisk(t *testing.T) { synctest.Test(t, testSlowDisk) }

func testSlowDisk(t *testing.T) {
	mem := vfs.NewMem()
	tr := mustOpen(t, memConfig(mem, nil))
	for n := range uint64(20) {
		mustStore(t, tr, n, 4096)
	}

	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	cfg := memConfig(mem, nil)
	cfg.stallTimeout = 2 * time.Second
	tr = mustOpenUnrecovered(t, cfg)
	var recovered atomic.Int32
	start := time.Now()
	err := tr.Recover(t.Context(), func(storage.Record) (uint32, bool) {
		<-time.After(150 * time.Millisecond)
		recovered.Add(1)
		return 1, true
	}, nil)
	if err != nil || recovered.Load() != 20 || time.Since(start) < cfg.stallTimeout {
		t.Errorf("recovered %d records in %v with error %v, want 20 in more than the stall timeout",
			recovered.Load(), time.Since(start), err)
	}
}

// A hung create, rename or remove is detected like a hung write.
func TestHungDirectory(t *testing.T) {
	for _, op := range []string{"create", "rename", "remove"} {
		t.Run(op, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				unblock := make(chan struct{})
				f := &faults{beforeDirOp: func(o, name string) error {
					if o == op && strings.Contains(name, segSuffix) {
						<-unblock
					}
					return nil
				}}

				cfg := memConfig(vfs.NewMem(), f)
				cfg.PreallocateBytes = 1
				cfg.idleTimeout = time.Second // delete surplus empty segments quickly
				tr := mustOpen(t, cfg)
				if op == "remove" {
					tr.Free(fillTier(t, tr, 0, 65_536)...)
				}

				start := time.Now()
				awaitState(t, tr, storage.Bypass)
				d, reason := time.Since(start), tr.Usage().Reason
				if d > 2*tr.cfg.HangTimeout || !strings.Contains(reason, "hung") {
					t.Errorf("bypass after %v for the reason %q, want a hang reported within two timeouts", d, reason)
				}

				close(unblock)
				awaitState(t, tr, storage.Ready)
				mustStore(t, tr, 1000, 65_536)
			})
		})
	}
}

// Hang detection is not affected by wall clock changes.
func TestHangDetectionIgnoresWallClock(t *testing.T) {
	t.Parallel()
	var c ioTimer
	c.begin()
	if c.exceeds(shiftWallClock(t, time.Now(), time.Hour), time.Minute) {
		t.Error("a new I/O counts as hung after the clock jumped forward")
	}
	if !c.exceeds(shiftWallClock(t, time.Now().Add(time.Hour), -2*time.Hour), time.Minute) {
		t.Error("an hour-old I/O does not count as hung after the clock jumped back")
	}
}

// shiftWallClock returns now with only its wall clock reading shifted.
func shiftWallClock(t *testing.T, now time.Time, shift time.Duration) time.Time {
	shifted := now
	*(*int64)(unsafe.Pointer(&shifted)) += int64(shift/time.Second) << 30 // the wall seconds of a monotonic time.Time
	if shifted.Sub(now) != 0 || shifted.Unix()-now.Unix() != int64(shift/time.Second) {
		t.Fatal("the layout of time.Time has changed")
	}
	return shifted
}
