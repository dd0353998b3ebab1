package server_test

import (
	"context"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/disks"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
)

// awaitProblem waits until the node's status names a problem.
func awaitProblem(t *testing.T, n testNode, text string) (status *kvtierv1.GetStatusResponse) {
	t.Helper()
	a, err := admin.Open(withLongTimeouts(client.Config{Socket: n.Socket()}))
	if err != nil {
		t.Fatal(err)
	}
	defer a.Close()

	testutil.Eventually(t, "status reports "+text, func() bool {
		status, err = a.Status(t.Context())
		return err == nil && status.State == "degraded" && strings.Contains(strings.Join(status.Problems, "\n"), text)
	})
	return status
}

// A node refuses to start if its disk paths overlap or are in use, and modifies no files.
func TestInvalidDiskPathsAreRejected(t *testing.T) {
	t.Parallel()
	other := ramAndDiskConfig(t)
	other.NVMeDirs = []string{t.TempDir()}
	startNode(t, other)

	// This disk belongs to another owner, so opening it would reset it and change its files.
	disk := t.TempDir()
	foreignDisk, err := nvme.Open(t.Context(), nvme.Config{Dir: disk, BudgetBytes: 1 << 20, Owner: "earlier"})
	link := filepath.Join(t.TempDir(), "link")
	if err != nil || errors.Join(foreignDisk.Close(), os.Symlink(disk, link)) != nil {
		t.Fatal("cannot prepare the disk:", err)
	}

	cfg := ramAndDiskConfig(t)
	before := readTree(t, disk)
	for secondPath, want := range map[string]string{
		disk + "/":            "duplicate",
		link:                  "duplicate",
		link + "/missing":     "nested",
		filepath.Dir(disk):    "nested",
		cfg.Dir:               "overlaps the data directory",
		cfg.Dir + "/sessions": "overlaps the data directory",
		other.NVMeDirs[0]:     "in use",
	} {
		cfg.NVMeDirs = []string{disk, secondPath}
		_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		if err == nil || !strings.Contains(err.Error(), secondPath) || !strings.Contains(err.Error(), want) {
			t.Fatalf("%s: %v, want an error with the path and %q", secondPath, err, want)
		}
		if _, err := os.Stat(cfg.Dir); err == nil || !maps.Equal(before, readTree(t, disk)) {
			t.Fatalf("%s: files were changed", secondPath)
		}
	}
}

// hookedDisk runs a hook before it loads its index.
type hookedDisk struct {
	storage.Durable
	beforeRecover func(ctx context.Context) error
}

func (d hookedDisk) Recover(
	ctx context.Context,
	keep func(storage.Record) (uint32, bool),
	progress func(_, _ int64),
) error {
	if err := d.beforeRecover(ctx); err != nil {
		return err
	}
	return d.Durable.Recover(ctx, keep, progress)
}

// A node serves new blocks while its disk index loads, and the old blocks once it has loaded. The
// first attempt to load the index stalls and then fails with a transient error.
func TestNodeServesWhileItsIndexLoads(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	n := startNode(t, cfg)
	ns, oldBlocks := writeAndFlush(t, n, n.client(t, client.Config{}), 20)
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}

	stalled, endStall := context.WithCancel(t.Context())
	defer endStall()
	var attempts atomic.Int32
	drivers := servertest.Drivers()
	drivers.NVMe = func(ctx context.Context, cfg nvme.Config) (storage.Durable, error) {
		d, err := disks.OpenNVMe(ctx, cfg)
		if attempts.Add(1) > 1 {
			return d, err
		}
		return hookedDisk{d, func(context.Context) error { <-stalled.Done(); return paging.ErrIO }}, err
	}

	n = testNode{servertest.StartLoading(t, cfg, drivers)}
	awaitProblem(t, n, "is loading its index")
	c := n.client(t, client.Config{})
	if _, err := c.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart)); err != nil {
		t.Fatal(err)
	}
	checkHits := func(hashes []paging.BlockHash) {
		t.Helper()
		l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: longTimeout})
		if err != nil || l.UsableBlocks != len(hashes) {
			t.Fatalf("fetch: %+v, %v", l, err)
		}
		checkLease(t, l, hashes, onePart)
	}

	newBlocks := blockHashes(100, 5)
	write(t, c, ns, newBlocks)
	checkHits(newBlocks)

	endStall()
	testutil.Eventually(t, "the disk is retried", func() bool { return n.Metrics().NVMe.State == storage.Ready })
	checkHits(oldBlocks)
	if d := n.Metrics().Disks[0]; d.Failures != 1 || d.Resets != 0 {
		t.Errorf("%d failures and %d resets, want 1 and 0", d.Failures, d.Resets)
	}
}

// The daily write budget allows 32 pages. The first run spends it, and a restart does not renew it.
func TestWriteBudgetIsReportedAndSurvivesARestart(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.NVMeWriteBudget = 32 * diskPageBytes
	for run, wantDurable := range []int{32, 0} {
		node := startNode(t, cfg)
		engine := node.client(t, client.Config{})
		ns, err := engine.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart))
		if err != nil {
			t.Fatal(err)
		}

		durableCommits := 0
		for block := range slices.Chunk(blockHashes(1000*run, 40), 1) {
			outcomes, err := engine.WriteBlocks(
				t.Context(),
				client.ReserveRequest{
					Namespace: ns,
					Hashes:    block,
					Timeout:   longTimeout,
				},
				client.CommitOptions{Durable: true},
				func(_, part int, dst []byte) error { fillPage(dst, block[0], part); return nil },
			)
			if err == nil && outcomes[0] == client.OutcomeCommitted {
				durableCommits++
			}
		}
		if durableCommits != wantDurable {
			t.Errorf("run %d: %d durable commits, want %d", run, durableCommits, wantDurable)
		}

		write(t, engine, ns, blockHashes(1000*run+100, 400)) // more than RAM
		status := awaitProblem(t, node, "nvme-write-budget")
		disk := status.Tiers[1]
		if disk.Pages != 32 || disk.DroppedWritebacks == 0 ||
			status.Counters["kvtier_tier_dropped_writebacks_total"] == 0 {
			t.Errorf("run %d: %+v, want 32 pages and dropped write-backs", run, disk)
		}
		if err := errors.Join(engine.Close(), node.Stop()); err != nil {
			t.Fatal(err)
		}
	}
}

// Blocks without a hit may use 16 pages of this budget per hour.
func TestPacingWarnsButDoesNotDegrade(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.NVMeWriteBudget = 256 * diskPageBytes
	n := openMember(t, cfg)
	ns := must(n.c.RegisterNamespace(t.Context(), testNamespace(diskPageBytes, onePart)))
	write(t, n.c, ns, blockHashes(0, 400)) // more than RAM

	testutil.Eventually(t, "a warning about pacing", func() bool {
		return strings.Contains(strings.Join(must(n.a.Status(t.Context())).Warnings, " "), "paced writes")
	})
	if status := must(n.a.Status(t.Context())); len(status.Problems) > 0 || status.Tiers[1].DroppedWritebacks == 0 {
		t.Errorf("got problems %q and %v, want none, and dropped write-backs", status.Problems, status.Tiers[1])
	}
}

// The status reports a problem when the block index reaches its memory limit.
func TestIndexMemoryLimitIsReported(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.RAMBytes = 64 << 20
	cfg.IndexBytes = 1 << 20
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(4096, onePart))
	if err != nil {
		t.Fatal(err)
	}

	write(t, c, ns, blockHashes(0, int(int64(cfg.IndexBytes)/tier.IndexBytesPerBlock(1))+500))
	awaitProblem(t, n, "index-memory")
}
