package server_test

import (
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
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
	"golang.org/x/sys/unix"
)

// A prefetch whose time is over asks the disk for nothing more.
func TestPrefetchEndsAtItsDeadline(t *testing.T) {
	var disk *tiertest.Faulty
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg config.Config, dir string, log *slog.Logger) (tier.Durable, error) {
		d, err := openDisk(ctx, cfg, dir, log)
		disk = &tiertest.Faulty{Durable: d}
		return disk, err
	}
	n := testNode{servertest.Start(t, twoTiers(t), drivers)}
	c := n.client(t, client.Config{})
	ns, names := manyBlocks(t, n, c, 300)
	makeRoom(t, c, ns, names)
	gate := make(chan struct{})
	disk.SetLoad(func(context.Context, tier.Page) error { <-gate; return nil })
	defer close(gate)
	ticket, err := c.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: names[:40], Timeout: 300 * time.Millisecond})
	if err != nil || ticket.Admitted < 10 {
		t.Fatalf("prefetch: %+v, %v", ticket, err)
	}
	if reason, err := ticket.Wait(t.Context()); err != nil || reason != client.ReasonTimeout {
		t.Errorf("ended with %v, %v", reason, err)
	}
	// Those that eight readers had begun go on.
	eventually(t, "the others are given up", func() bool { return n.Metrics().Hierarchy.InFlightBytes <= 8*diskPage })
	if m := n.Metrics().Hierarchy; m.PrefetchWasted != int64(ticket.Admitted) || m.PrefetchPinnedBytes != 0 {
		t.Errorf("wasted %d of %d, %d bytes held", m.PrefetchWasted, ticket.Admitted, m.PrefetchPinnedBytes)
	}
}

// lapse is a context whose deadline has passed when the test says so.
type lapse struct {
	context.Context
	over chan struct{}
}

func (l *lapse) Done() <-chan struct{} { return l.over }

func (l *lapse) Err() error {
	select {
	case <-l.over:
		return context.DeadlineExceeded
	default:
		return nil
	}
}

// A commit whose answer does not come in time may have been done: its memory is another
// block's by then, and the engine cannot write to it any more.
func TestCommitWithoutAnAnswer(t *testing.T) {
	gate := make(chan struct{})
	var disk *tiertest.Faulty
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg config.Config, dir string, log *slog.Logger) (tier.Durable, error) {
		d, err := openDisk(ctx, cfg, dir, log)
		disk = &tiertest.Faulty{Durable: d}
		disk.SetStore(func(context.Context, []tier.Page) error { <-gate; return nil })
		return disk, err
	}
	n := testNode{servertest.Start(t, twoTiers(t), drivers)}
	defer close(gate)
	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(diskPage, 1))
	if err != nil {
		t.Fatal(err)
	}
	names := blockHashes(0, 2)
	reserve := func(name paging.BlockHash) *client.Reservation {
		a, err := c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: []paging.BlockHash{name}})
		if err != nil || a.Rows() != 1 {
			t.Fatalf("reserve: %+v, %v", a, err)
		}
		fillPage(a.Page(0, 0), name, 0)
		return a
	}
	first := reserve(names[0])
	ctx := &lapse{t.Context(), make(chan struct{})}
	ended := make(chan error, 1)
	go func() { // ends with ctx
		_, err := first.Commit(ctx, client.CommitOptions{Durable: true})
		ended <- err
	}()
	eventually(t, "the node is done with it", func() bool { return n.Metrics().Hierarchy.CommittedBlocks == 1 })
	close(ctx.over)
	if err := <-ended; !errors.Is(err, paging.ErrExpired) && !errors.Is(err, context.DeadlineExceeded) {
		t.Fatalf("a commit that the disk holds up: %v", err)
	}
	second := reserve(names[1])
	if p := first.Page(0, 0); p != nil {
		t.Error("the first reservation still gives its page out")
		fillPage(p, names[0], 0)
	}
	if _, err := first.Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("the row is committed again: %v", err)
	}
	if _, err := second.Commit(t.Context(), client.CommitOptions{}); err != nil {
		t.Fatal(err)
	}
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: names})
	if err != nil || l.Usable != 2 {
		t.Fatalf("fetch: %+v, %v", l, err)
	}
	checkLease(t, l, names, 1)
	if err := first.Abort(t.Context()); err != nil && !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("abort: %v", err)
	}
}

// What the disk does and how long engines waited for it is exported.
func TestDiskMetrics(t *testing.T) {
	cfg := twoTiers(t)
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	ns, names := manyBlocks(t, n, c, 300)
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: names[:50], Timeout: 10 * time.Second})
	if err != nil || l.Usable != 50 {
		t.Fatalf("fetch: %+v, %v", l, err)
	}
	checkLease(t, l, names[:50], 1)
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
	for _, m := range regexp.MustCompile(`(?m)^(kvtier_\w+) (\S+)$`).FindAllStringSubmatch(string(text), -1) {
		if values[m[1]], err = strconv.ParseFloat(m[2], 64); err != nil {
			t.Fatal(err)
		}
	}
	for name, least := range map[string]float64{
		"kvtier_nvme_reads_total": 10, "kvtier_nvme_read_bytes_total": 10 * diskPage, "kvtier_nvme_read_seconds_total": 1e-6,
		"kvtier_nvme_writes_total": 1, "kvtier_nvme_written_bytes_total": 300 * diskPage, "kvtier_nvme_write_seconds_total": 1e-6,
		"kvtier_nvme_commits_total": 1, "kvtier_nvme_commit_seconds_total": 1e-6, "kvtier_nvme_segments": 1,
		"kvtier_tier_load_waits_total": 1, "kvtier_tier_load_wait_seconds_total": 1e-6,
	} {
		if values[name] < least {
			t.Errorf("%s is %v, want at least %v", name, values[name], least)
		}
	}
}

// A directory whose disk tier has an unknown format is refused as a whole and
// left byte for byte as it was.
func TestDirectoryOfAnUnknownFormatStaysAsItIs(t *testing.T) {
	cfg := twoTiers(t)
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	manyBlocks(t, n, c, 20)
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(cfg.Dir, "nvme", "FORMAT"), []byte("kvtier-nvme 99\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(cfg.Dir, "nvme", "LOCK")); err != nil { // as in a copy: it is not made anew
		t.Fatal(err)
	}
	before := contentOf(t, cfg.Dir)
	for range 2 {
		if _, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()}); !errors.Is(err, paging.ErrIncompatible) {
			t.Fatalf("got %v, want incompatible", err)
		}
	}
	if !maps.Equal(before, contentOf(t, cfg.Dir)) {
		t.Error("the directory was changed")
	}
}

// contentOf is every file below a directory.
func contentOf(t *testing.T, dir string) map[string]string {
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

// A disk that takes a write and does not answer holds up a stop no longer than
// its bound and the grace: then the error says so, and the process can end.
func TestStopDoesNotWaitForADiskThatHangs(t *testing.T) {
	cfg := twoTiers(t)
	cfg.ShutdownTimeout = 200 * time.Millisecond
	answer := make(chan struct{})
	var hangs atomic.Bool
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg config.Config, dir string, log *slog.Logger) (tier.Durable, error) {
		d, err := openDisk(ctx, cfg, dir, log)
		disk := &tiertest.Faulty{Durable: d}
		disk.SetStore(func(context.Context, []tier.Page) error {
			hangs.Store(true)
			<-answer
			return nil
		})
		return disk, err
	}
	s, err := server.Open(t.Context(), cfg, server.Options{Drivers: drivers})
	if err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(ctx) }()
	n := testNode{&servertest.Node{Server: s, Config: cfg.WithDefaults()}}
	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(diskPage, 1))
	if err != nil {
		t.Fatal(err)
	}
	write(t, c, ns, blockHashes(0, 4))
	eventually(t, "a write hangs", hangs.Load)
	began := time.Now()
	stop()
	select {
	case err = <-ended:
	case <-time.After(20 * time.Second):
		t.Fatal("the node did not stop within 20 s")
	}
	if !errors.Is(err, paging.ErrIO) {
		t.Errorf("stop with a disk that hangs: %v, want an I/O error", err)
	}
	if d := time.Since(began); d < cfg.ShutdownTimeout {
		t.Errorf("stopped after %v, before its time was over", d)
	}
	close(answer) // what hung gives back the rest
	eventually(t, "the directory is free", func() bool {
		again, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		return err == nil && again.Close() == nil
	})
}

// Tiers that a driver could not open.
type (
	absentRAM  struct{ attach.RAM }
	absentDisk struct{ tier.Durable }
)

// A driver may return a pointer to nothing with its error: that is no tier to close.
func TestTierThatCannotBeOpened(t *testing.T) {
	for _, spoil := range []func(d *server.Drivers){
		func(d *server.Drivers) {
			d.RAM = func(context.Context, config.Config, *slog.Logger, func(string)) (attach.RAM, error) {
				return (*absentRAM)(nil), paging.ErrIncompatible
			}
		},
		func(d *server.Drivers) {
			d.NVMe = func(context.Context, config.Config, string, *slog.Logger) (tier.Durable, error) {
				return (*absentDisk)(nil), paging.ErrIncompatible
			}
		},
	} {
		drivers := servertest.Drivers()
		spoil(&drivers)
		if _, err := server.Open(t.Context(), twoTiers(t), server.Options{Drivers: drivers}); !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("%v, want %v", err, paging.ErrIncompatible)
		}
	}
}

// silentDisk does not answer when its index is read.
type silentDisk struct{ tier.Durable }

func (silentDisk) Recover(context.Context, func(tier.Record) (uint32, bool), func(done, about int64)) error {
	return paging.ErrIO
}

// A node whose disk falls silent while it starts serves from RAM.
func TestStartOnASilentDisk(t *testing.T) {
	drivers := servertest.Drivers()
	openDisk := drivers.NVMe
	drivers.NVMe = func(ctx context.Context, cfg config.Config, dir string, log *slog.Logger) (tier.Durable, error) {
		d, err := openDisk(ctx, cfg, dir, log)
		return silentDisk{d}, err
	}
	n := testNode{servertest.Start(t, twoTiers(t), drivers)}
	if m := n.Metrics(); m.NVMe == nil || m.NVMe.State != tier.Bypass || !strings.Contains(m.NVMe.Reason, "RAM only") {
		t.Errorf("disk tier of a node whose disk is silent: %+v", m.NVMe)
	}
	c := n.client(t, client.Config{})
	manyBlocks(t, n, c, 5)
}

// A node that is started on a full disk serves from RAM and says what to free. What is on
// the disk stays, and is there again once it was started with room.
func TestStartOnAFullDisk(t *testing.T) {
	if !alone(t) { // what Pebble leaves behind stays
		return
	}
	cfg := twoTiers(t)
	cfg.NVMeBytes = 32 << 20
	if err := os.Mkdir(cfg.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	if err := unix.Mount("kvtier-test", cfg.Dir, "tmpfs", 0, "size=96m"); err != nil {
		t.Skipf("cannot mount a tmpfs: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(cfg.Dir, unix.MNT_DETACH) })
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	ns, names := manyBlocks(t, n, c, 50)
	if err := errors.Join(c.Close(), n.Stop()); err != nil {
		t.Fatal(err)
	}
	ballast := filepath.Join(cfg.Dir, "nvme", "LOCK") // a file that it may have
	f, err := os.OpenFile(ballast, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	for err == nil {
		_, err = f.Write(make([]byte, 4096))
	}
	if !errors.Is(err, unix.ENOSPC) {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}

	n = startNode(t, cfg)
	m := n.Metrics()
	if m.NVMe == nil || m.NVMe.State != tier.Bypass || !strings.Contains(m.NVMe.Reason, "file system of "+cfg.Dir+" is full") {
		t.Errorf("disk tier of a node on a full disk: %+v", m.NVMe)
	}
	c = n.client(t, client.Config{})
	if again, err := c.RegisterNamespace(t.Context(), testNamespace(diskPage, 1)); err != nil || again != ns {
		t.Fatal(again, err)
	}
	more := blockHashes(1000, 4)
	write(t, c, ns, more)
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: more, Timeout: 10 * time.Second})
	if err != nil || l.Usable != 4 {
		t.Fatalf("fetch from RAM: %+v, %v", l, err)
	}
	checkLease(t, l, more, 1)
	if err := errors.Join(l.Release(t.Context()), c.Close(), n.Stop(), os.Truncate(ballast, 0)); err != nil {
		t.Fatal(err)
	}

	n = startNode(t, cfg)
	c = n.client(t, client.Config{})
	l, err = c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: names, Timeout: 10 * time.Second})
	if err != nil || l.Usable != len(names) {
		t.Fatalf("fetch what was on the disk: %+v, %v", l, err)
	}
	checkLease(t, l, names, 1)
}

// A node whose disk has a damaged index gives up what is there, once, and keeps pages on disk.
func TestStartWithADamagedIndex(t *testing.T) {
	for file, place := range map[string]int{"*.sst": 8000, "MANIFEST-*": 20} { // among the records of pages; at the start
		t.Run(file, func(t *testing.T) {
			cfg := twoTiers(t)
			n := startNode(t, cfg)
			c := n.client(t, client.Config{})
			manyBlocks(t, n, c, 100)
			if err := errors.Join(c.Close(), n.Stop()); err != nil {
				t.Fatal(err)
			}
			if err := startNode(t, cfg).Stop(); err != nil { // the log of the index becomes a table
				t.Fatal(err)
			}
			damaged, err := filepath.Glob(filepath.Join(cfg.Dir, "nvme", "index", file))
			if err != nil || len(damaged) == 0 {
				t.Fatal(damaged, err)
			}
			for _, name := range damaged {
				b, err := os.ReadFile(name)
				if err != nil {
					t.Fatal(err)
				}
				b[place] ^= 1
				if err := os.WriteFile(name, b, 0o600); err != nil {
					t.Fatal(err)
				}
			}
			n = startNode(t, cfg)
			c = n.client(t, client.Config{})
			if m := n.Metrics(); m.NVMe == nil || m.NVMe.State != tier.Ready || m.DiskIndexResets != 1 || m.Hierarchy.Blocks != 0 {
				t.Errorf("disk tier %+v, emptied %d times, %d blocks; want it ready, once and none", m.NVMe, m.DiskIndexResets, m.Hierarchy.Blocks)
			}
			_, names := manyBlocks(t, n, c, 100)
			if err := errors.Join(c.Close(), n.Stop()); err != nil {
				t.Fatal(err)
			}
			if m := startNode(t, cfg).Metrics(); m.DiskIndexResets != 0 || m.Hierarchy.DiskBlocks != int64(len(names)) {
				t.Errorf("the next start: emptied %d times, %d blocks, want none and %d", m.DiskIndexResets, m.Hierarchy.DiskBlocks, len(names))
			}
		})
	}
}
