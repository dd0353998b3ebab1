//go:build e2e

package server_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// smallFileSystem is a tmpfs that a node shares with a download.
type smallFileSystem struct {
	t    *testing.T
	root string
}

func mountSmallFileSystem(t *testing.T, size string) smallFileSystem {
	t.Helper()
	root := t.TempDir()
	if err := unix.Mount("kvtier-test", root, "tmpfs", 0, "size="+size); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Unmount(root, unix.MNT_DETACH) })
	return smallFileSystem{t, root}
}

func (fs smallFileSystem) free() int64 {
	var st unix.Statfs_t
	if err := unix.Statfs(fs.root, &st); err != nil {
		fs.t.Fatal(err)
	}
	return int64(st.Bavail) * st.Frsize
}

// downloadUntil takes all the free space but the given bytes, at once.
func (fs smallFileSystem) downloadUntil(free int64) {
	file := must(os.OpenFile(filepath.Join(fs.root, "weights"), os.O_CREATE|os.O_WRONLY, 0o600))
	defer file.Close()
	for bytes := fs.free() - free; bytes > 0; bytes = fs.free() - free {
		err := unix.Fallocate(int(file.Fd()), 0, must(file.Stat()).Size(), bytes)
		if err != nil && !errors.Is(err, unix.ENOSPC) && !errors.Is(err, unix.EINTR) { // the node writes too
			fs.t.Fatal(err)
		}
	}
}

func (fs smallFileSystem) deleteDownload() {
	if err := os.Remove(filepath.Join(fs.root, "weights")); err != nil {
		fs.t.Fatal(err)
	}
}

// The cache shares a file system with the data directory, and with a download that takes ever more of it.
func TestCacheLeavesRoomForTheDirectory(t *testing.T) {
	if !testutil.InMountNamespace(t) {
		return
	}

	const pageBytes, pages = 1 << 20, 600
	const raftSegments = 2 * 64 << 20
	fs := mountSmallFileSystem(t, "640m")
	cfg := clusterConfig(t, "")
	cfg.Dir, cfg.NVMeBytes, cfg.ElectionTimeout = filepath.Join(fs.root, "data"), 600<<20, 0
	node := startNode(t, cfg)

	var engine *client.Client
	var ns paging.NamespaceID
	connect := func() {
		engine = node.client(t, client.Config{})
		ns = must(engine.RegisterNamespace(t.Context(), testNamespace(pageBytes, onePart)))
	}
	fillCache := func(first int) {
		for i := first; i < first+pages; i += 4 {
			writeDurably(t, engine, ns, blockHashes(i, 4))
		}
	}
	countHits := func(first int) (hits int) { // also verifies the pages
		for i := range pages {
			hits += fetchPrefix(t, engine, ns, blockHashes(first+i, 1), onePart)
		}
		return hits
	}
	adminClient := node.adminClient(t)
	awaitHealth := func(what string, matches func(*kvtierv1.GetHealthResponse) bool) {
		t.Helper()
		testutil.Eventually(t, what, func() bool { return matches(must(adminClient.Health(t.Context()))) })
	}
	isSound := func(h *kvtierv1.GetHealthResponse) bool {
		return h.Healthy && len(h.Warnings) == 0 && fs.free() >= raftSegments
	}
	mentions := func(lines []string, text string) bool {
		return slices.ContainsFunc(lines, func(line string) bool { return strings.Contains(line, text) })
	}

	// The cache stops short of its budget.
	connect()
	fillCache(0)
	if free, hits := fs.free(), countHits(0); free < raftSegments || hits < 300 {
		t.Fatalf("the full cache has %d pages, and leaves %d bytes free", hits, free)
	}

	// It gives way to a download, without losing more pages than it must, or leaving service.
	fs.downloadUntil(100 << 20)
	awaitHealth("the cache to give way", isSound)
	if hits, disk := countHits(0), node.Metrics().Disks[0]; hits < 200 || disk.Failures > 0 || disk.IO.ReadErrors > 0 {
		t.Fatalf("got %d hits from the disk %+v", hits, disk)
	}

	// That works even if the disk's index has no room to record it.
	fs.downloadUntil(0)
	awaitHealth("the cache to give way on a full file system", isSound)
	if countHits(0) == 0 {
		t.Fatal("the cache has given up all its pages")
	}

	// When the cache has nothing left to give, health warns, and then names the cause.
	awaitHealth("a warning", func(h *kvtierv1.GetHealthResponse) bool {
		fs.downloadUntil(80 << 20)
		return node.Metrics().Disks[0].AllocatedBytes == 0 && h.Healthy && mentions(h.Warnings, "running out of space")
	})
	awaitHealth("the cause of the outage", func(h *kvtierv1.GetHealthResponse) bool {
		fs.downloadUntil(0)
		return !h.Quorum && mentions(h.Problems[:1], "out of space") && mentions(h.Problems, "no space left on device")
	})
	fs.deleteDownload()
	awaitHealth("the directory to recover", isSound)

	// A node that starts on a full file system takes the room that it needs from its cache.
	testutil.Eventually(t, "the disk to grow again", func() bool { return node.Metrics().Disks[0].AllocatedBytes > 0 })
	fillCache(pages)
	if err := errors.Join(engine.Close(), node.Stop()); err != nil {
		t.Fatal(err)
	}
	fs.downloadUntil(0)
	node = startNode(t, cfg)
	adminClient = node.adminClient(t)
	awaitHealth("the restarted node to recover", func(h *kvtierv1.GetHealthResponse) bool {
		return isSound(h) && node.Metrics().Disks[0].Pages > 0
	})
	connect()
	if hits := countHits(pages); hits < 100 {
		t.Errorf("only %d pages are left after the restart", hits)
	}
}
