package client_test

import (
	"errors"
	"io"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// hostRows simulates an engine's host pool: a shared-memory file with one row per block. The first
// part is split into two padded pieces.
type hostRows struct {
	*os.File
	t testing.TB
}

const (
	hostBlocks = 12
	hostRow    = 32 << 10
	part0      = 16 << 10
	part1      = 4096
	tmpfs      = 0x01021994 // magic number of the file system
)

func newHostRows(t testing.TB) hostRows {
	t.Helper()
	f, err := os.CreateTemp("/dev/shm", "kvtier-test-rows")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = f.Close() })
	if err := errors.Join(os.Remove(f.Name()), f.Truncate(hostBlocks*hostRow)); err != nil {
		t.Fatal(err)
	}
	return hostRows{f, t}
}

func (h hostRows) request(ns paging.NamespaceID) client.RegionRequest {
	return client.RegionRequest{
		Namespace: ns,
		File:      h.File,
		Host:      true,
		Bytes:     hostBlocks * hostRow,
		Blocks:    hostBlocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: hostRow, Pieces: 2, PieceStride: hostRow / 2},
			{Part: 1, Offset: part0 / 2, BlockStride: hostRow},
		},
	}
}

// pieces returns the sections of the file that hold a page.
func (h hostRows) pieces(row, part int) []*io.SectionReader {
	offset := int64(row * hostRow)
	if part == 1 {
		return []*io.SectionReader{io.NewSectionReader(h, offset+part0/2, part1)}
	}
	return []*io.SectionReader{io.NewSectionReader(h, offset, part0/2),
		io.NewSectionReader(h, offset+hostRow/2, part0/2)}
}

func (h hostRows) fill(row int, hash paging.BlockHash) {
	h.t.Helper()
	for part, size := range []int{part0, part1} {
		page := make([]byte, size)
		fillPage(hash, part, page)
		for _, piece := range h.pieces(row, part) {
			_, offset, n := piece.Outer()
			if _, err := h.WriteAt(page[:n], offset); err != nil {
				h.t.Fatal(err)
			}
			page = page[n:]
		}
	}
}

func (h hostRows) check(row int, hash paging.BlockHash) {
	h.t.Helper()
	for part := range 2 {
		var page []byte
		for _, piece := range h.pieces(row, part) {
			b, err := io.ReadAll(piece)
			if err != nil {
				h.t.Fatal(err)
			}
			page = append(page, b...)
		}
		if err := checkPage(hash, part, page); err != nil {
			h.t.Errorf("row %d: %v", row, err)
		}
	}
}

// store commits rows that hold the blocks.
func (h hostRows) store(
	c *client.Client,
	ns paging.NamespaceID,
	region *client.Region,
	hashes []paging.BlockHash,
	rows []int,
	o client.CommitOptions,
) []client.Outcome {
	h.t.Helper()
	reservation, err := c.Reserve(h.t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: rows})
	if err != nil {
		h.t.Fatal(err)
	}

	out, err := reservation.Commit(h.t.Context(), o)
	if err != nil {
		h.t.Fatal(err)
	}
	return out
}

// A node without a device copies rows directly into and out of a host pool.
func TestHostRegion(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(*config.Config) {})
	cfg := daemonConfigs(n)[false]
	cfg.Fences = true
	c := open(t, cfg)
	ns, h := register(t, c), newHostRows(t)
	region, err := c.RegisterRegion(t.Context(), h.request(ns))
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 6)
	rows := []int{3, 0, 11, 7, 8, 1}
	for i, hash := range hashes {
		h.fill(rows[i], hash)
	}

	out := h.store(c, ns, region, hashes, rows, client.CommitOptions{})
	if out[0] != client.OutcomeCommitted || out[5] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, want all committed", out)
	}

	lease := fetch(t, c, ns, hashes)
	if err := errors.Join(readAll(lease, hashes, 2), lease.Release(t.Context())); err != nil || lease.Usable != 6 {
		t.Errorf("got %d usable blocks, want 6; error: %v", lease.Usable, err)
	}

	dstRows := []int{4, 5, 6, 9, 10, 2, 0}
	got, err := c.FetchInto(
		t.Context(),
		client.FetchIntoRequest{
			Namespace: ns,
			Hashes:    chain(1, 7),
			Region:    region,
			Blocks:    dstRows,
			Timeout:   20 * time.Second,
		},
	)
	if err != nil || got.Usable != 6 || len(got.Misses) != 1 {
		t.Fatalf("FetchInto = %+v, %v; want 6 blocks and one miss range", got, err)
	}

	for i, hash := range hashes {
		h.check(dstRows[i], hash)
	}

	h.check(0, hashes[1]) // a missing block leaves its row untouched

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

	late := chain(2, 2)
	h.fill(3, late[0])
	h.fill(4, late[1])
	if out := h.store(c, ns, region, late, []int{3, 4},
		client.CommitOptions{AbortFence: fences.At(5, 1)}); out[1] != client.OutcomeCommitted {
		t.Errorf("rows with an unreached fence: %v", out)
	}

	fences.Raise(5, 1)
	if out := h.store(c, ns, region, chain(3, 2), []int{3, 4},
		client.CommitOptions{AbortFence: fences.At(5, 1)}); out[0] != client.OutcomeNotReached ||
		out[1] != client.OutcomeNotReached {
		t.Errorf("cancelled rows: %v", out)
	}

	if p, err := c.Lookup(t.Context(), ns, chain(3, 2), paging.PartSet{}); err != nil || p.Usable != 0 {
		t.Errorf("Lookup of the cancelled rows = %+v, %v; want no blocks", p, err)
	}

	// Truncating the file fails only the affected rows, and the node must not extend it.
	const truncatedSize = 6 * hostRow
	if err := h.Truncate(truncatedSize); err != nil {
		t.Fatal(err)
	}

	got, err = c.FetchInto(t.Context(),
		client.FetchIntoRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: dstRows[:6]})
	if err != nil || got.Usable != 2 || len(got.Tiers) != 2 || len(got.Misses) != 1 ||
		got.Misses[0] != (client.MissRange{Block: 2, Count: 4, Reason: client.ReasonIO}) {
		t.Errorf("fetch into a truncated file: %+v, %v", got, err)
	}

	h.check(dstRows[0], hashes[0])
	h.check(dstRows[1], hashes[1])
	if st, err := h.Stat(); err != nil || st.Size() != truncatedSize {
		t.Errorf("the file has %d bytes now, and had %d: %v", st.Size(), truncatedSize, err)
	}
	if out := h.store(c, ns, region, chain(4, 2), []int{1, 9},
		client.CommitOptions{}); out[0] != client.OutcomeCommitted ||
		out[1] != client.OutcomeNotReached {
		t.Errorf("a row beyond the end: %v", out)
	}

	if m := n.Metrics().Hierarchy; m.GatherErrors != 3 {
		t.Errorf("%d rows could not be read, want 3", m.GatherErrors)
	}
	if err := region.Drop(t.Context()); err != nil {
		t.Error(err)
	}
}

// After a restart, rows load from disk into the newly registered region.
func TestHostRegionAfterARestart(t *testing.T) {
	t.Parallel()

	var cfg config.Config
	n := startDaemon(t, func(c *config.Config) {
		c.Dir = filepath.Join(filepath.Dir(c.Socket), "data")
		c.NVMeBytes = 64 << 20
		cfg = *c
	})

	c := open(t, daemonConfigs(n)[false])
	ns, h := register(t, c), newHostRows(t)
	region, err := c.RegisterRegion(t.Context(), h.request(ns))
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 3)
	rows := []int{0, 1, 2}
	dstRows := []int{7, 9, 8}
	for i, hash := range hashes {
		h.fill(rows[i], hash)
	}

	out := h.store(c, ns, region, hashes, rows, client.CommitOptions{Durable: true})
	if out[0] != client.OutcomeCommitted || out[2] != client.OutcomeCommitted {
		t.Fatalf("Commit = %v, want all committed", out)
	}

	if err := n.Stop(); err != nil {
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
	if request.Region, err = c.RegisterRegion(t.Context(), h.request(ns)); err != nil {
		t.Fatal(err)
	}
	if got, err := c.FetchInto(t.Context(), request); err != nil || got.Usable != 3 || got.Tiers[0] != client.TierNVMe {
		t.Fatalf("FetchInto = %+v, %v; want 3 blocks from NVMe", got, err)
	}

	for i, hash := range hashes {
		h.check(dstRows[i], hash)
	}
}

// Repeatedly truncating and restoring the file during copies must not crash the node or fail a
// call.
func TestHostRegionTruncatedDuringCopy(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(*config.Config) {})
	c := open(t, daemonConfigs(n)[false])
	ns, h := register(t, c), newHostRows(t)
	region, err := c.RegisterRegion(t.Context(), h.request(ns))
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 8)
	rows := []int{0, 1, 2, 3, 4, 5, 6, 7}
	write(t, c, ns, hashes)
	request := client.FetchIntoRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: rows}
	repair := func() {
		err := errors.Join(h.Truncate(0), h.Truncate(hostBlocks*hostRow),
			shm.Allocate(t.Context(), h.File, hostBlocks*hostRow))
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
				repair()
			}
		}
	})

	truncated := 0
	for i := range 200 {
		got, err := c.FetchInto(t.Context(), request)
		if err != nil {
			t.Fatal(err)
		}
		if got.Usable < len(hashes) {
			truncated++
		}
		h.store(c, ns, region, chain(2+i, 2), []int{10, 11}, client.CommitOptions{})
	}

	close(stop)
	truncator.Wait()
	repair()
	if got, err := c.FetchInto(t.Context(), request); err != nil || got.Usable != len(hashes) {
		t.Errorf("after restoring the file: %+v, %v", got, err)
	}

	for i, hash := range hashes {
		h.check(rows[i], hash)
	}
	t.Logf("%d of 200 copies hit a truncated file", truncated)
}

func TestHostRegionRefused(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(*config.Config) {})
	c := open(t, daemonConfigs(n)[false])
	ns, h := register(t, c), newHostRows(t)
	disk, err := os.Create(filepath.Join(t.TempDir(), "rows"))
	if err != nil {
		t.Fatal(err)
	}
	defer disk.Close()

	if err := disk.Truncate(hostBlocks * hostRow); err != nil {
		t.Fatal(err)
	}

	pipe, other, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer pipe.Close()
	defer other.Close()

	fdPath := "/proc/self/fd/" + strconv.Itoa(int(h.Fd()))
	readOnly, err := os.Open(fdPath)
	if err != nil {
		t.Fatal(err)
	}
	defer readOnly.Close()

	appended, err := os.OpenFile(fdPath, os.O_RDWR|os.O_APPEND, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer appended.Close()

	for name, mutate := range map[string]func(r *client.RegionRequest){
		"file on disk":    func(r *client.RegionRequest) { r.File = disk },
		"pipe":            func(r *client.RegionRequest) { r.File = pipe },
		"read-only":       func(r *client.RegionRequest) { r.File = readOnly },
		"append mode":     func(r *client.RegionRequest) { r.File = appended },
		"wrong length":    func(r *client.RegionRequest) { r.Bytes += hostRow },
		"too many blocks": func(r *client.RegionRequest) { r.Blocks++ },
	} {
		bad := h.request(ns)
		mutate(&bad)
		var fs syscall.Statfs_t
		if bad.File == disk && syscall.Fstatfs(int(disk.Fd()), &fs) == nil && fs.Type == tmpfs {
			t.Log("the temporary directory is in memory here")
			continue
		}
		_, err := c.RegisterRegion(t.Context(), bad)
		if !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("%s: got %v, want ErrInvalid or ErrIncompatible", name, err)
		}
	}

	region, err := c.RegisterRegion(t.Context(), h.request(ns))
	if err != nil {
		t.Fatal(err)
	}
	_, err = c.Reserve(
		t.Context(),
		client.ReserveRequest{
			Namespace: ns,
			Hashes:    chain(1, 1),
			Region:    region,
			Blocks:    []int{1},
			Tier:      client.TierHBM,
		},
	)
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("HBM reservation from a host region: got %v, want ErrInvalid", err)
	}

	if err := region.Drop(t.Context()); err != nil { // the rejected Reserve holds no reference
		t.Error(err)
	}
}
