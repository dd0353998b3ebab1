package server_test

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// An expired prefetch starts no further disk reads.
func TestPrefetchEndsAtItsDeadline(t *testing.T) {
	t.Parallel()
	var disk *tiertest.Faulty
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg nvme.Config) (storage.Durable, error) {
		d, err := openDisk(ctx, cfg)
		disk = &tiertest.Faulty{Durable: d}
		return disk, err
	}

	n := testNode{servertest.Start(t, ramAndDiskConfig(t), drivers)}
	c := n.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, n, c, 300)
	demoteBlocks(t, c, ns, hashes)
	unblock := make(chan struct{})
	disk.SetLoad(func(context.Context, storage.Page) error { <-unblock; return nil })
	defer close(unblock)

	ticket, err := c.Prefetch(t.Context(),
		client.PrefetchRequest{Namespace: ns, Hashes: hashes[:40], Timeout: 2 * time.Second})
	if err != nil || ticket.AdmittedBlocks < 10 {
		t.Fatalf("prefetch: %+v, %v", ticket, err)
	}

	// On a stalled machine, the node may give up on the hung disk before it handles the deadline.
	reason, err := ticket.Wait(t.Context())
	if err != nil || (reason != client.ReasonTimeout && reason != client.ReasonTooSlow) {
		t.Errorf("Wait = %v, %v; want a timeout", reason, err)
	}

	// The loads that are still queued are cancelled. Reads that have already started stay blocked.
	testutil.Eventually(t, "the queued loads are cancelled",
		func() bool { return n.Metrics().Hierarchy.LoadQueuePages == 0 })
	if m := n.Metrics().Hierarchy; m.PrefetchWasted != int64(ticket.AdmittedBlocks) || m.PrefetchPinnedBytes != 0 {
		t.Errorf("%d of %d prefetched blocks wasted and %d bytes pinned, want all and 0",
			m.PrefetchWasted, ticket.AdmittedBlocks, m.PrefetchPinnedBytes)
	}
}

// expirableContext is a context that the test can expire.
type expirableContext struct {
	context.Context
	expiredCh chan struct{}
}

func (c *expirableContext) Done() <-chan struct{} { return c.expiredCh }

func (c *expirableContext) Err() error {
	select {
	case <-c.expiredCh:
		return context.DeadlineExceeded
	default:
		return nil
	}
}

// A commit that timed out may still have succeeded, and the node may have reused its staging slot
// (the shared memory in which the client prepares a page). So the client must not write to that
// slot again.
func TestCommitTimeoutInvalidatesStaging(t *testing.T) {
	t.Parallel()
	unblock := make(chan struct{})
	var disk *tiertest.Faulty
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg nvme.Config) (storage.Durable, error) {
		realDisk, err := openDisk(ctx, cfg)
		disk = &tiertest.Faulty{Durable: realDisk}
		disk.SetStore(func(context.Context, []storage.Page) error { <-unblock; return nil })
		return disk, err
	}

	node := testNode{servertest.Start(t, ramAndDiskConfig(t), drivers)}
	defer close(unblock)

	engine := node.client(t, client.Config{})
	ns, err := engine.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 2)
	reserve := func(hash paging.BlockHash) *client.Reservation {
		reservation, err := engine.Reserve(
			t.Context(),
			client.ReserveRequest{Namespace: ns, Hashes: []paging.BlockHash{hash}},
		)
		if err != nil || reservation.Rows() != 1 {
			t.Fatalf("reserve: %+v, %v", reservation, err)
		}
		fillPage(reservation.Page(0, 0), hash, 0)
		return reservation
	}

	// The node commits the first block, but the response waits for the disk until the client gives
	// up.
	first := reserve(hashes[0])
	ctx := &expirableContext{t.Context(), make(chan struct{})}
	ended := make(chan error, 1)
	go func() {
		_, err := first.Commit(ctx, client.CommitOptions{Durable: true})
		ended <- err
	}()

	testutil.Eventually(t, "the node finishes the commit",
		func() bool { return node.Metrics().Hierarchy.CommittedBlocks == 1 })
	close(ctx.expiredCh)
	if err := <-ended; !errors.Is(err, paging.ErrExpired) && !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("commit blocked by the disk: got %v, want a timeout", err)
	}

	// The second reservation may reuse the slot, so the first must no longer expose it.
	second := reserve(hashes[1])
	if page := first.Page(0, 0); page != nil {
		t.Error("the first reservation still exposes its page")
		fillPage(page, hashes[0], 0)
	}
	if _, err := first.Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("second commit of the row: got %v, want ErrInvalid", err)
	}

	if _, err := second.Commit(t.Context(), client.CommitOptions{}); err != nil {
		t.Fatal(err)
	}

	lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
	if err != nil || lease.UsableBlocks != 2 {
		t.Fatalf("fetch: %+v, %v", lease, err)
	}

	checkLease(t, lease, hashes, onePart)
	if err := first.Abort(t.Context()); err != nil && !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("abort: %v", err)
	}
}

// Disk activity and the time spent waiting for it are exported.
func TestDiskMetrics(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	ns, hashes := writeAndFlush(t, n, c, 100)
	demoteBlocks(t, c, ns, hashes)
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes[:50], Timeout: 10 * time.Second})
	if err != nil || l.UsableBlocks != 50 {
		t.Fatalf("fetch: %+v, %v", l, err)
	}

	checkLease(t, l, hashes[:50], onePart)
	res, err := http.Get("http://" + n.HTTPAddr().String() + "/metrics")
	if err != nil {
		t.Fatal(err)
	}

	text, err := io.ReadAll(res.Body)
	if err := errors.Join(err, res.Body.Close()); err != nil {
		t.Fatal(err)
	}

	http.DefaultClient.CloseIdleConnections()
	values := map[string]float64{}
	diskSeries := regexp.MustCompile(`(?m)^(kvtier_disk_\w+)\{.*\} (\S+)$`) // captures the name and the value
	for _, m := range diskSeries.FindAllStringSubmatch(string(text), -1) {
		if values[m[1]], err = strconv.ParseFloat(m[2], 64); err != nil {
			t.Fatal(err)
		}
	}

	for name, minimum := range map[string]float64{
		"kvtier_disk_reads_total":         1,
		"kvtier_disk_read_bytes_total":    10 * diskPageBytes,
		"kvtier_disk_read_seconds_total":  1e-6,
		"kvtier_disk_writes_total":        1,
		"kvtier_disk_written_bytes_total": 100 * diskPageBytes,
		"kvtier_disk_write_seconds_total": 1e-6,
	} {
		if values[name] < minimum {
			t.Errorf("%s is %v, want at least %v", name, values[name], minimum)
		}
	}
}

// A data directory with an unknown disk format is rejected and not modified.
func TestUnknownDiskFormatIsNotModified(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	writeAndFlush(t, n, c, 20)
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}

	if err := os.WriteFile(filepath.Join(cfg.Dir, "nvme", "FORMAT"), []byte("kvtier-nvme 99\n"), 0o600); err != nil {
		t.Fatal(err)
	}

	// Remove the lock file too. The failed Open must not recreate it.
	if err := os.Remove(filepath.Join(cfg.Dir, "nvme", "LOCK")); err != nil {
		t.Fatal(err)
	}

	before := readTree(t, cfg.Dir)
	for range 2 {
		_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		if !errors.Is(err, paging.ErrIncompatible) {
			t.Fatalf("got %v, want incompatible", err)
		}
		expectVersionError(t, err, 99)
	}

	if !maps.Equal(before, readTree(t, cfg.Dir)) {
		t.Error("the directory was changed")
	}
}

// readTree returns the contents of all files under a directory.
func readTree(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		b, err := os.ReadFile(path)
		files[path] = string(b)
		return err
	})
	if err != nil || len(files) == 0 {
		t.Fatalf("%d files, %v", len(files), err)
	}
	return files
}

// With a hung disk write, shutdown gives up after its timeout and returns an I/O error.
func TestShutdownWithHungDisk(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.ShutdownTimeout = 200 * time.Millisecond
	unblock := make(chan struct{})
	var writeIsHung atomic.Bool
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg nvme.Config) (storage.Durable, error) {
		d, err := openDisk(ctx, cfg)
		disk := &tiertest.Faulty{Durable: d}
		disk.SetStore(func(context.Context, []storage.Page) error {
			writeIsHung.Store(true)
			<-unblock
			return nil
		})
		return disk, err
	}

	// Run the node without servertest.Start, which would fail the test on an unclean shutdown.
	s, err := server.Open(t.Context(), cfg, server.Options{Drivers: drivers})
	if err != nil {
		t.Fatal(err)
	}

	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(ctx) }()
	n := testNode{&servertest.Node{Server: s, Config: cfg.WithDefaults()}}
	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}

	// Stop the node while a write is hung.
	write(t, c, ns, blockHashes(0, 4))
	testutil.Eventually(t, "a write hangs", writeIsHung.Load)
	stop()
	select {
	case err = <-ended:
	case <-time.After(2 * time.Minute):
		t.Fatal("the node did not stop")
	}

	if !errors.Is(err, paging.ErrIO) {
		t.Errorf("shutdown with a hung disk: %v, want ErrIO", err)
	}

	close(unblock) // let the abandoned shutdown finish
	testutil.Eventually(t, "the data directory is unlocked", func() bool {
		again, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		return err == nil && again.Close() == nil
	})
}

// panickingRAM is a RAM tier whose methods panic if they are called.
type panickingRAM struct{ attach.RAM }

// If a driver returns an error together with a typed nil pointer, Open must not call Close on that
// pointer.
func TestDriverOpenFailure(t *testing.T) {
	t.Parallel()
	drivers := servertest.Drivers()
	drivers.RAM = func(context.Context, config.Config, *slog.Logger, func(string)) (attach.RAM, error) {
		return (*panickingRAM)(nil), paging.ErrIncompatible
	}
	_, err := server.Open(t.Context(), ramAndDiskConfig(t), server.Options{Drivers: drivers})
	if !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("Open: got %v, want %v", err, paging.ErrIncompatible)
	}
}

// hungDisk fails to load its index with the I/O error that a hung disk would cause.
type hungDisk struct{ storage.Durable }

func (hungDisk) Recover(context.Context, func(storage.Record) (uint32, bool), func(done, about int64)) error {
	return paging.ErrIO
}

// A node whose disk hangs during startup serves from RAM.
func TestStartWithHungDisk(t *testing.T) {
	t.Parallel()
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg nvme.Config) (storage.Durable, error) {
		d, err := openDisk(ctx, cfg)
		return hungDisk{d}, err
	}

	n := testNode{servertest.Start(t, ramAndDiskConfig(t), drivers)}
	if m := n.Metrics(); m.NVMe.State != storage.Bypass || !strings.Contains(m.NVMe.Reason, "RAM only") {
		t.Errorf("NVMe usage with a hung disk: got %+v, want the tier bypassed", m.NVMe)
	}
	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}
	for i, outcome := range write(t, c, ns, blockHashes(0, 400)) { // more than RAM
		if outcome != client.OutcomeCommitted {
			t.Fatalf("block %d: %v", i, outcome)
		}
	}
}

// A corrupt index resets the disk tier once, after which it works normally.
func TestStartWithACorruptIndex(t *testing.T) {
	t.Parallel()

	// Flip a bit among an SSTable's page records, or near the start of the manifest.
	for file, offset := range map[string]int{"*.sst": 8000, "MANIFEST-*": 20} {
		t.Run(file, func(t *testing.T) {
			cfg := ramAndDiskConfig(t)
			node := startNode(t, cfg)
			engine := node.client(t, client.Config{})
			writeAndFlush(t, node, engine, 100 /* blocks */)
			if err := errors.Join(engine.Close(), node.Stop()); err != nil {
				t.Fatal(err)
			}
			if err := startNode(t, cfg).Stop(); err != nil { // flushes the index's WAL to an SSTable
				t.Fatal(err)
			}

			indexFiles, err := filepath.Glob(filepath.Join(cfg.Dir, "nvme", "index", file))
			if err != nil || len(indexFiles) == 0 {
				t.Fatalf("Glob = %v, %v; want at least one index file", indexFiles, err)
			}

			for _, name := range indexFiles {
				data, err := os.ReadFile(name)
				if err != nil {
					t.Fatal(err)
				}
				data[offset] ^= 1
				if err := os.WriteFile(name, data, 0o600); err != nil {
					t.Fatal(err)
				}
			}

			node = startNode(t, cfg)
			engine = node.client(t, client.Config{})
			stats := node.Metrics()
			if stats.NVMe.State != storage.Ready || stats.NVMe.Resets != 1 || stats.Hierarchy.Blocks != 0 {
				t.Errorf("disk tier %+v, %d resets, %d blocks; want ready, 1 and 0",
					stats.NVMe, stats.NVMe.Resets, stats.Hierarchy.Blocks)
			}

			// The reset disk keeps new blocks across a restart.
			_, hashes := writeAndFlush(t, node, engine, 100 /* blocks */)
			if err := errors.Join(engine.Close(), node.Stop()); err != nil {
				t.Fatal(err)
			}
			if stats := startNode(t, cfg).Metrics(); stats.NVMe.Resets != 0 ||
				stats.Hierarchy.DiskBlocks != int64(len(hashes)) {
				t.Errorf("after a restart: %d resets, %d blocks; want 0 and %d",
					stats.NVMe.Resets, stats.Hierarchy.DiskBlocks, len(hashes))
			}
		})
	}
}

// The eviction policy's statistics survive a restart, and a damaged file does not prevent one.
func TestEvictionStatisticsSurviveARestart(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	path := filepath.Join(cfg.Dir, "eviction.json")
	run := func(blocks int) []byte {
		node := startNode(t, cfg)
		engine := node.client(t, client.Config{})
		if blocks > 0 {
			writeAndFlush(t, node, engine, blocks)
		}
		err := errors.Join(engine.Close(), node.Stop())
		saved, readErr := os.ReadFile(path)
		if err != nil || readErr != nil {
			t.Fatal(err, readErr)
		}
		return saved
	}

	learned := run(100)
	if !bytes.Equal(run(0), learned) {
		t.Error("a restart without traffic has changed the statistics")
	}
	if err := os.WriteFile(path, learned[:100], 0o600); err != nil {
		t.Fatal(err)
	}
	if bytes.Equal(run(0), learned) {
		t.Error("the statistics have survived the loss of their file")
	}
}
