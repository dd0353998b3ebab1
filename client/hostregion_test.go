package client_test

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/node/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// hostPool simulates an engine's KV cache in host memory: a shared-memory file with one row per
// block. The page of part 0 is split in two, with one piece at the start of each half of the row.
// The page of part 1 follows the first piece.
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
		Host:      true,
		Bytes:     hostBlocks * hostRowBytes,
		Blocks:    hostBlocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: hostRowBytes, Pieces: 2, PieceStride: hostRowBytes / 2},
			{Part: 1, Offset: kvPageBytes / 2, BlockStride: hostRowBytes},
		},
	}
}

// pieces returns the sections of the file that hold a page.
func (pool hostPool) pieces(row, part int) []*io.SectionReader {
	offset := int64(row * hostRowBytes)
	if part == 1 {
		return []*io.SectionReader{io.NewSectionReader(pool, offset+kvPageBytes/2, indexPageBytes)}
	}
	return []*io.SectionReader{io.NewSectionReader(pool, offset, kvPageBytes/2),
		io.NewSectionReader(pool, offset+hostRowBytes/2, kvPageBytes/2)}
}

// fillRow writes the expected pages of a block into a row.
func (pool hostPool) fillRow(row int, hash paging.BlockHash) {
	pool.t.Helper()
	for part, size := range []int{kvPageBytes, indexPageBytes} {
		page := make([]byte, size)
		fillPage(hash, part, page)
		for _, piece := range pool.pieces(row, part) {
			_, offset, n := piece.Outer()
			if _, err := pool.WriteAt(page[:n], offset); err != nil {
				pool.t.Fatal(err)
			}
			page = page[n:]
		}
	}
}

// checkRow fails the test unless a row holds the expected pages of a block.
func (pool hostPool) checkRow(row int, hash paging.BlockHash) {
	pool.t.Helper()
	for part := range 2 {
		var page []byte
		for _, piece := range pool.pieces(row, part) {
			b, err := io.ReadAll(piece)
			if err != nil {
				pool.t.Fatal(err)
			}
			page = append(page, b...)
		}
		if err := checkPage(hash, part, page); err != nil {
			pool.t.Errorf("row %d: %v", row, err)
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

// A node without a device copies rows directly into and out of a host pool.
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

	lease := mustFetch(t, c, ns, hashes)
	readErr := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context()))
	if readErr != nil || lease.UsableBlocks != 6 {
		t.Errorf("got %d usable blocks, want 6; error: %v", lease.UsableBlocks, readErr)
	}

	// Fetch seven blocks, of which six are stored, into other rows.
	dstRows := []int{4, 5, 6, 9, 10, 2, 0}
	got, err := c.FetchInto(t.Context(), client.FetchIntoRequest{
		Namespace: ns,
		Hashes:    chain(1, 7),
		Region:    region,
		Blocks:    dstRows,
		Timeout:   20 * time.Second,
	})
	if err != nil || got.UsableBlocks != 6 || len(got.Misses) != 1 {
		t.Fatalf("FetchInto = %+v, %v; want 6 blocks and one miss range", got, err)
	}

	for i, hash := range hashes {
		pool.checkRow(dstRows[i], hash)
	}

	pool.checkRow(0, hashes[1]) // a missing block leaves its row untouched

	_, err = c.FetchInto(t.Context(),
		client.FetchIntoRequest{Namespace: ns, Hashes: hashes[:3], Region: region, Blocks: []int{5, 2, 5}})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("duplicate destination row: got %v, want ErrInvalid", err)
	}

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

	// Truncating the file fails only the affected rows, and the node must not extend it.
	const truncatedSize = 6 * hostRowBytes
	if err := pool.Truncate(truncatedSize); err != nil {
		t.Fatal(err)
	}

	got, err = c.FetchInto(t.Context(),
		client.FetchIntoRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: dstRows[:6]})
	wantMisses := []client.MissRange{{Block: 2, Count: 4, Reason: client.ReasonIO}}
	if err != nil || got.UsableBlocks != 2 || len(got.Tiers) != 2 || !slices.Equal(got.Misses, wantMisses) {
		t.Errorf("FetchInto a truncated file = %+v, %v; want 2 blocks, then I/O misses", got, err)
	}

	pool.checkRow(dstRows[0], hashes[0])
	pool.checkRow(dstRows[1], hashes[1])
	if st, err := pool.Stat(); err != nil || st.Size() != truncatedSize {
		t.Errorf("the file has %d bytes after the fetch, want %d: %v", st.Size(), truncatedSize, err)
	}
	out = pool.commitRows(c, ns, region, chain(4, 2), []int{1, 9}, client.CommitOptions{})
	if out[0] != client.OutcomeCommitted || out[1] != client.OutcomeNotReached {
		t.Errorf("commit with a row past the end of the file = %v, want committed and not reached", out)
	}

	if m := node.Metrics().Hierarchy; m.GatherErrors != 3 {
		t.Errorf("%d rows could not be read, want 3", m.GatherErrors)
	}
	if err := region.Unregister(t.Context()); err != nil {
		t.Error(err)
	}
}

// After a restart, rows load from disk into the newly registered region.
func TestHostRegionAfterARestart(t *testing.T) {
	t.Parallel()

	var cfg config.Config
	node := startDaemon(t, func(initial *config.Config) {
		initial.Dir = filepath.Join(filepath.Dir(initial.Socket), "data")
		initial.NVMeBytes = 64 << 20
		cfg = *initial
	})

	c := openClient(t, localDaemonConfig(node))
	ns, pool := registerNamespace(t, c), newHostPool(t)
	region, err := c.RegisterRegion(t.Context(), pool.regionRequest(ns))
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 3)
	rows := []int{0, 1, 2}
	dstRows := []int{7, 9, 8}
	for i, hash := range hashes {
		pool.fillRow(rows[i], hash)
	}

	out := pool.commitRows(c, ns, region, hashes, rows, client.CommitOptions{Durable: true})
	if out[0] != client.OutcomeCommitted || out[2] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, want all committed", out)
	}

	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	servertest.Start(t, cfg, servertest.Drivers())
	if err := c.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}

	request := client.FetchIntoRequest{
		Namespace: ns,
		Hashes:    hashes,
		Region:    region,
		Blocks:    dstRows,
		Timeout:   20 * time.Second,
	}

	if _, err := c.FetchInto(t.Context(), request); err == nil {
		t.Error("a region survived the restart")
	}
	if request.Region, err = c.RegisterRegion(t.Context(), pool.regionRequest(ns)); err != nil {
		t.Fatal(err)
	}
	got, err := c.FetchInto(t.Context(), request)
	if err != nil || got.UsableBlocks != 3 || got.Tiers[0] != client.TierNVMe {
		t.Fatalf("FetchInto = %+v, %v; want 3 blocks from NVMe", got, err)
	}

	for i, hash := range hashes {
		pool.checkRow(dstRows[i], hash)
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

	hashes := chain(1, 8)
	rows := []int{0, 1, 2, 3, 4, 5, 6, 7}
	mustWrite(t, c, ns, hashes)
	request := client.FetchIntoRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: rows}
	truncateAndRestore := func() {
		err := errors.Join(pool.Truncate(0), pool.Truncate(hostBlocks*hostRowBytes),
			shm.Allocate(t.Context(), pool.File, hostBlocks*hostRowBytes))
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

	partialCopies := 0
	for i := range 200 {
		got, err := c.FetchInto(t.Context(), request)
		if err != nil {
			t.Fatal(err)
		}
		if got.UsableBlocks < len(hashes) {
			partialCopies++
		}
		pool.commitRows(c, ns, region, chain(2+i, 2), []int{10, 11}, client.CommitOptions{})
	}

	close(stop)
	truncator.Wait()
	truncateAndRestore()
	if got, err := c.FetchInto(t.Context(), request); err != nil || got.UsableBlocks != len(hashes) {
		t.Errorf("FetchInto after restoring the file = %+v, %v; want all blocks", got, err)
	}

	for i, hash := range hashes {
		pool.checkRow(rows[i], hash)
	}
	t.Logf("%d of 200 copies hit a truncated file", partialCopies)
}

// A host region must be a writable shared-memory file that is large enough for its blocks.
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
	readOnly, err := os.Open(fdPath)
	if err != nil {
		t.Fatal(err)
	}
	defer readOnly.Close()

	appendOnly, err := os.OpenFile(fdPath, os.O_RDWR|os.O_APPEND, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer appendOnly.Close()

	for name, mutate := range map[string]func(r *client.RegionRequest){
		"file on disk":    func(r *client.RegionRequest) { r.File = diskFile },
		"pipe":            func(r *client.RegionRequest) { r.File = pipe },
		"read-only":       func(r *client.RegionRequest) { r.File = readOnly },
		"append mode":     func(r *client.RegionRequest) { r.File = appendOnly },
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

	region, err := c.RegisterRegion(t.Context(), pool.regionRequest(ns))
	if err != nil {
		t.Fatal(err)
	}
	_, err = c.Reserve(t.Context(), client.ReserveRequest{
		Namespace: ns,
		Hashes:    chain(1, 1),
		Region:    region,
		Blocks:    []int{1},
		Tier:      client.TierHBM,
	})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("HBM reservation from a host region: got %v, want ErrInvalid", err)
	}

	if err := region.Unregister(t.Context()); err != nil { // the rejected Reserve holds no reference
		t.Error(err)
	}
}
