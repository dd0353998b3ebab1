package client_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/tier"
)

// If the only copy of a multi-block page is corrupt, the prefix ends before the first block that it
// covers.
func TestFetchIntoStopsBeforeCorruptMultiBlockPage(t *testing.T) {
	t.Parallel()

	device := new(recordingHBM)
	_, cfg := startWithWrappedHBM(t, &device.HBM, device)
	c := openClient(t, cfg)
	const blocks, kvPageBytes, indexPageBytes, blocksPerPage = 8, 16 << 10, 4096, 4
	namespace := testNamespace()
	namespace.Layout.Parts[1].BlocksPerPage = blocksPerPage
	ns, err := c.RegisterNamespace(t.Context(), namespace)
	if err != nil {
		t.Fatal(err)
	}

	mem, file := engineMemory(t, blocks*(kvPageBytes+indexPageBytes))
	region, err := c.RegisterRegion(t.Context(), client.RegionRequest{
		Namespace: ns,
		File:      file,
		Bytes:     mem.Size(),
		Blocks:    blocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: kvPageBytes},
			{Part: 1, Offset: blocks * kvPageBytes, BlockStride: indexPageBytes},
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	// Commit eight blocks from the region. Part 1 has one page per four blocks.
	hashes := chain(1, blocks)
	blockIDs := []int{0, 1, 2, 3, 4, 5, 6, 7}
	for i, hash := range hashes {
		fillPage(hash, 0, mem.Bytes()[i*kvPageBytes:][:kvPageBytes])
		fillPage(hash, 1, mem.Bytes()[blocks*kvPageBytes+i*indexPageBytes:][:indexPageBytes])
	}

	reservation, err := c.Reserve(t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: blockIDs})
	if err != nil {
		t.Fatal(err)
	}
	if out, err := reservation.Commit(t.Context(), client.CommitOptions{}); err != nil || !out[blocks-1].Stored() {
		t.Fatalf("Commit = %v, %v; want all stored", out, err)
	}

	lastPage := device.Bytes(device.committedRefs[len(device.committedRefs)-1], indexPageBytes)
	if err := checkPage(hashes[blocks-1], 1, lastPage); err != nil {
		t.Fatal(err)
	}

	// Pin the blocks in HBM, and write other blocks until their copies in RAM have been evicted.
	lease := fetchToHBM(t, c, ns, hashes)
	adminClient, err := admin.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer adminClient.Close()

	fillerNS, promptID := registerNamespace(t, c), 100
	testutil.Eventually(t, "the blocks are on the device only", func() bool {
		mustWrite(t, c, fillerNS, chain(promptID, 200))
		promptID++
		return !slices.ContainsFunc(hashes, func(hash paging.BlockHash) bool {
			b, err := adminClient.Block(t.Context(), hash.String(), false /* verify */)
			if err != nil {
				t.Fatal(err)
			}
			return !slices.Equal(b.Block.Tiers, []kvtierv1.Tier{kvtierv1.Tier_TIER_HBM})
		})
	})

	if err := lease.Release(t.Context()); err != nil {
		t.Fatal(err)
	}

	// Corrupt the page that covers the last four blocks. Only the first four can still be fetched.
	lastPage[100] ^= 1
	clear(mem.Bytes())
	got, err := c.FetchInto(t.Context(), client.FetchIntoRequest{
		Namespace: ns,
		Hashes:    hashes,
		Region:    region,
		Blocks:    blockIDs,
		Timeout:   20 * time.Second,
	})
	if err != nil || got.UsableBlocks != blocksPerPage {
		t.Fatalf("FetchInto = %+v, %v; want %d blocks", got, err, blocksPerPage)
	}

	// A multi-block page is stored with the last block that it covers.
	indexPage := mem.Bytes()[blocks*kvPageBytes+(blocksPerPage-1)*indexPageBytes:][:indexPageBytes]
	errs := []error{checkPage(hashes[blocksPerPage-1], 1, indexPage)}
	for i, hash := range hashes[:blocksPerPage] {
		errs = append(errs, checkPage(hash, 0, mem.Bytes()[i*kvPageBytes:][:kvPageBytes]))
	}

	if err := errors.Join(errs...); err != nil {
		t.Error(err)
	}
}

// corruptingHBM is an HBM tier that corrupts one RAM page while copying pages to an engine.
type corruptingHBM struct {
	attach.HBM
	page int // index in the batch of the page to corrupt, or -1 once that is done
}

func (d *corruptingHBM) Scatter(pages []tier.Page, refs []tier.Ref, host [][]byte, to [][]tier.Span, errs []error) {
	if d.page >= 0 {
		host[d.page][100] ^= 1
		d.page = -1
	}
	d.HBM.Scatter(pages, refs, host, to, errs)
}

// The prefix ends before a block that is corrupt in RAM, and that block is not served again.
func TestFetchIntoStopsBeforeCorruptPage(t *testing.T) {
	t.Parallel()

	device := &corruptingHBM{page: 3}
	_, cfg := startWithWrappedHBM(t, &device.HBM, device)
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 6)
	mustWrite(t, c, ns, hashes)
	mem, file := engineMemory(t, int64(len(hashes))*kvPageBytes)
	region, err := c.RegisterRegion(t.Context(), client.RegionRequest{
		Namespace: ns,
		File:      file,
		Bytes:     mem.Size(),
		Blocks:    len(hashes),
		Parts:     []client.RegionPart{{BlockStride: kvPageBytes}},
	})
	if err != nil {
		t.Fatal(err)
	}

	request := client.FetchIntoRequest{Namespace: ns, Hashes: hashes, Region: region, Blocks: []int{0, 1, 2, 3, 4, 5}}
	for _, reason := range []client.Reason{client.ReasonCorrupt, client.ReasonNotFound} {
		got, err := c.FetchInto(t.Context(), request)
		if err != nil || got.UsableBlocks != 3 || got.Misses[0].Reason != reason || got.Misses[0].Block != 3 {
			t.Errorf("FetchInto = %+v, %v; want 3 blocks, then %v", got, err, reason)
		}
	}
}
