package server_test

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/procfs"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/server/disks"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
)

// diskRun is the result of writing one prompt to new disks and reading it back.
type diskRun struct {
	writeTime, readTime time.Duration
	pagesPerRead        float64
	writeAmplification  float64 // bytes written by the process, according to the kernel, per page byte
}

// diskRunBytes is the size of the prompt.
const diskRunBytes = 160 << 20

// measureDisks starts a node with diskCount disks, and times writing a prompt to them and reading it
// back.
func measureDisks(b *testing.B, diskCount, pageBytes int, open disks.OpenFunc) (run diskRun) {
	must := func(err error) {
		b.Helper()
		if err != nil {
			b.Fatal(err)
		}
	}
	writtenBytes := func() float64 {
		self, err := procfs.Self()
		must(err)
		io, err := self.IO()
		must(err)
		return float64(io.WriteBytes)
	}

	cfg := ramAndDiskConfig(b)
	cfg.RAMBytes, cfg.StagingBytes, cfg.NVMeBytes = 2*diskRunBytes, 16<<20, 1<<30
	for range diskCount {
		cfg.NVMeDirs = append(cfg.NVMeDirs, b.TempDir())
	}
	drivers := servertest.Drivers()
	drivers.NVMe = open
	before := writtenBytes()
	node := testNode{servertest.Start(b, cfg, drivers)}
	engine := node.client(b, client.Config{})
	ns, err := engine.RegisterNamespace(b.Context(), testNamespace(uint64(pageBytes), onePart))
	must(err)

	// Time the writes until all pages are on disk.
	hashes := blockHashes(0, diskRunBytes/pageBytes)
	start := time.Now()
	write(b, engine, ns, hashes)
	awaitOnDisk(b, node)
	run.writeTime = time.Since(start)

	// Evict the pages from RAM, and time fetching them from disk.
	_, err = engine.Demote(b.Context(), ns, hashes, client.TierRAM)
	must(err)
	start = time.Now()
	lease, err := engine.Fetch(b.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: time.Minute})
	run.readTime = time.Since(start)
	must(err)
	if hits := node.Metrics().Hierarchy.DiskHitBlocks; hits != int64(len(hashes)) {
		b.Fatalf("%d of %d blocks came from disk", hits, len(hashes))
	}

	run.pagesPerRead = float64(len(hashes)) / float64(node.Metrics().Disks[0].IO.Reads)
	must(errors.Join(lease.Release(b.Context()), engine.Close(), node.Stop()))
	run.writeAmplification = (writtenBytes() - before) / diskRunBytes
	return run
}

// BenchmarkDiskPageSizes compares 32 KiB pages with 640 KiB pages.
func BenchmarkDiskPageSizes(b *testing.B) {
	for b.Loop() {
		small, large := measureDisks(b, 1, 32<<10, disks.OpenNVMe), measureDisks(b, 1, 640<<10, disks.OpenNVMe)
		b.ReportMetric(diskRunBytes/large.readTime.Seconds()/1e6, "large-read-MB/s")
		b.ReportMetric(large.readTime.Seconds()/small.readTime.Seconds(), "small/large-read")
		b.ReportMetric(small.pagesPerRead, "small-pages/read")
		b.ReportMetric(small.writeAmplification, "small-write-amp")
		b.ReportMetric(large.writeAmplification, "large-write-amp")
	}
}

const throttledBytesPerSecond = 16 << 20

// throttledDisk limits the read rate of a disk.
type throttledDisk struct {
	storage.Durable
	mu        sync.Mutex
	busyUntil time.Time
}

func (d *throttledDisk) LoadAll(
	ctx context.Context,
	pages []storage.Page,
	refs []storage.Ref,
	dst [][]byte,
	errs []error,
) {
	d.mu.Lock()
	wait := max(time.Until(d.busyUntil), 0)
	for _, p := range pages {
		wait += time.Duration(p.Bytes) * time.Second / throttledBytesPerSecond
	}
	d.busyUntil = time.Now().Add(wait)
	d.mu.Unlock()

	<-time.After(wait)
	d.Durable.LoadAll(ctx, pages, refs, dst, errs)
}

// BenchmarkDiskScaling compares four equally throttled disks with one.
func BenchmarkDiskScaling(b *testing.B) {
	open := func(ctx context.Context, cfg nvme.Config) (storage.Durable, error) {
		cfg.WriteBytesPerSecond = throttledBytesPerSecond
		d, err := disks.OpenNVMe(ctx, cfg)
		return &throttledDisk{Durable: d}, err
	}

	for b.Loop() {
		one, four := measureDisks(b, 1, 640<<10, open), measureDisks(b, 4, 640<<10, open)
		b.ReportMetric(one.writeTime.Seconds()/four.writeTime.Seconds(), "write-speedup")
		b.ReportMetric(one.readTime.Seconds()/four.readTime.Seconds(), "read-speedup")
	}
}
