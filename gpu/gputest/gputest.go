// Package gputest is the conformance suite for gpu.Device. It covers lifetimes, ordering, errors,
// exported pools, kernel accuracy, and random work checked against a model.
package gputest

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"math/rand/v2"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/gpu"
)

// Target is a device under test.
type Target struct {
	// Open returns a new device with at least 64 MiB of memory. The suite closes it.
	Open func(t *testing.T) gpu.Device
	// Stall keeps a stream from running the work that is queued afterwards, until resume is called.
	// If it is nil, the tests that need pending work are skipped.
	Stall func(t *testing.T, s gpu.Stream) (resume func())
	// Lazy marks a device that runs queued work only once it is awaited. The suite then also
	// checks that a missing wait is detected.
	Lazy bool
	// PoolsDieWithExporter marks a device whose importers must unmap a pool before it is freed.
	PoolsDieWithExporter bool
	// Tolerance is the largest accepted relative error of attention against float64.
	Tolerance float64
	// Operations is the number of steps in the random test; 0 means 2,000 steps.
	Operations int
}

// Run runs the suite.
func Run(t *testing.T, target Target) {
	for _, c := range []struct {
		name string
		test func(*env)
	}{
		{"Info", testInfo},
		{"AllocAndFree", testAllocAndFree},
		{"ExportableMemoryIsZeroed", testExportableMemoryIsZeroed},
		{"OutOfMemory", testOutOfMemory},
		{"Register", testRegister},
		{"CopyEverySize", testCopyEverySize},
		{"CopyBatches", testCopyBatches},
		{"Fill", testFill},
		{"InvalidAddresses", testInvalidAddresses},
		{"StreamOrder", testStreamOrder},
		{"MissingWaitIsDetected", testMissingWaitIsDetected},
		{"FreeWithPendingWork", testFreeWithPendingWork},
		{"FenceContext", testFenceContext},
		{"ExportPool", testExportPool},
		{"PoolOutlivesExporter", testPoolOutlivesExporter},
		{"Attention", testAttention},
		{"AttentionRejectsBadInput", testAttentionRejectsBadInput},
		{"ConcurrentStreams", testConcurrentStreams},
		{"RandomWork", testRandomWork},
		{"CloseReportsLeaks", testCloseReportsLeaks},
		{"Closed", testClosed},
	} {
		t.Run(c.name, func(t *testing.T) { c.test(&env{T: t, Target: target, dev: target.Open(t)}) })
	}
}

// env is the state of one test: its device, and helpers that fail the test on error.
type env struct {
	*testing.T
	Target
	dev gpu.Device
}

// closeDevice closes the device and checks for leaks.
func (e *env) closeDevice() {
	e.Helper()
	if s := e.dev.Stats(); s != (gpu.Stats{}) {
		e.Errorf("leaked resources: %+v", s)
	}
	e.must(e.dev.Close())
}

// skipUnlessStallable skips a test that needs Target.Stall if there is none.
func (e *env) skipUnlessStallable() {
	if e.Stall == nil {
		e.Skip("this device cannot be stalled")
	}
}

// must fails the test if err is not nil.
func (e *env) must(err error) {
	e.Helper()
	if err != nil {
		e.Fatal(err)
	}
}

// expectError fails the test unless err matches want. what labels the failure.
func (e *env) expectError(err, want error, what string) {
	e.Helper()
	if !errors.Is(err, want) {
		e.Errorf("%s: got %v, want %v", what, err, want)
	}
}

// alloc allocates device memory, which the test must free.
func (e *env) alloc(size int64, kind gpu.AllocKind) gpu.Mem {
	e.Helper()
	m, err := e.dev.Alloc(size, kind)
	e.must(err)
	return m
}

// newStream creates a stream, which the test must close.
func (e *env) newStream() gpu.Stream {
	e.Helper()
	s, err := e.dev.NewStream()
	e.must(err)
	return s
}

// hostMemory is registered host memory.
type hostMemory struct {
	gpu.Mem
	b []byte
}

// registerHost registers size bytes of zeroed host memory with the device. The test must free it.
func (e *env) registerHost(size int) hostMemory {
	e.Helper()
	b := mapPages(e.T, size)
	m, err := e.dev.Register(b)
	e.must(err)
	return hostMemory{m, b}
}

// mapPages returns zeroed memory of whole pages that lives as long as the test.
func mapPages(t *testing.T, size int) []byte {
	t.Helper()
	size = (size + 4095) / 4096 * 4096
	b, err := syscall.Mmap(-1, 0, size, syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_PRIVATE|syscall.MAP_ANON)
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := syscall.Munmap(b); err != nil {
			t.Error(err)
		}
	})
	return b
}

// sync waits up to a minute for the work queued on s.
func (e *env) sync(s gpu.Stream) {
	e.Helper()
	ctx, cancel := context.WithTimeout(e.Context(), time.Minute)
	defer cancel()
	e.must(gpu.Sync(ctx, s))
}

// free frees each allocation.
func (e *env) free(ms ...interface{ Free() error }) {
	e.Helper()
	for _, m := range ms {
		e.must(m.Free())
	}
}

// closeStreams closes each stream.
func (e *env) closeStreams(ss ...gpu.Stream) {
	e.Helper()
	for _, s := range ss {
		e.must(s.Close())
	}
}

// upload copies b to the device address dst and waits for the copy.
func (e *env) upload(s gpu.Stream, dst gpu.Addr, b []byte) {
	e.Helper()
	h := e.registerHost(len(b))
	copy(h.b, b)
	e.must(s.Copy([]gpu.Copy{{Dst: dst, Src: h.Addr(), Bytes: int64(len(b))}}))
	e.sync(s)
	e.free(h)
}

// download waits for the work queued on s and returns n bytes from the device address src.
func (e *env) download(s gpu.Stream, src gpu.Addr, n int) []byte {
	e.Helper()
	h := e.registerHost(n)
	e.must(s.Copy([]gpu.Copy{{Dst: h.Addr(), Src: src, Bytes: int64(n)}}))
	e.sync(s)
	b := bytes.Clone(h.b[:n])
	e.free(h)
	return b
}

// randomBytes returns n random bytes.
func randomBytes(r *rand.Rand, n int) []byte {
	b := make([]byte, n+7)
	for i := 0; i < n; i += 8 {
		binary.LittleEndian.PutUint64(b[i:], r.Uint64())
	}
	return b[:n]
}

// newRand returns a deterministic generator with the given seeds.
func newRand(a, b uint64) *rand.Rand { return rand.New(rand.NewPCG(a, b)) }
