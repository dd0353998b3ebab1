package hbm

import (
	"encoding/binary"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/tier"
)

// losableDevice is a device whose streams fail every call once it is lost.
type losableDevice struct {
	gpu.Device
	lost atomic.Bool
}

type losableStream struct {
	gpu.Stream
	dev *losableDevice
}

func (d *losableDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return &losableStream{s, d}, err
}

func (s *losableStream) Copy(batch []gpu.Copy) error {
	if s.dev.lost.Load() {
		return gpu.ErrLost
	}
	return s.Stream.Copy(batch)
}

// Losing the device fails the whole batch and bypasses the tier.
func TestDeviceLost(t *testing.T) {
	d := &losableDevice{Device: hostDevice(t, false)}
	a := awaitFullSize(t, open(t, Config{Device: d, BudgetBytes: 64 << 20}))
	b := newBatch(t, a, nil, 65536, 65536, 4096)
	a.Fill(b.pages, b.bytes, b.refs, b.errs)
	b.ok(t, "fill")
	d.lost.Store(true)
	for _, c := range []struct {
		name  string
		pages int
		move  func()
	}{
		{"gather", 1, func() {
			a.Gather(b.pages[:1], [][]tier.Span{{{Addr: uint64(a.Addr(b.refs[0])), Bytes: 65536}}}, []tier.Ref{b.refs[1]}, b.bytes[:1], b.errs[:1])
		}},
		{"fill", 3, func() { a.Fill(b.pages, b.bytes, b.refs, b.errs) }},
		{"load", 3, func() { a.LoadAll(b.pages, b.refs, b.bytes, b.errs) }},
	} {
		clear(b.errs)
		c.move()
		for i, err := range b.errs[:c.pages] {
			if !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("%s of page %d: %v, want %v", c.name, i, err, paging.ErrUnavailable)
			}
		}
	}

	if u := a.Usage(); u.State != tier.Bypass || u.Reason == "" {
		t.Errorf("got state %v with reason %q, want bypass with a reason", u.State, u.Reason)
	}
	if _, err := a.Alloc("default", 4096, 1, tier.AnyNUMANode); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("Alloc on a lost device: %v", err)
	}
}

// stallingDevice is a device whose streams can stall, and can fail Record or Launch.
type stallingDevice struct {
	gpu.Device
	gate         gpu.Mem // streams resume when it is set to 1
	halt         atomic.Bool
	record, sums error
}

type stallingStream struct {
	gpu.Stream
	dev *stallingDevice
}

func (d *stallingDevice) NewStream() (gpu.Stream, error) {
	s, err := d.Device.NewStream()
	return &stallingStream{s, d}, err
}

func (s *stallingStream) stall() error {
	if s.dev.halt.Swap(false) {
		return s.Await(s.dev.gate.Addr(), 1)
	}
	return nil
}

func (s *stallingStream) Copy(batch []gpu.Copy) error {
	return errors.Join(s.stall(), s.Stream.Copy(batch))
}

func (s *stallingStream) Launch(k gpu.Kernel) error {
	if s.dev.sums != nil {
		return s.dev.sums
	}
	return errors.Join(s.stall(), s.Stream.Launch(k))
}

func (s *stallingStream) Record() (gpu.Fence, error) {
	if s.dev.record != nil {
		return nil, s.dev.record
	}
	return s.Stream.Record()
}

// After a failed batch, the device may only write to buffers that were reported as pending.
func TestCopiesAfterAFailure(t *testing.T) {
	unknown := tier.Span{Addr: 1 << 50, Bytes: 65536}
	withUnknown := func(span tier.Span) [][]tier.Span { return [][]tier.Span{{span}, {unknown}} }
	for _, c := range []struct {
		name                      string
		record, sums              error
		to                        func(span tier.Span) [][]tier.Span
		stallTime                 time.Duration
		wantPendingIO, wantBypass bool
	}{
		{"checksum launch fails", nil, gpu.ErrDriver, nil, time.Second, false, true},
		{"checksum launch fails, slow copies", nil, gpu.ErrDriver, nil, 2 * batchTimeout, true, true},
		{"fence recording fails", gpu.ErrLost, nil, nil, time.Second, true, true},
		{"checksum launch and fence recording fail", gpu.ErrLost, gpu.ErrLost, nil, time.Second, true, true},
		{"device out of memory", nil, gpu.ErrNoMemory, nil, time.Second, false, false},
		{"unregistered memory", nil, nil, withUnknown, time.Second, false, false},
		{"unregistered memory, slow copies", nil, nil, withUnknown, 2 * batchTimeout, true, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				d := &stallingDevice{Device: hostDevice(t, false)}
				var err error
				if d.gate, err = d.Alloc(4096, gpu.Private); err != nil {
					t.Fatal(err)
				}

				a := awaitFullSize(t, open(t, Config{Device: d, BudgetBytes: 64 << 20}))
				engine, err := a.NewStaging(65536)
				if err != nil {
					t.Fatal(err)
				}

				b := newBatch(t, a, nil, 65536, 65536)
				a.Fill(b.pages, b.bytes, b.refs, b.errs)
				b.ok(t, "fill")
				memory := engine.(*shared).mem.Bytes()
				to := [][]tier.Span{{{Addr: engine.Addr(), Bytes: 65536}}}
				if c.to != nil {
					to = c.to(to[0][0])
				}

				d.halt.Store(true)
				d.record = c.record
				d.sums = c.sums
				time.AfterFunc(c.stallTime, func() { binary.LittleEndian.PutUint64(d.gate.Bytes(), 1) })
				a.Scatter(b.pages[:len(to)], b.refs[:len(to)], make([][]byte, len(to)), to, b.errs[:len(to)])
				if b.errs[len(to)-1] == nil {
					t.Error("Scatter succeeded, want an error")
				}

				done := paging.PendingIO(b.errs[0])
				if (done != nil) != c.wantPendingIO {
					t.Errorf("pending I/O = %v, want %v; error: %v", done != nil, c.wantPendingIO, b.errs[0])
				}

				clear(memory)
				time.Sleep(3 * batchTimeout)
				if isWritten := memory[0] != 0 || memory[65535] != 0; isWritten && done == nil {
					t.Error("a late copy wrote to a buffer that was already released")
				}
				if done != nil && c.record == nil {
					<-done
				}

				if u := a.Usage(); (u.State == tier.Bypass) != c.wantBypass {
					t.Errorf("got state %v (%s), want bypass = %v", u.State, u.Reason, c.wantBypass)
				}

				d.record = nil
				if err := errors.Join(engine.Close(), d.gate.Free()); err != nil {
					t.Error(err)
				}
			})
		})
	}
}

// limitedDevice runs out of memory at the nth allocation.
type limitedDevice struct {
	gpu.Device
	left int
}

func (d *limitedDevice) Alloc(size int64, use gpu.Use) (gpu.Mem, error) {
	d.left--
	if d.left < 0 {
		return nil, gpu.ErrNoMemory
	}
	return d.Device.Alloc(size, use)
}

// Running out of memory at any point of Open returns an error and leaks nothing (closeDevice checks
// for leaks).
func TestOutOfMemoryAtEachAllocation(t *testing.T) {
	for n := range 3 { // two lanes' result buffers, then the first extent
		d := &limitedDevice{Device: hostDevice(t, false), left: n}
		if _, err := Open(t.Context(), Config{Device: d, BudgetBytes: 64 << 20}); !errors.Is(err, paging.ErrNoSpace) {
			t.Errorf("no memory for allocation %d: %v", n, err)
		}
	}

	// Later failures only stop growth.
	d := &limitedDevice{Device: hostDevice(t, false), left: 4}
	a := open(t, Config{Device: d, BudgetBytes: 64 << 20})
	testutil.Eventually(t, "growth pauses", func() bool { return a.Usage().Reason != "" })
	if u := a.Usage(); u.Reason == "" || u.State != tier.Ready || u.HeldBytes >= u.BudgetBytes {
		t.Errorf("usage = %+v, want ready, below the budget and with a reason", u)
	}
	if _, err := a.NewStaging(4096); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("staging on a full device: %v", err)
	}

	b := newBatch(t, a, nil, 4096)
	a.Fill(b.pages, b.bytes, b.refs, b.errs)
	b.ok(t, "fill")
}

// Device staging has its own budget, which Close refunds.
func TestDeviceStagingIsBounded(t *testing.T) {
	a := awaitFullSize(t, open(t, Config{Device: hostDevice(t, false), BudgetBytes: 64 << 20, StagingBytes: 1 << 20}))
	before := a.Usage().HeldBytes
	w, err := a.NewStaging(1 << 20)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := a.NewStaging(4096); !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("exceeding the staging budget: %v", err)
	}

	if u := a.Usage(); u.HeldBytes != before+1<<20 || u.HeldBytes > u.BudgetBytes {
		t.Errorf("held %d of %d, before %d", u.HeldBytes, u.BudgetBytes, before)
	}
	if err := w.Close(); err != nil {
		t.Error(err)
	}
	if u := a.Usage(); u.HeldBytes != before {
		t.Errorf("held %d after closing the staging, before %d", u.HeldBytes, before)
	}
}
