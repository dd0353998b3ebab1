package client_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// hostPool simulates an engine's KV cache in host memory: a shared-memory file with one row per
// block. The page of part 1 follows that of part 0.
type hostPool struct {
	*os.File
	t testing.TB
}

const (
	hostBlocks     = 12
	hostRowBytes   = 32 << 10
	kvPageBytes    = 16 << 10
	indexPageBytes = 4096
	tmpfsMagic     = 0x01021994 // the statfs type of tmpfs
)

// newHostPool creates an unlinked file of hostBlocks rows in /dev/shm.
func newHostPool(t testing.TB) hostPool {
	t.Helper()
	f, err := os.CreateTemp("/dev/shm", "kvtier-test-rows")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = f.Close() })
	if err := errors.Join(os.Remove(f.Name()), f.Truncate(hostBlocks*hostRowBytes)); err != nil {
		t.Fatal(err)
	}
	return hostPool{f, t}
}

// regionRequest returns the request that registers the pool as a host region.
func (pool hostPool) regionRequest(ns paging.NamespaceID) client.RegionRequest {
	return client.RegionRequest{
		Namespace: ns,
		File:      pool.File,
		Bytes:     hostBlocks * hostRowBytes,
		Blocks:    hostBlocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: hostRowBytes},
			{Part: 1, Offset: kvPageBytes, BlockStride: hostRowBytes},
		},
	}
}

// fillRow writes the expected pages of a block into a row.
func (pool hostPool) fillRow(row int, hash paging.BlockHash) {
	pool.t.Helper()
	for part, size := range []int{kvPageBytes, indexPageBytes} {
		page := make([]byte, size)
		fillPage(hash, part, page)
		if _, err := pool.WriteAt(page, int64(row*hostRowBytes+part*kvPageBytes)); err != nil {
			pool.t.Fatal(err)
		}
	}
}

// commitRows stores each block hashes[i] from row rows[i] of the region, and returns the outcomes.
func (pool hostPool) commitRows(
	c *client.Client,
	ns paging.NamespaceID,
	region *client.Region,
	hashes []paging.BlockHash,
	rows []int,
	opts client.CommitOptions,
) []client.Outcome {
	pool.t.Helper()
	reservation, err := c.Reserve(pool.t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: rows})
	if err != nil {
		pool.t.Fatal(err)
	}

	out, err := reservation.Commit(pool.t.Context(), opts)
	if err != nil {
		pool.t.Fatal(err)
	}
	return out
}

// The node stores rows directly from a host pool.
func TestHostRegion(t *testing.T) {
	t.Parallel()

	node := startDaemon(t, func(*config.Config) {})
	cfg := localDaemonConfig(node)
	cfg.Fences = true
	c := openClient(t, cfg)
	ns, pool := registerNamespace(t, c), newHostPool(t)
	region, err := c.RegisterRegion(t.Context(), pool.regionRequest(ns))
	if err != nil {
		t.Fatal(err)
	}

	// Store six blocks from scattered rows.
	hashes := chain(1, 6)
	rows := []int{3, 0, 11, 7, 8, 1}
	for i, hash := range hashes {
		pool.fillRow(rows[i], hash)
	}

	out := pool.commitRows(c, ns, region, hashes, rows, client.CommitOptions{})
	if out[0] != client.OutcomeCommitted || out[5] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, want all committed", out)
	}

	checkStored(t, c, ns, hashes)

	// Rows cancelled through the abort fence are not stored.
	fences, err := c.Fences(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer fences.Close()

	const abortSlot = 5
	abortableHashes := chain(2, 2)
	pool.fillRow(3, abortableHashes[0])
	pool.fillRow(4, abortableHashes[1])
	abortable := client.CommitOptions{AbortFence: fences.At(abortSlot, 1)}
	out = pool.commitRows(c, ns, region, abortableHashes, []int{3, 4}, abortable)
	if out[1] != client.OutcomeCommitted {
		t.Errorf("commit before the abort fence is reached = %v, want committed", out)
	}

	fences.Signal(abortSlot, 1)
	out = pool.commitRows(c, ns, region, chain(3, 2), []int{3, 4}, abortable)
	if out[0] != client.OutcomeNotReached || out[1] != client.OutcomeNotReached {
		t.Errorf("commit after the abort fence is reached = %v, want not reached", out)
	}

	if p, err := c.Lookup(t.Context(), ns, chain(3, 2), paging.PartSet{}); err != nil || p.UsableBlocks != 0 {
		t.Errorf("Lookup of the cancelled rows = %+v, %v; want no blocks", p, err)
	}

	// Truncating the file fails only the affected rows.
	const truncatedSize = 6 * hostRowBytes
	if err := pool.Truncate(truncatedSize); err != nil {
		t.Fatal(err)
	}

	out = pool.commitRows(c, ns, region, chain(4, 2), []int{1, 9}, client.CommitOptions{})
	if out[0] != client.OutcomeCommitted || out[1] != client.OutcomeNotReached {
		t.Errorf("commit with a row past the end of the file = %v, want committed and not reached", out)
	}

	if m := node.Metrics().Hierarchy; m.GatherErrors != 3 {
		t.Errorf("%d rows could not be read, want 3", m.GatherErrors)
	}
}

// A region does not survive a restart of the node, and can be registered again.
func TestHostRegionAfterARestart(t *testing.T) {
	t.Parallel()

	var cfg config.Config
	node := startDaemon(t, func(initial *config.Config) { cfg = *initial })
	c := openClient(t, localDaemonConfig(node))
	ns, pool := registerNamespace(t, c), newHostPool(t)
	region, err := c.RegisterRegion(t.Context(), pool.regionRequest(ns))
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 3)
	rows := []int{0, 1, 2}
	for i, hash := range hashes {
		pool.fillRow(rows[i], hash)
	}

	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	servertest.Start(t, cfg, servertest.Drivers())
	if err := c.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}

	request := client.ReserveRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: rows}
	if _, err := c.Reserve(t.Context(), request); err == nil {
		t.Error("a region survived the restart")
	}
	testutil.Eventually(t, "the region to be registered again", func() bool {
		region, err = c.RegisterRegion(t.Context(), pool.regionRequest(ns))
		return err == nil
	})
	pool.commitRows(c, ns, region, hashes, rows, client.CommitOptions{})
	checkStored(t, c, ns, hashes)
}

// WriteBlocks reads the right region block for each row when it splits a request into batches.
func TestWriteBlocksFromARegionInSeveralBatches(t *testing.T) {
	t.Parallel()

	c := openClient(t, localDaemonConfig(startDaemon(t, nil)))
	ns, pool := registerNamespace(t, c), newHostPool(t)
	region, err := c.RegisterRegion(t.Context(), pool.regionRequest(ns))
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 2)
	for row, hash := range hashes {
		pool.fillRow(row, hash)
	}

	// Repeating the first block pushes the second one into a later batch.
	const repeats = 2000
	request := client.ReserveRequest{
		Namespace: ns,
		Hashes:    append(slices.Repeat(hashes[:1], repeats), hashes[1]),
		Region:    region,
		Blocks:    append(make([]int, repeats), 1),
	}
	if _, err := c.WriteBlocks(t.Context(), request, client.CommitOptions{}, nil); err != nil {
		t.Fatal(err)
	}
	checkStored(t, c, ns, hashes)
}

// checkStored fails the test unless the node has the expected pages of all the blocks.
func checkStored(t *testing.T, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	lease := mustFetch(t, c, ns, hashes)
	err := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context()))
	if err != nil || lease.UsableBlocks != len(hashes) {
		t.Errorf("got %d usable blocks, want %d; error: %v", lease.UsableBlocks, len(hashes), err)
	}
}

// Repeatedly truncating and restoring the file during copies must not crash the node or fail a
// call.
func TestHostRegionTruncatedDuringCopy(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(*config.Config) {})
	c := openClient(t, localDaemonConfig(n))
	ns, pool := registerNamespace(t, c), newHostPool(t)
	region, err := c.RegisterRegion(t.Context(), pool.regionRequest(ns))
	if err != nil {
		t.Fatal(err)
	}

	truncateAndRestore := func() {
		err := errors.Join(pool.Truncate(0), pool.Truncate(hostBlocks*hostRowBytes))
		if err != nil {
			t.Error(err)
		}
	}

	var truncator sync.WaitGroup
	stop := make(chan struct{})
	truncator.Go(func() {
		for {
			select {
			case <-stop:
				return
			default:
				truncateAndRestore()
			}
		}
	})

	for i := range 200 {
		pool.commitRows(c, ns, region, chain(2+i, 2), []int{10, 11}, client.CommitOptions{})
	}

	close(stop)
	truncator.Wait()

	// The region still works once the file is left alone.
	hashes := chain(1, 1)
	pool.fillRow(0, hashes[0])
	pool.commitRows(c, ns, region, hashes, []int{0}, client.CommitOptions{})
	checkStored(t, c, ns, hashes)
}

// A host region must be a readable shared-memory file that is large enough for its blocks.
func TestHostRegionRefused(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(*config.Config) {})
	c := openClient(t, localDaemonConfig(n))
	ns, pool := registerNamespace(t, c), newHostPool(t)
	diskFile, err := os.Create(filepath.Join(t.TempDir(), "rows"))
	if err != nil {
		t.Fatal(err)
	}
	defer diskFile.Close()

	if err := diskFile.Truncate(hostBlocks * hostRowBytes); err != nil {
		t.Fatal(err)
	}

	pipe, pipeWriter, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer pipe.Close()
	defer pipeWriter.Close()

	fdPath := "/proc/self/fd/" + strconv.Itoa(int(pool.Fd()))
	writeOnly, err := os.OpenFile(fdPath, os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer writeOnly.Close()

	for name, mutate := range map[string]func(r *client.RegionRequest){
		"file on disk":    func(r *client.RegionRequest) { r.File = diskFile },
		"pipe":            func(r *client.RegionRequest) { r.File = pipe },
		"write-only":      func(r *client.RegionRequest) { r.File = writeOnly },
		"wrong length":    func(r *client.RegionRequest) { r.Bytes += hostRowBytes },
		"too many blocks": func(r *client.RegionRequest) { r.Blocks++ },
	} {
		bad := pool.regionRequest(ns)
		mutate(&bad)
		var fs syscall.Statfs_t
		if bad.File == diskFile && syscall.Fstatfs(int(diskFile.Fd()), &fs) == nil && fs.Type == tmpfsMagic {
			t.Log("skipping the file on disk: the temporary directory is a tmpfs")
			continue
		}
		_, err := c.RegisterRegion(t.Context(), bad)
		if !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("%s: got %v, want ErrInvalid or ErrIncompatible", name, err)
		}
	}
}
