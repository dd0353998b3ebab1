package gputest

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/gpu"
)

func testInfo(e *env) {
	defer e.closeDevice()

	info := e.dev.Info()
	hasNames := info.Driver != "" && info.Name != "" && info.Arch != ""
	hasSizes := info.ComputeUnits >= 1 && info.TotalBytes >= 64<<20 && info.GranuleBytes >= 1
	if !hasNames || !hasSizes {
		e.Errorf("incomplete device info: %+v", info)
	}
	if info.UUID == ([16]byte{}) {
		e.Error("the UUID is zero, so other processes cannot identify this device")
	}

	if got := e.dev.Info().UUID; got != info.UUID {
		e.Error("the UUID changed")
	}
}

func testAllocAndFree(e *env) {
	defer e.closeDevice()

	// Each kind of allocation is large enough, aligned, and separate from the others.
	var mems []gpu.Mem
	for i, kind := range []gpu.AllocKind{gpu.Private, gpu.Pool, gpu.Pool, gpu.Private} {
		size := int64(1000 + i)
		m := e.alloc(size, kind)
		if m.Size() < size || m.Addr() == 0 || m.Addr()%256 != 0 {
			e.Errorf("kind %d: got %d bytes at %#x, want at least %d, aligned to 256",
				kind, m.Size(), uint64(m.Addr()), size)
		}
		if kind != gpu.Private && m.Size()%e.dev.Info().GranuleBytes != 0 {
			e.Errorf("kind %d: %d bytes is not a multiple of the granule", kind, m.Size())
		}

		for _, o := range mems {
			if m.Addr() < o.Addr()+gpu.Addr(o.Size()) && o.Addr() < m.Addr()+gpu.Addr(m.Size()) {
				e.Error("two allocations overlap")
			}
		}
		mems = append(mems, m)
	}

	if s := e.dev.Stats(); s.Allocations != 4 || s.AllocatedBytes < 4000 {
		e.Errorf("stats = %+v, want 4 allocations of at least 4000 bytes in total", s)
	}

	// Freed memory rejects further use.
	for _, m := range mems {
		e.free(m)
		e.expectError(m.Free(), gpu.ErrClosed, "second Free")
		_, err := m.Export()
		e.expectError(err, gpu.ErrClosed, "Export after Free")
	}

	for _, size := range []int64{0, -1} {
		_, err := e.dev.Alloc(size, gpu.Pool)
		e.expectError(err, gpu.ErrArgument, fmt.Sprintf("Alloc(%d)", size))
	}
}

// Exportable memory must not expose its previous contents.
func testExportableMemoryIsZeroed(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	for range 3 {
		m := e.alloc(100_000, gpu.Pool)
		if got := e.download(s, m.Addr(), int(m.Size())); bytes.Count(got, []byte{0}) != len(got) {
			e.Error("new memory is not zero")
		}
		e.must(s.Fill(m.Addr(), m.Size(), 0x77))
		e.sync(s)
		e.free(m)
	}
	e.closeStreams(s)
}

func testOutOfMemory(e *env) {
	defer e.closeDevice()

	for _, kind := range []gpu.AllocKind{gpu.Private, gpu.Pool} {
		for _, size := range []int64{e.dev.Info().TotalBytes + 1, 1<<63 - 1} {
			_, err := e.dev.Alloc(size, kind)
			e.expectError(err, gpu.ErrNoMemory, fmt.Sprintf("Alloc(%d)", size))
		}
	}

	// Freed memory is reusable: allocate many times the device's size in total.
	half := min(e.dev.Info().TotalBytes/2, 32<<20)
	rounds := min(50, 3*e.dev.Info().TotalBytes/half)
	for range rounds {
		e.free(e.alloc(half, gpu.Pool))
	}
}

// Host memory can be registered once, if it is page-aligned.
func testRegister(e *env) {
	defer e.closeDevice()

	h := e.registerHost(8192)
	if h.Size() != 8192 || e.dev.Stats().Registered != 1 {
		e.Errorf("registered %d bytes with stats %+v, want 8192 bytes and 1 registration", h.Size(), e.dev.Stats())
	}
	if b := h.Bytes(); len(b) != 8192 || &b[0] != &h.b[0] {
		e.Error("Bytes is not what was registered")
	}

	// Registered memory cannot be exported or registered again.
	_, err := h.Export()
	e.expectError(err, gpu.ErrUnsupported, "export of host memory")
	_, err = e.dev.Register(h.b)
	e.expectError(err, gpu.ErrArgument, "register twice")
	e.free(h)
	for name, b := range map[string][]byte{"an empty slice": nil, "a misaligned slice": h.b[16:4112]} {
		_, err := e.dev.Register(b)
		e.expectError(err, gpu.ErrArgument, "register "+name)
	}

	part, err := e.dev.Register(h.b[:5000]) // the size need not be a multiple of the OS page size
	e.must(err)
	if part.Size() != 5000 {
		e.Errorf("registered %d bytes, want 5000", part.Size())
	}
	e.free(part)
}

func testCopyEverySize(e *env) {
	defer e.closeDevice()

	stream, rng := e.newStream(), newRand(1, 2)
	src := e.alloc(1<<20, gpu.Pool)
	dst := e.alloc(1<<20, gpu.Private)
	for _, size := range []int{1, 3, 15, 16, 17, 100, 4096, 65536, 65537, 1 << 20} {
		for _, off := range []int{0, 1, 16} {
			if off+size > 1<<20 {
				continue
			}
			want := randomBytes(rng, size)
			e.upload(stream, src.Addr()+gpu.Addr(off), want)
			e.must(stream.Copy([]gpu.Copy{{Dst: dst.Addr(), Src: src.Addr() + gpu.Addr(off), Bytes: int64(size)}}))
			if got := e.download(stream, dst.Addr(), size); !bytes.Equal(got, want) {
				e.Fatalf("%d bytes at offset %d differ after the copy", size, off)
			}
		}
	}
	e.closeStreams(stream)
	e.free(src, dst)
}

// Batches of pages of various sizes survive a round trip in permuted order, and the gaps between
// them stay unchanged.
func testCopyBatches(e *env) {
	defer e.closeDevice()

	stream, rng := e.newStream(), newRand(3, 4)
	const count, fillByte = 24, 0x5a
	for _, pageBytes := range []int{16, 48, 4096, 16384, 65536, 1 << 18} {
		pool := e.alloc(int64(2*count*pageBytes), gpu.Pool)
		host := e.registerHost(2 * count * pageBytes)
		e.must(stream.Fill(pool.Addr(), int64(2*count*pageBytes), fillByte))
		copy(host.b, randomBytes(rng, count*pageBytes))

		// Scatter the pages over the even slots of the pool, and gather them into the second half of
		// the host buffer. The odd slots keep the fill pattern.
		var uploads, downloads []gpu.Copy
		for i, position := range rng.Perm(count) {
			slot := pool.Addr() + gpu.Addr(2*position*pageBytes)
			src := host.Addr() + gpu.Addr(i*pageBytes)
			dst := host.Addr() + gpu.Addr((count+i)*pageBytes)
			uploads = append(uploads, gpu.Copy{Dst: slot, Src: src, Bytes: int64(pageBytes)})
			downloads = append(downloads, gpu.Copy{Dst: dst, Src: slot, Bytes: int64(pageBytes)})
		}

		e.must(stream.Copy(uploads))
		e.must(stream.Copy(downloads))
		e.sync(stream)
		if !bytes.Equal(host.b[:count*pageBytes], host.b[count*pageBytes:2*count*pageBytes]) {
			e.Fatalf("pages of %d bytes differ after a round trip", pageBytes)
		}

		all := e.download(stream, pool.Addr(), 2*count*pageBytes)
		for i := range count {
			if gap := all[(2*i+1)*pageBytes:][:pageBytes]; bytes.Count(gap, []byte{0x5a}) != pageBytes {
				e.Fatalf("a copy of %d bytes wrote outside its page", pageBytes)
			}
		}
		e.free(pool, host)
	}

	e.must(stream.Copy(nil))
	e.expectError(stream.Copy(make([]gpu.Copy, gpu.MaxBatch+1)), gpu.ErrArgument, "batch too long")
	e.closeStreams(stream)
}

func testFill(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	m := e.alloc(4096, gpu.Private)
	want := bytes.Repeat([]byte{1}, 4096)
	e.must(s.Fill(m.Addr(), 4096, 1))
	for i, f := range []struct{ offset, bytes int }{{7, 1}, {100, 100}, {3000, 1096}} {
		e.must(s.Fill(m.Addr()+gpu.Addr(f.offset), int64(f.bytes), byte(0xf0+i)))
		copy(want[f.offset:], bytes.Repeat([]byte{byte(0xf0 + i)}, f.bytes))
	}

	if got := e.download(s, m.Addr(), 4096); !bytes.Equal(got, want) {
		e.Error("memory differs from the expected fill pattern")
	}
	e.closeStreams(s)
	e.free(m)
}

// Operations on invalid addresses or ranges are rejected when they are queued.
func testInvalidAddresses(e *env) {
	defer e.closeDevice()

	stream := e.newStream()
	mem := e.alloc(8192, gpu.Private)
	host := e.registerHost(8192)
	end := mem.Addr() + gpu.Addr(mem.Size())
	freed := e.alloc(4096, gpu.Pool)
	e.free(freed)
	e.upload(stream, mem.Addr(), bytes.Repeat([]byte{7}, 4096))

	// Each batch starts with a valid copy, to check below that a rejected batch queues nothing.
	for name, invalid := range map[string]gpu.Copy{
		"zero address":        {Dst: mem.Addr(), Src: 0, Bytes: 1},
		"before the start":    {Dst: mem.Addr() - 1, Src: host.Addr(), Bytes: 2},
		"past the end":        {Dst: end - 1, Src: host.Addr() + 16, Bytes: 2}, // host may begin at end
		"source past the end": {Dst: mem.Addr() + 4096, Src: host.Addr() + 8191, Bytes: 2},
		"freed source":        {Dst: mem.Addr(), Src: freed.Addr(), Bytes: 16},
		"freed destination":   {Dst: freed.Addr(), Src: host.Addr(), Bytes: 16},
		"wrap around":         {Dst: mem.Addr(), Src: host.Addr(), Bytes: 1<<63 - 1},
	} {
		err := stream.Copy([]gpu.Copy{{Dst: mem.Addr(), Src: host.Addr(), Bytes: 16}, invalid})
		e.expectError(err, gpu.ErrFault, name)
		var fault *gpu.FaultError
		if errors.As(err, &fault) && fault.Op == "" {
			e.Errorf("%s: the fault names no operation", name)
		}
	}

	e.expectError(stream.Fill(freed.Addr(), 16, 1), gpu.ErrFault, "fill of freed memory")
	e.expectError(stream.Fill(mem.Addr(), 0, 1), gpu.ErrArgument, "empty fill")
	e.expectError(stream.Copy([]gpu.Copy{{Dst: mem.Addr(), Src: host.Addr(), Bytes: 0}}), gpu.ErrArgument, "empty copy")
	e.expectError(
		stream.Copy([]gpu.Copy{{Dst: mem.Addr(), Src: mem.Addr() + 8, Bytes: 16}}),
		gpu.ErrArgument,
		"overlapping copy",
	)

	// A rejected batch queues nothing and leaves the stream usable.
	if got := e.download(stream, mem.Addr(), 16); !bytes.Equal(got, bytes.Repeat([]byte{7}, 16)) {
		e.Error("a rejected batch copied its first entry")
	}
	e.closeStreams(stream)
	e.free(mem, host)
}

// Close frees resources that are still live, and reports them as a leak.
func testCloseReportsLeaks(e *env) {
	m := e.alloc(4096, gpu.Pool)
	s := e.newStream()
	e.expectError(e.dev.Close(), gpu.ErrLeak, "Close with memory and a stream")
	e.expectError(m.Free(), gpu.ErrClosed, "Free after Close")
	e.expectError(s.Fill(m.Addr(), 1, 1), gpu.ErrClosed, "Fill after Close")
	e.must(e.dev.Close())
}

// A closed device rejects every call.
func testClosed(e *env) {
	e.must(e.dev.Close())
	_, err := e.dev.Alloc(4096, gpu.Private)
	e.expectError(err, gpu.ErrClosed, "Alloc")
	_, err = e.dev.Register(mapPages(e.T, 4096))
	e.expectError(err, gpu.ErrClosed, "Register")
	_, err = e.dev.NewStream()
	e.expectError(err, gpu.ErrClosed, "NewStream")

	if s := e.dev.Stats(); s != (gpu.Stats{}) {
		e.Errorf("stats of a closed device = %+v, want zeros", s)
	}
}
