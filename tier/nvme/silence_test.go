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
	"github.com/kvtier/kvtier/tier"
)

// hungOpen is a volume that opens files once it is told to.
type hungOpen struct {
	volume
	answer chan struct{}
}

func (v hungOpen) Open(name string) (file, error) {
	<-v.answer
	return v.volume.Open(name)
}

// TestSilentDisk: a disk that says nothing more, wherever that begins while a tier is opened
// and its index read, is an error. What it had is released when it answers.
func TestSilentDisk(t *testing.T) {
	for _, where := range []string{"segments", "namespaces", "records"} {
		t.Run(where, func(t *testing.T) {
			mem := vfs.NewMem()
			tr := mustOpen(t, memConfig(mem, nil))
			p, _ := mustStore(t, tr, 1, 4096)
			if err := tr.manifest.Pebble().Flush(); err != nil {
				t.Fatal(err)
			}
			if err := tr.Close(); err != nil {
				t.Fatal(err)
			}

			index := &hungIndex{closed: make(chan struct{})}
			cfg := memConfig(mem, nil)
			cfg.silent = 200 * time.Millisecond
			if where == "records" { // the disk answers while the tier is opened
				cfg.silent = 2 * time.Second
			}
			cfg.index = errorfs.Wrap(mem, index)
			if where == "segments" {
				cfg.volume = hungOpen{cfg.volume, index.closed}
			}
			index.on.Store(where == "namespaces")
			answer := func() { close(index.closed) }
			if where != "records" {
				time.AfterFunc(releaseWithin/2, answer) // Open waits for it, and not for longer
			}
			tr, err := Open(t.Context(), cfg)
			if where == "records" {
				if err != nil {
					t.Fatal(err)
				}
				index.on.Store(true)
				began := time.Now()
				err = tr.Recover(t.Context(), func(tier.Record) (uint32, bool) { return 1, true }, nil)
				if d := time.Since(began); d > releaseWithin {
					t.Errorf("told after %v: a read was waited for", d)
				}
				answer()
				if err := tr.Close(); err != nil {
					t.Error(err)
				}
			}
			if !errors.Is(err, paging.ErrIO) || !strings.Contains(err.Error(), "not answered") {
				t.Errorf("a disk that is silent: %v, want %v", err, paging.ErrIO)
			}
			again, found := reopen(t, memConfig(mem, nil))
			mustLoad(t, again, 1, p, found[p])
			<-index.closed // what hangs in it ends
		})
	}
}

// TestSlowDisk: it may take as long as it likes, if only it says something.
func TestSlowDisk(t *testing.T) {
	mem := vfs.NewMem()
	tr := mustOpen(t, memConfig(mem, nil))
	for n := range uint64(20) {
		mustStore(t, tr, n, 4096)
	}
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}
	cfg := memConfig(mem, nil)
	cfg.silent = 2 * time.Second
	tr = mustOpenOnly(t, cfg)
	var read atomic.Int32
	began := time.Now()
	err := tr.Recover(t.Context(), func(tier.Record) (uint32, bool) {
		<-time.After(150 * time.Millisecond)
		read.Add(1)
		return 1, true
	}, nil)
	if err != nil || read.Load() != 20 || time.Since(began) < cfg.silent {
		t.Errorf("%d records in %v: %v", read.Load(), time.Since(began), err)
	}
}

// TestHungDirectory: a disk that does not answer where a segment is created, renamed or removed
// is noticed as one that does not answer a write.
func TestHungDirectory(t *testing.T) {
	for _, op := range []string{"create", "rename", "remove"} {
		t.Run(op, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				answer := make(chan struct{})
				f := &faults{change: func(o, name string) error {
					if o == op && strings.Contains(name, segSuffix) {
						<-answer
					}
					return nil
				}}
				cfg := memConfig(vfs.NewMem(), f)
				cfg.PreallocateBytes, cfg.idleAfter = 1, time.Second // more than one segment without a page is removed
				tr := mustOpen(t, cfg)
				if op == "remove" {
					tr.Free(fill(t, tr, 0, 65_536)...)
				}
				began := time.Now()
				wantState(t, tr, tier.Bypass)
				if d, reason := time.Since(began), tr.Usage().Reason; d > 2*tr.cfg.HangTimeout || !strings.Contains(reason, "not answered") {
					t.Errorf("bypass after %v for the reason %q", d, reason)
				}
				close(answer)
				wantState(t, tr, tier.Ready)
				mustStore(t, tr, 1000, 65_536)
			})
		})
	}
}

// TestClockIsSet: a step of the machine's clock hides no disk that hangs, and makes none up.
func TestClockIsSet(t *testing.T) {
	var c ioClock
	c.begin()
	if c.hangs(clockSet(t, time.Now(), time.Hour), time.Minute) {
		t.Error("the clock was set forward: an I/O that has just begun hangs")
	}
	if !c.hangs(clockSet(t, time.Now().Add(time.Hour), -2*time.Hour), time.Minute) {
		t.Error("the clock was set back: an I/O of an hour does not hang")
	}
}

// clockSet is now on a machine whose clock was set by that much.
func clockSet(t *testing.T, now time.Time, by time.Duration) time.Time {
	set := now
	*(*int64)(unsafe.Pointer(&set)) += int64(by/time.Second) << 30 // the seconds beside a monotonic time
	if set.Sub(now) != 0 || set.Unix()-now.Unix() != int64(by/time.Second) {
		t.Fatal("time.Time is not what it was")
	}
	return set
}
