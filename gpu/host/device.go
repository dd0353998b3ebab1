package host

import (
	"errors"
	"fmt"
	"math"
	"os"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/paging/shm"
)

// Config describes a device.
type Config struct {
	// Ordinal distinguishes the emulated devices of one machine, from 0 to 255.
	Ordinal int
	// MemoryBytes is the total that Alloc may allocate. It is required.
	MemoryBytes int64
	// Workers is the number of goroutines per attention launch (default: GOMAXPROCS).
	Workers int
	// Strict exposes synchronization bugs in tests. It makes streams lazy, so that they run work only
	// once it is awaited, and fills new private memory with a pattern.
	Strict bool
}

// granuleBytes is the OS page size.
var granuleBytes = int64(os.Getpagesize())

// Device implements gpu.Device in host memory. Device addresses are ordinary addresses in this
// process. Queued work pins the allocations that it uses, so that they cannot be freed meanwhile.
type Device struct {
	cfg  Config
	info gpu.Info

	unfinished atomic.Int64 // work queued and not done

	mu        sync.Mutex
	closed    bool
	usedBytes int64 // bytes handed out by Alloc
	mems      gpu.Ranges[*mem]
	streams   map[*stream]struct{}
}

// Open creates a device. It allocates nothing up front.
func Open(cfg Config) (*Device, error) {
	if cfg.MemoryBytes <= 0 {
		return nil, &gpu.ArgError{Op: "open", Arg: "MemoryBytes", Got: cfg.MemoryBytes, Want: "a positive size"}
	}
	if cfg.Workers < 0 {
		return nil, &gpu.ArgError{Op: "open", Arg: "Workers", Got: int64(cfg.Workers), Want: "0 or more"}
	}
	if cfg.Workers == 0 {
		cfg.Workers = runtime.GOMAXPROCS(0)
	}

	// The UUID is the same in every process on this machine, and differs between ordinals.
	uuid := bootID()
	uuid[len(uuid)-1] ^= byte(cfg.Ordinal)
	return &Device{
		cfg: cfg,
		info: gpu.Info{
			Driver:        "host",
			Name:          "host memory",
			Arch:          runtime.GOARCH,
			UUID:          uuid,
			TotalBytes:    cfg.MemoryBytes,
			GranuleBytes:  granuleBytes,
			ComputeUnits:  cfg.Workers,
			ReadOnlyPools: true,
		},
		streams: map[*stream]struct{}{},
	}, nil
}

// bootID returns the boot id, which is the same for all processes that can share this memory.
func bootID() (id [16]byte) {
	text, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil { // without /proc all devices look alike, but Import still validates
		return id
	}

	n := 0
	for _, c := range text {
		digit := slices.Index([]byte("0123456789abcdef"), c)
		if digit >= 0 && n < 32 {
			id[n/2] |= byte(digit) << (4 * (1 - n%2))
			n++
		}
	}
	return id
}

// Info implements gpu.Device.
func (d *Device) Info() gpu.Info { return d.info }

// Stats implements gpu.Device.
func (d *Device) Stats() gpu.Stats {
	d.mu.Lock()
	defer d.mu.Unlock()

	s := gpu.Stats{Streams: len(d.streams), UnfinishedWork: int(d.unfinished.Load())}
	for _, m := range d.mems {
		if m.registered {
			s.Registered++
			continue
		}
		s.Allocations++
		s.AllocatedBytes += m.Size()
	}
	return s
}

// Alloc implements gpu.Device.
func (d *Device) Alloc(size int64, kind gpu.AllocKind) (gpu.Mem, error) {
	if size <= 0 {
		return nil, &gpu.ArgError{Op: "alloc", Arg: "size", Got: size, Want: "a positive size"}
	}

	size = (min(size, math.MaxInt64-granuleBytes) + granuleBytes - 1) / granuleBytes * granuleBytes
	if err := d.chargeBudget(size); err != nil {
		return nil, err
	}

	memory, err := createMemory(size, kind)
	if err != nil {
		d.refundBudget(size)
		return nil, fmt.Errorf("%w: %d bytes: %w", gpu.ErrNoMemory, size, err)
	}
	if d.cfg.Strict && kind == gpu.Private {
		for i := range memory.Bytes() {
			memory.Bytes()[i] = 0xa5
		}
	}
	return d.addMem(&mem{dev: d, b: memory.Bytes(), memory: memory, kind: kind, chargedBytes: size})
}

// createMemory creates the shared memory for an allocation. A pool is sealed against writes by
// importers.
func createMemory(size int64, kind gpu.AllocKind) (*shm.Memory, error) {
	if kind == gpu.Pool {
		return shm.CreateExtent("kvtier-pool", size, shm.Options{NUMANode: -1})
	}
	return shm.CreateStaging("kvtier-device", size)
}

// chargeBudget charges size bytes to the budget.
func (d *Device) chargeBudget(size int64) error {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.closed {
		return gpu.ErrClosed
	}
	if size > d.cfg.MemoryBytes-d.usedBytes {
		return fmt.Errorf("%w: %d bytes wanted, %d of %d free",
			gpu.ErrNoMemory, size, d.cfg.MemoryBytes-d.usedBytes, d.cfg.MemoryBytes)
	}
	d.usedBytes += size
	return nil
}

func (d *Device) refundBudget(size int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.usedBytes -= size
}

// addMem puts m in the address map, or unmaps it if the device has been closed.
func (d *Device) addMem(m *mem) (gpu.Mem, error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.closed {
		d.usedBytes -= m.chargedBytes
		return nil, errors.Join(gpu.ErrClosed, m.unmap())
	}
	if !d.mems.Insert(m) {
		return nil, &gpu.ArgError{
			Op:   "register",
			Arg:  "b",
			Got:  int64(len(m.b)),
			Want: "memory that is not registered already",
		}
	}
	return m, nil
}

// Import implements gpu.Device. The memory must have a pool's seals.
func (d *Device) Import(f *os.File, size int64) (gpu.Mem, error) {
	memory, err := shm.MapReadOnly(int(f.Fd()), size)
	if err != nil {
		return nil, fmt.Errorf("%w: import %d bytes: %w", gpu.ErrArgument, size, err)
	}
	return d.addMem(&mem{dev: d, b: memory.Bytes(), memory: memory, imported: true})
}

// Register implements gpu.Device. It only records the range, since the CPU can already access it.
func (d *Device) Register(b []byte) (gpu.Mem, error) {
	m := &mem{dev: d, b: b, registered: true}
	if len(b) == 0 || int(m.Addr())%os.Getpagesize() != 0 {
		return nil, &gpu.ArgError{Op: "register", Arg: "b", Got: int64(len(b)), Want: "page-aligned memory"}
	}
	return d.addMem(m)
}

// NewStream implements gpu.Device.
func (d *Device) NewStream() (gpu.Stream, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.closed {
		return nil, gpu.ErrClosed
	}
	s := newStream(d)
	d.streams[s] = struct{}{}
	return s, nil
}

// Close implements gpu.Device.
func (d *Device) Close() error {
	streams, err := d.close()
	for _, s := range streams {
		<-s.exited
	}
	return err
}

// close releases everything and returns the streams whose goroutines the caller must join.
func (d *Device) close() (streams []*stream, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.closed {
		return nil, nil
	}

	// Queued work may still access the memory, so nothing can be released yet.
	if n := d.unfinished.Load(); n > 0 {
		return nil, fmt.Errorf("%w: %d operations", gpu.ErrBusy, n)
	}

	// Report what the caller has left open, but release it all the same.
	d.closed = true
	var errs []error
	if len(d.streams)+len(d.mems) > 0 {
		errs = append(
			errs,
			fmt.Errorf("%w: %d streams, %d allocations",
				gpu.ErrLeak, len(d.streams), len(d.mems)),
		)
	}

	for s := range d.streams {
		errs = append(errs, s.stop())
		streams = append(streams, s)
	}

	for _, m := range d.mems {
		m.freed = true
		errs = append(errs, m.unmap())
	}

	d.mems = nil
	d.streams = nil
	d.usedBytes = 0
	return streams, errors.Join(errs...)
}

// pinLocked returns the allocation that contains span and prevents it from being freed.
func (d *Device) pinLocked(op string, span gpu.Span) (*mem, error) {
	m, ok := d.mems.Find(span.Addr, span.Bytes)
	if !ok || (span.Write && m.imported) {
		return nil, &gpu.FaultError{Op: op, Addr: span.Addr, Bytes: span.Bytes}
	}
	m.pins++
	return m, nil
}

// unpin undoes pinLocked for each allocation.
func (d *Device) unpin(pinned []*mem) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, m := range pinned {
		m.pins--
	}
}

// pinAll pins every span, or none on error.
func (d *Device) pinAll(op string, spans func(yield func(gpu.Span) bool)) (pinned []*mem, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.closed {
		return nil, gpu.ErrClosed
	}

	for span := range spans {
		m, err := d.pinLocked(op, span)
		if err != nil {
			// Undo the pins taken so far, so that a rejected operation leaves nothing pinned.
			for _, m := range pinned {
				m.pins--
			}
			return nil, err
		}
		if n := len(pinned); n > 0 && pinned[n-1] == m { // consecutive spans in one allocation need only one pin
			m.pins--
			continue
		}
		pinned = append(pinned, m)
	}
	return pinned, nil
}

// dupFile duplicates fd.
func dupFile(fd int) (*os.File, error) {
	n, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("dup", err)
	}
	return os.NewFile(uintptr(n), "kvtier-pool"), nil
}
