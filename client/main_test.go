package client_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// testParts is the number of parts in testNamespace.
const testParts = 2

// testNamespace has two parts of different sizes, to catch readers that mix up columns.
func testNamespace() paging.Namespace {
	return paging.Namespace{Layout: paging.Layout{
		Model: "test/model", DType: "bf16", KVDType: "bf16", Attention: "gqa",
		Layers: 2, KVHeads: 2, HeadDim: 64, EngineLayout: "test/LBNHC",
		TP: 1, PP: 1, CP: 1, HashAlgorithm: "test/counter", BlockTokens: 16,
		Parts: []paging.Part{
			{Name: "kv", PageBytes: 16 << 10, BlocksPerPage: 1},
			{Name: "index", PageBytes: 4096, BlocksPerPage: 1},
		},
	}}
}

// chain returns the first n block hashes of the test prompt with the given ID. Different IDs share
// no blocks.
func chain(id, n int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, n)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(id))
		binary.LittleEndian.PutUint64(hashes[i][8:], uint64(i))
	}
	return hashes
}

// fillPage fills dst with the expected contents of a page, derived from its block hash and part.
func fillPage(hash paging.BlockHash, part int, dst []byte) {
	seed := binary.LittleEndian.Uint64(hash[:])<<32 ^ binary.LittleEndian.Uint64(hash[8:])<<8 ^ uint64(part)

	// Generate one period of pseudo-random bytes and repeat it. The period divides no slot or chunk
	// size, so that shifted data is detected.
	const period = 1016
	for i := 0; i+8 <= min(period, len(dst)); i += 8 {
		seed = seed*6364136223846793005 + 1442695040888963407
		binary.LittleEndian.PutUint64(dst[i:], seed)
	}
	for n := period; n < len(dst); n *= 2 {
		copy(dst[n:], dst[:n])
	}
}

// checkPage returns an error unless page holds what fillPage writes.
func checkPage(hash paging.BlockHash, part int, page []byte) error {
	want := make([]byte, len(page))
	fillPage(hash, part, want)
	if string(want) != string(page) {
		return fmt.Errorf("page of block %s part %d has wrong contents", hash.Short(), part)
	}
	return nil
}

// openClient creates a client that is closed when the test ends.
func openClient(t testing.TB, cfg client.Config) *client.Client {
	t.Helper()
	c, err := client.Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return c
}

// localConfig returns a local config with timeouts long enough for a heavily loaded machine.
func localConfig(n *fakeNode) client.Config {
	return client.Config{
		Socket:       n.socket,
		Engine:       "test",
		StallTimeout: 20 * time.Second,
		CallTimeout:  time.Minute,
		DialTimeout:  time.Minute,
	}
}

// registerNamespace registers testNamespace and returns its ID.
func registerNamespace(t testing.TB, c *client.Client) paging.NamespaceID {
	t.Helper()
	id, err := c.RegisterNamespace(t.Context(), testNamespace())
	if err != nil {
		t.Fatal(err)
	}
	return id
}

// mustWrite stores blocks with their expected contents and fails the test if one is not stored.
func mustWrite(t testing.TB, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	if err := tryWriteBlocks(t.Context(), c, ns, hashes); err != nil {
		t.Fatal(err)
	}
}

// tryWriteBlocks is like mustWrite but returns an error.
func tryWriteBlocks(ctx context.Context, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) error {
	outcomes, err := c.WriteBlocks(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes}, client.CommitOptions{},
		func(row, part int, dst []byte) error {
			fillPage(hashes[row], part, dst)
			return nil
		})
	if err != nil {
		return err
	}

	for i, o := range outcomes {
		if !o.Stored() {
			return fmt.Errorf("block %d: %v", i, o)
		}
	}
	return nil
}

// mustFetch leases the longest stored prefix of hashes and fails the test on error.
func mustFetch(t testing.TB, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) *client.Lease {
	t.Helper()
	lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
	if err != nil {
		t.Fatal(err)
	}
	return lease
}

// verifyLease checks the contents of every page of the lease's usable prefix. parts is the number
// of pages per block.
func verifyLease(lease *client.Lease, hashes []paging.BlockHash, parts int) error {
	for row := range lease.UsableBlocks {
		for part := range parts {
			view, ok := lease.Page(row, part)
			if !ok {
				return fmt.Errorf("no page at row %d part %d: %w", row, part, lease.Err())
			}
			err := checkPage(hashes[row], part, view.Bytes())
			if closeErr := view.Close(); closeErr != nil {
				return closeErr
			}
			if err != nil {
				return err
			}
		}
	}
	return nil
}
