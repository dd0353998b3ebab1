//go:build linux

package shm

import (
	"testing"
)

// BenchmarkCreateAndPopulate measures creating and populating a 64 MiB extent.
func BenchmarkCreateAndPopulate(b *testing.B) {
	const size = 64 << 20
	b.SetBytes(size)
	for b.Loop() {
		m, err := CreateExtent("kvtier-bench", size, Options{NUMANode: -1})
		if err != nil {
			b.Fatal(err)
		}
		if err := m.Populate(b.Context()); err != nil {
			b.Fatal(err)
		}
		m.Close()
	}
}

// BenchmarkGenerationLoad measures a reader's per-page generation check.
func BenchmarkGenerationLoad(b *testing.B) {
	const size = 64 << 20
	m, err := CreateExtent("kvtier-bench", size, Options{NUMANode: -1})
	if err != nil {
		b.Fatal(err)
	}
	defer m.Close()

	g := GenerationsOf(m.Bytes())
	b.ReportAllocs()
	off := uint64(0)
	for b.Loop() {
		g.Load(off)
		off = (off + 256<<10) % size
	}
}

// BenchmarkSendExtent measures sending and mapping one extent.
func BenchmarkSendExtent(b *testing.B) {
	const size = 1 << 20
	m, err := CreateExtent("kvtier-bench", size, Options{NUMANode: -1})
	if err != nil {
		b.Fatal(err)
	}
	defer m.Close()

	daemon, client := connectedPair(b)
	for b.Loop() {
		err := daemon.SendExtents(b.Context(), []Extent{{ID: 1, Kind: KindRAM, Bytes: size, FD: m.FD()}})
		if err != nil {
			b.Fatal(err)
		}

		extents, err := client.RecvExtents(b.Context())
		if err != nil {
			b.Fatal(err)
		}

		r, err := extents[0].Map()
		if err != nil {
			b.Fatal(err)
		}

		r.Close()
		f, _, err := daemon.recv(b.Context())
		if err == nil {
			err = daemon.handleAck(f, 0)
		}
		if err != nil {
			b.Fatal(err)
		}
	}
}
