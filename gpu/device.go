package gpu

import (
	"context"
	"fmt"
	"os"
)

// Addr is a device address. It is only meaningful for one device in one process.
type Addr uint64

// AllocKind determines how an allocation may be shared.
type AllocKind uint8

const (
	// Private memory belongs to this process alone.
	Private AllocKind = iota
	// Pool memory can be exported. Importers may only read it; where Info.ReadOnlyPools is true the
	// system enforces that.
	Pool
)

// Info is constant for the life of a device.
type Info struct {
	Driver        string   // "host" or "cuda"
	Name          string   // for display
	Arch          string   // instruction set of the kernels in use, such as "amd64" or "sm_90"
	UUID          [16]byte // identifies the device across processes, unlike its ordinal
	TotalBytes    int64    // total device memory
	GranuleBytes  int64    // Pool sizes are rounded up to a multiple of this
	ComputeUnits  int      // multiprocessors or CPU threads
	ReadOnlyPools bool     // an importer of a Pool cannot get a writable mapping
}

// Stats counts a device's live resources, for leak checks and metrics.
type Stats struct {
	Allocations    int   // allocations and imports not freed
	AllocatedBytes int64 // their bytes; never above Info.TotalBytes for allocations
	Registered     int   // host ranges registered
	Streams        int   // streams not closed
	UnfinishedWork int   // copies, fills and kernels queued and not known to be done
}

// Device is one accelerator, or the host acting as one.
type Device interface {
	Info() Info
	Stats() Stats

	// Alloc allocates device memory, aligned to at least 256 bytes. Pool memory is
	// zeroed and rounded up to Info.GranuleBytes. Private memory is uninitialized. It returns
	// ErrNoMemory if the device is full.
	Alloc(size int64, kind AllocKind) (Mem, error)

	// Import maps a pool that another process exported, read-only. size must be the exporter's Mem.Size. The
	// caller keeps f, and the memory outlives its exporter.
	Import(f *os.File, size int64) (Mem, error)

	// Register page-locks host memory for copies until Free. b must be page-aligned mmap memory, not
	// Go heap, and all its pages must stay mapped until then. Mem.Addr may differ from b's address.
	Register(b []byte) (Mem, error)

	// NewStream returns an empty stream.
	NewStream() (Stream, error)

	// Close releases the device. It returns ErrBusy, and does nothing, while work is pending. If
	// resources were still live, it frees them and returns ErrLeak. It is idempotent.
	Close() error
}

// Mem is device memory or registered host memory.
type Mem interface {
	Addr() Addr
	Size() int64
	// Bytes returns the CPU's view of the memory, or nil if there is none. It is valid until Free.
	// Accessing it while queued work writes is a data race.
	Bytes() []byte
	// Export returns a descriptor for another process, which the caller must close. It returns
	// ErrUnsupported unless the memory is a Pool.
	Export() (*os.File, error)
	// Free releases the memory. It returns ErrBusy while queued work uses it, and ErrClosed if it
	// was already freed.
	Free() error
}

// Copy describes one copy between non-overlapping device or registered memory. A copy from host to
// host may block the device, so callers use the CPU for that.
type Copy struct {
	Dst, Src Addr
	Bytes    int64
}

// MaxBatch bounds the entries of one Stream.Copy, so that one batch never holds a stream for long.
const MaxBatch = 65536

// ValidateCopies checks sizes and self-overlap. Device implementations call it.
func ValidateCopies(batch []Copy) error {
	if len(batch) > MaxBatch {
		return &ArgError{Op: "copy", Arg: "len(batch)", Got: int64(len(batch)), Want: "at most 65536"}
	}

	for i, c := range batch {
		if c.Bytes <= 0 {
			return &ArgError{Op: "copy", Arg: fmt.Sprintf("batch[%d].Bytes", i), Got: c.Bytes, Want: "a positive size"}
		}

		// Rule out address overflow first, because the overlap check below depends on these sums.
		if n := Addr(c.Bytes); n > maxPoolBytes || c.Src+n < c.Src || c.Dst+n < c.Dst {
			return &FaultError{Op: "copy", Addr: c.Src, Bytes: c.Bytes}
		}
		if c.Dst < c.Src+Addr(c.Bytes) && c.Src < c.Dst+Addr(c.Bytes) {
			return &ArgError{
				Op:   "copy",
				Arg:  fmt.Sprintf("batch[%d].Dst", i),
				Got:  int64(c.Dst),
				Want: "no overlap with the source",
			}
		}
	}
	return nil
}

// Stream is a queue of work that the device runs in order. The queue is bounded: a call blocks
// while it is full.
type Stream interface {
	// Copy queues the whole batch or, on an error, nothing. Entries of one batch run in any order
	// and must not overlap. batch is borrowed until return.
	Copy(batch []Copy) error
	// Fill sets n bytes to value.
	Fill(dst Addr, n int64, value byte) error
	// Launch queues the attention kernel. a and what it points to are borrowed until return.
	Launch(a *Attention) error

	// Record returns a fence that is done when all work queued so far is done. Fences need no
	// release.
	Record() (Fence, error)

	// Close releases the stream. It returns ErrBusy while work is pending, and is idempotent.
	Close() error
}

// Fence is a point in a stream.
type Fence interface {
	// Done reports, without blocking, whether the work before the fence is done. An error is ErrLost.
	Done() (bool, error)
	// Wait blocks until the fence completes or ctx ends. It does not cancel the work.
	Wait(ctx context.Context) error
}

// Sync waits until all work queued on s so far is done.
func Sync(ctx context.Context, s Stream) error {
	f, err := s.Record()
	if err != nil {
		return err
	}
	return f.Wait(ctx)
}

// Span is a range that a kernel touches.
type Span struct {
	Addr  Addr
	Bytes int64
	Write bool
}
