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
	// Sum is the page checksum that the page_sum kernel is compared with.
	Sum func(page []byte) uint64
	// Lazy marks a device that runs nothing until observed. The suite then also checks that a
	// missing wait is detected.
	Lazy bool
	// PoolsDieWithExporter marks a device whose importers must unmap a pool before it is freed.
	PoolsDieWithExporter bool
	// Tolerance of attention against float64.
	Tolerance float64
	// Operations of the random test; 0 means 2,000.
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
		{"CopyWithinHost", testCopyWithinHost},
		{"Fill", testFill},
		{"Faults", testFaults},
		{"StreamOrder", testStreamOrder},
		{"WaitOrdersStreams", testWaitOrdersStreams},
		{"ForgottenWaitIsNoticed", testForgottenWait},
		{"LateWrites", testLateWrites},
		{"FreeWithPendingWork", testFreeWithPendingWork},
		{"FenceContext", testFenceContext},
		{"ForeignFence", testForeignFence},
		{"Timeline", testTimeline},
		{"TimelineInHostMemory", testHostTimeline},
		{"ReleaseDeadWaiter", testReleaseDeadWaiter},
		{"ExportPool", testExportPool},
		{"ExportShared", testExportShared},
		{"PoolOutlivesExporter", testPoolOutlivesExporter},
		{"Space", testSpace},
		{"Attention", testAttention},
		{"AttentionRejectsBadInput", testAttentionRejectsBadInput},
		{"PageSum", testPageSum},
		{"Streams", testStreams},
		{"RandomWork", testRandomWork},
		{"CloseReportsLeaks", testCloseReportsLeaks},
		{"Closed", testClosed},
	} {
		t.Run(c.name, func(t *testing.T) { c.test(&env{T: t, Target: target, dev: target.Open(t)}) })
	}
}

// env holds one test's device.
type env struct {
	*testing.T
	Target
	dev gpu.Device
}

// done closes the device and checks for leaks.
func (e *env) done() {
	e.Helper()
	if s := e.dev.Stats(); s != (gpu.Stats{}) {
		e.Errorf("leaked resources: %+v", s)
	}
	e.ok(e.dev.Close())
}

func (e *env) ok(err error) {
	e.Helper()
	if err != nil {
		e.Fatal(err)
	}
}

func (e *env) want(err, want error, what string) {
	e.Helper()
	if !errors.Is(err, want) {
		e.Errorf("%s: got %v, want %v", what, err, want)
	}
}

func (e *env) alloc(size int64, use gpu.Use) gpu.Mem {
	e.Helper()
	m, err := e.dev.Alloc(size, use)
	e.ok(err)
	return m
}

func (e *env) stream() gpu.Stream {
	e.Helper()
	s, err := e.dev.NewStream()
	e.ok(err)
	return s
}

// host is registered host memory.
type host struct {
	gpu.Mem
	b []byte
}

func (e *env) host(size int) host {
	e.Helper()
	b := pages(e.T, size)
	m, err := e.dev.Register(b)
	e.ok(err)
	return host{m, b}
}

// pages returns zeroed memory of whole pages that lives as long as the test.
func pages(t *testing.T, size int) []byte {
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

func (e *env) sync(s gpu.Stream) {
	e.Helper()
	ctx, cancel := context.WithTimeout(e.Context(), time.Minute)
	defer cancel()
	e.ok(gpu.Sync(ctx, s))
}

func (e *env) free(ms ...interface{ Free() error }) {
	e.Helper()
	for _, m := range ms {
		e.ok(m.Free())
	}
}

func (e *env) closeAll(ss ...gpu.Stream) {
	e.Helper()
	for _, s := range ss {
		e.ok(s.Close())
	}
}

// put copies to the device and waits. get copies in the other direction.
func (e *env) put(s gpu.Stream, dst gpu.Addr, b []byte) {
	e.Helper()
	h := e.host(len(b))
	copy(h.b, b)
	e.ok(s.Copy([]gpu.Copy{{Dst: dst, Src: h.Addr(), Bytes: int64(len(b))}}))
	e.sync(s)
	e.free(h)
}

func (e *env) get(s gpu.Stream, src gpu.Addr, n int) []byte {
	e.Helper()
	h := e.host(n)
	e.ok(s.Copy([]gpu.Copy{{Dst: h.Addr(), Src: src, Bytes: int64(n)}}))
	e.sync(s)
	b := bytes.Clone(h.b[:n])
	e.free(h)
	return b
}

func random(r *rand.Rand, n int) []byte {
	b := make([]byte, n+7)
	for i := 0; i < n; i += 8 {
		binary.LittleEndian.PutUint64(b[i:], r.Uint64())
	}
	return b[:n]
}

func rng(a, b uint64) *rand.Rand { return rand.New(rand.NewPCG(a, b)) }
