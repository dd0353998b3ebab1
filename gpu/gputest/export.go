package gputest

import (
	"bytes"
	"errors"
	"fmt"
	"os"

	"github.com/kvtier/kvtier/gpu"
)

// An imported pool shares memory with its exporter and is read-only.
func testExportPool(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	pool := e.alloc(1<<20, gpu.Pool)
	private := e.alloc(4096, gpu.Private)
	_, err := private.Export()
	e.expectError(err, gpu.ErrUnsupported, "export of private memory")
	want := randomBytes(newRand(5, 6), int(pool.Size()))
	e.upload(s, pool.Addr(), want)

	// The import sees the exporter's bytes, and remains valid after the descriptor is closed.
	f, err := pool.Export()
	e.must(err)
	view, err := e.dev.Import(f, pool.Size(), gpu.ReadOnly)
	e.must(err)
	e.must(f.Close())
	if view.Size() != pool.Size() {
		e.Errorf("imported %d of %d bytes", view.Size(), pool.Size())
	}

	if got := e.download(s, view.Addr(), len(want)); !bytes.Equal(got, want) {
		e.Error("the importer reads different bytes")
	}

	e.must(s.Fill(pool.Addr(), 4096, 9)) // later writes must be visible to the importer
	if got := e.download(s, view.Addr(), 4096); got[0] != 9 || got[4095] != 9 {
		e.Error("the importer does not see a write made after the import")
	}

	// The importer can neither write to the pool nor pass it on.
	e.expectError(s.Fill(view.Addr(), 16, 1), gpu.ErrFault, "write through a read-only import")
	_, err = view.Export()
	e.expectError(err, gpu.ErrUnsupported, "export of an import")
	if e.dev.Info().ReadOnlyPools {
		f, err := pool.Export()
		e.must(err)
		_, err = e.dev.Import(f, pool.Size(), gpu.ReadWrite)
		e.expectError(err, gpu.ErrArgument, "writable import of a read-only pool")
		e.must(f.Close())
	}
	e.closeStreams(s)
	e.free(view, pool, private)
}

// Both the exporter and an importer can write Shared memory, and signal each other through it.
func testExportShared(e *env) {
	defer e.closeDevice()

	s := e.newStream()
	owner := e.newStream()
	shared := e.alloc(65536, gpu.Shared)
	f, err := shared.Export()
	e.must(err)
	for _, size := range []int64{0, -4096, shared.Size() + e.dev.Info().GranuleBytes} {
		_, err := e.dev.Import(f, size, gpu.ReadWrite)
		e.expectError(err, gpu.ErrArgument, fmt.Sprintf("import of %d bytes", size))
	}

	// A write through either mapping is visible through both.
	view, err := e.dev.Import(f, shared.Size(), gpu.ReadWrite)
	e.must(err)
	e.must(f.Close())
	e.must(s.Fill(view.Addr(), 16, 3))
	e.must(s.Fill(shared.Addr()+16, 16, 4))
	want := append(bytes.Repeat([]byte{3}, 16), bytes.Repeat([]byte{4}, 16)...)
	for name, m := range map[string]gpu.Mem{"owner": shared, "importer": view} {
		if got := e.download(s, m.Addr(), 32); !bytes.Equal(got, want) {
			e.Errorf("%s reads % x", name, got)
		}
	}

	// A timeline slot that is signalled through one mapping ends a wait through the other.
	e.must(s.Fill(shared.Addr(), 8, 0))
	e.sync(s)
	e.must(s.Await(view.Addr(), 1))
	e.signalAndSync(owner, shared.Addr(), 1)
	e.sync(s)
	e.closeStreams(s, owner)
	e.free(view, shared)
}

// A pool stays readable and importable after its exporter has freed it.
func testPoolOutlivesExporter(e *env) {
	defer e.closeDevice()

	if e.PoolsDieWithExporter {
		e.Skip("this device's pools do not outlive their exporter")
	}

	s := e.newStream()
	pool := e.alloc(65536, gpu.Pool)
	size := pool.Size()
	e.must(s.Fill(pool.Addr(), size, 0x42))
	e.sync(s)

	// Free the exporter's memory while one import and the descriptor still refer to it.
	f, err := pool.Export()
	e.must(err)
	view, err := e.dev.Import(f, size, gpu.ReadOnly)
	e.must(err)
	e.free(pool)
	if got := e.download(s, view.Addr(), 65536); bytes.Count(got, []byte{0x42}) != 65536 {
		e.Error("an importer lost the memory when its exporter freed it")
	}

	lateImport, err := e.dev.Import(f, size, gpu.ReadOnly) // the descriptor keeps the memory alive
	e.must(err)
	e.must(f.Close())
	if got := e.download(s, lateImport.Addr(), 1)[0]; got != 0x42 {
		e.Errorf("a late importer reads %#x", got)
	}
	e.closeStreams(s)
	e.free(view, lateImport)
}

// testSpace runs attention over a pool and shared memory mapped into one space, with a gap between
// them.
func testSpace(e *env) {
	defer e.closeDevice()

	granule := max(e.dev.Info().GranuleBytes, 128<<10)
	space, err := e.dev.Reserve(3 * granule)
	if e.PoolsDieWithExporter { // IPC handles cannot be mapped at a fixed address
		e.expectError(err, gpu.ErrUnsupported, "Reserve on a device with legacy IPC handles")
		return
	}

	e.must(err)
	const unitBytes = 4096
	s := e.newStream()
	launch := e.newAttentionCase(
		s,
		newRand(13, 14),
		gpu.NHD(gpu.BF16, 16, 2, 128),
		8, /* query heads */
		gpu.BF16,
		37,
		100,
	)

	// Put half of the pages in a pool at the start of the space, and the rest in shared memory at
	// its end. Invalid offsets must be rejected.
	pageBytes, halfPages := launch.PageStride, launch.Pages/2
	spaceContents := bytes.Repeat([]byte{0xff}, int(3*granule)) // what the space holds
	var views [2]gpu.Mem
	var files [2]*os.File
	for i, pages := range [][]byte{launch.pool[:int64(halfPages)*pageBytes], launch.pool[int64(halfPages)*pageBytes:]} {
		m := e.alloc(granule, []gpu.AllocKind{gpu.Pool, gpu.Shared}[i])
		offset := int64(i) * 2 * granule
		access := []gpu.Access{gpu.ReadOnly, gpu.ReadWrite}[i]
		e.upload(s, m.Addr(), pages)
		copy(spaceContents[offset:], pages)
		files[i], err = m.Export()
		e.must(err)
		e.free(m)
		views[i], err = space.Import(files[i], offset, granule, access)
		e.must(err)
		if views[i].Addr() != space.Addr()+gpu.Addr(offset) {
			e.Errorf("mapped at %#x in a space at %#x, want offset %#x", views[i].Addr(), space.Addr(), offset)
		}

		for _, badOffset := range []int64{-granule, 1, offset, 3 * granule} {
			_, err := space.Import(files[i], badOffset, granule, access)
			e.expectError(err, gpu.ErrArgument, fmt.Sprintf("import to %d", badOffset))
		}
	}

	// Rewrite the block table to address the space in 4 KiB units.
	for i, p := range launch.Table {
		if p >= int32(halfPages) {
			launch.Table[i] = int32((2*granule + int64(p-int32(halfPages))*pageBytes) / unitBytes)
		} else if p >= 0 {
			launch.Table[i] = int32(int64(p) * pageBytes / unitBytes)
		}
	}

	launch.PageBytes = pageBytes
	launch.PageStride = unitBytes
	launch.Pages = int(3 * granule / unitBytes)
	launch.Pool = space.Addr()
	launch.pool = spaceContents
	e.checkAttention(s, launch, "pool and shared memory in one table")

	// Unmapping one half makes the launch fault, and mapping it again repairs that.
	e.expectError(space.Free(), gpu.ErrBusy, "Free of a space with mapped memory")
	e.free(views[1])
	e.expectError(s.Launch(&launch.Attention), gpu.ErrFault, "an unmapped page")
	views[1], err = space.Import(files[1], 2*granule, granule, gpu.ReadWrite)
	e.must(err)
	e.must(s.Fill(launch.Out, launch.OutBytes(), 0xff))
	e.checkAttention(s, launch, "a remapped range")
	e.must(errors.Join(files[0].Close(), files[1].Close()))
	e.free(views[0], views[1], launch.mem, space)
	e.expectError(space.Free(), gpu.ErrClosed, "second free")
	e.closeStreams(s)
}
