package client_test

import (
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
)

// storeChain returns a client and a request for a stored chain of the given length.
func storeChain(b testing.TB, blocks int) (*client.Client, client.FetchRequest) {
	b.Helper()
	n := startFakeNode(b)
	c := openClient(b, localConfig(n))
	ns := registerNamespace(b, c)
	hashes := chain(1, blocks)
	mustWrite(b, c, ns, hashes)
	return c, client.FetchRequest{Namespace: ns, Hashes: hashes, Parts: paging.PartsOf(0)}
}

// BenchmarkEmptyCall is the baseline for Fetch. It makes an empty call on the same stream.
func BenchmarkEmptyCall(b *testing.B) {
	c, _ := storeChain(b, 1)
	b.ReportAllocs()
	for b.Loop() {
		if err := c.Renew(b.Context(), 0); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkFetch64(b *testing.B) {
	c, request := storeChain(b, 64)
	b.ReportAllocs()
	for b.Loop() {
		lease, err := c.Fetch(b.Context(), request)
		if err != nil {
			b.Fatal(err)
		}
		if lease.UsableBlocks != 64 {
			b.Fatalf("got %d usable blocks, want 64", lease.UsableBlocks)
		}
		lease.ReleaseAsync()
	}
}

func BenchmarkFetch64Parallel(b *testing.B) {
	c, request := storeChain(b, 64)
	b.ReportAllocs()
	b.SetParallelism(8)
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			lease, err := c.Fetch(b.Context(), request)
			if err != nil {
				b.Error(err)
				return
			}
			lease.ReleaseAsync()
		}
	})
}

// BenchmarkPage measures opening and closing the view of one page.
func BenchmarkPage(b *testing.B) {
	c, request := storeChain(b, 64)
	lease, err := c.Fetch(b.Context(), request)
	if err != nil {
		b.Fatal(err)
	}
	defer lease.ReleaseAsync()

	b.ReportAllocs()
	row := 0
	for b.Loop() {
		view, ok := lease.Page(row, 0)
		if !ok {
			b.Fatal("Page returned no view of a leased page")
		}
		if err := view.Close(); err != nil {
			b.Fatal(err)
		}
		row = (row + 1) % 64
	}
}

func TestPageDoesNotAllocate(t *testing.T) {
	c, request := storeChain(t, 64)
	lease, err := c.Fetch(t.Context(), request)
	if err != nil {
		t.Fatal(err)
	}
	defer lease.ReleaseAsync()

	allocs := testing.AllocsPerRun(100, func() {
		for row := range 64 {
			view, ok := lease.Page(row, 0)
			if !ok {
				t.Fatal("Page returned no view of a leased page")
			}
			view.Close()
		}
	})

	if allocs != 0 {
		t.Errorf("got %v allocations for 64 pages, want 0", allocs)
	}
}

// processCPUTime returns the CPU time used by this process.
func processCPUTime() time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		panic(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// benchmarkTransfer measures a transfer between an in-process daemon and a client over loopback
// TCP. It reports throughput and the CPU time of both sides per GB.
func benchmarkTransfer(b *testing.B, bytes int64, transfer func(c *client.Client, ns paging.NamespaceID) error) {
	n := startDaemon(b, func(cfg *config.Config) {
		cfg.Listen = "127.0.0.1:0"
		cfg.RAMBytes = 128 << 20
	})

	c := openClient(b, remoteDaemonConfig(n))
	namespace := testNamespace()
	namespace.Layout.Parts = namespace.Layout.Parts[:1]
	namespace.Layout.Parts[0].PageBytes = 256 << 10
	ns, err := c.RegisterNamespace(b.Context(), namespace)
	if err != nil {
		b.Fatal(err)
	}

	if err := transfer(c, ns); err != nil { // warms up, and stores the pages for later fetches
		b.Fatal(err)
	}

	b.SetBytes(bytes)
	b.ReportAllocs()
	before := processCPUTime()
	for b.Loop() {
		if err := transfer(c, ns); err != nil {
			b.Fatal(err)
		}
	}
	b.ReportMetric((processCPUTime()-before).Seconds()/(float64(b.N)*float64(bytes)/1e9), "cpu-s/GB")
}

func BenchmarkStreamedFetch(b *testing.B) {
	hashes := chain(1, 64)
	benchmarkTransfer(b, 64*256<<10, func(c *client.Client, ns paging.NamespaceID) error {
		lease, err := c.Fetch(b.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		if err != nil {
			return err
		}
		if lease.UsableBlocks == 0 {
			return tryWriteBlocks(b.Context(), c, ns, hashes)
		}
		return lease.Release(b.Context())
	})
}

func BenchmarkStreamedWrite(b *testing.B) {
	hashes := chain(1, 64)
	benchmarkTransfer(b, 64*256<<10, func(c *client.Client, ns paging.NamespaceID) error {
		if _, err := c.Drop(b.Context(), ns, hashes); err != nil {
			return err
		}
		return tryWriteBlocks(b.Context(), c, ns, hashes)
	})
}
