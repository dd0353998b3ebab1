package gputest

import (
	"bytes"
	"fmt"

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
	for _, size := range []int64{0, -4096} {
		_, err := e.dev.Import(f, size)
		e.expectError(err, gpu.ErrArgument, fmt.Sprintf("import of %d bytes", size))
	}

	// Only the driver can refuse this, and NVIDIA documents several error codes for it.
	if _, err := e.dev.Import(f, pool.Size()+e.dev.Info().GranuleBytes); err == nil {
		e.Error("an import of more than the pool holds succeeded")
	}

	view, err := e.dev.Import(f, pool.Size())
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
	e.closeStreams(s)
	e.free(view, pool, private)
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
	view, err := e.dev.Import(f, size)
	e.must(err)
	e.free(pool)
	if got := e.download(s, view.Addr(), 65536); bytes.Count(got, []byte{0x42}) != 65536 {
		e.Error("an importer lost the memory when its exporter freed it")
	}

	lateImport, err := e.dev.Import(f, size) // the descriptor keeps the memory alive
	e.must(err)
	e.must(f.Close())
	if got := e.download(s, lateImport.Addr(), 1)[0]; got != 0x42 {
		e.Errorf("a late importer reads %#x", got)
	}
	e.closeStreams(s)
	e.free(view, lateImport)
}
