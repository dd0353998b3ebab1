package server_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// This file holds the helpers that most tests in this package share, and a basic write and read
// test.

// longTimeout is a timeout that no test reaches. An operation that wrongly waits for it fails the
// test; see runWithoutBlocking.
const longTimeout = 10 * time.Minute

// runWithoutBlocking runs op and returns its error. op must use longTimeout. The test fails if op
// waits for that timeout instead of returning promptly.
func runWithoutBlocking(t *testing.T, op func() error) error {
	t.Helper()
	done := make(chan error, 1)
	go func() { done <- op() }()
	testutil.Eventually(t, "the call returns before its timeout", func() bool { return len(done) > 0 })
	return <-done
}

// testNode is an in-process node.
type testNode struct{ *servertest.Node }

// startNode runs a node with the default test drivers until the test ends.
func startNode(t testing.TB, cfg config.Config) testNode {
	t.Helper()
	return testNode{servertest.Start(t, cfg, servertest.Drivers())}
}

// withLongTimeouts makes a client tolerate a busy machine or a slow disk.
func withLongTimeouts(cfg client.Config) client.Config {
	cfg.CallTimeout = time.Minute
	cfg.StallTimeout = time.Minute
	cfg.DialTimeout = time.Minute
	return cfg
}

// client connects a client to the node's socket, and closes it when the test ends.
func (n testNode) client(t testing.TB, cfg client.Config) *client.Client {
	t.Helper()
	cfg.Socket = n.Config.Socket
	c, err := client.Open(t.Context(), withLongTimeouts(cfg))
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Errorf("close client: %v", err)
		}
	})
	return c
}

// Values for the parts parameter of testNamespace and of the helpers that verify pages.
const onePart, twoParts = 1, 2

// noToken is the token of a caller that does not authenticate.
const noToken = ""

// testNamespace returns a namespace of 16-token blocks, each with parts pages of pageBytes.
func testNamespace(pageBytes uint64, parts int) paging.Namespace {
	ns := paging.Namespace{Layout: paging.Layout{
		Model: "m", KVDType: "bf16", Attention: "gqa", Layers: 2, KVHeads: 2, HeadDim: 8, DType: "bf16",
		EngineLayout: "test/v1", TP: 1, PP: 1, CP: 1, HashAlgorithm: "test/hash", BlockTokens: 16,
	}}
	for i := range parts {
		ns.Layout.Parts = append(ns.Layout.Parts,
			paging.Part{Name: string(rune('a' + i)), PageBytes: pageBytes, BlocksPerPage: 1})
	}
	return ns
}

// blockHashes returns the hashes of n consecutive test blocks, starting at number from.
func blockHashes(from, n int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, n)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(from+i)*0x9e3779b97f4a7c15+1)
		hashes[i][31] = byte(from + i)
	}
	return hashes
}

// fillPage fills dst with pseudo-random bytes derived from the block hash and the part, so that a
// reader can verify them.
func fillPage(dst []byte, hash paging.BlockHash, part int) {
	seed := binary.LittleEndian.Uint64(hash[:]) + uint64(part)*7919
	for ; len(dst) >= 8; dst = dst[8:] {
		seed = seed*6364136223846793005 + 1442695040888963407
		binary.LittleEndian.PutUint64(dst, seed)
	}
	copy(dst, binary.LittleEndian.AppendUint64(nil, ^seed))
}

// expectedPage returns the n bytes that fillPage writes for one part of a block.
func expectedPage(n int, hash paging.BlockHash, part int) []byte {
	b := make([]byte, n)
	fillPage(b, hash, part)
	return b
}

// write stores blocks with the contents of fillPage, and returns their outcomes.
func write(t testing.TB, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) []client.Outcome {
	t.Helper()
	return writeRequest(t, c, client.ReserveRequest{Namespace: ns, Hashes: hashes, Local: true})
}

// writebackTimeout is the Timeout of a write that must not lose earlier blocks. A full node waits for a victim's
// write-back for half of that time, and then drops the victim. The default is too short for a busy machine.
const writebackTimeout = time.Minute

func writeRequest(t testing.TB, c *client.Client, req client.ReserveRequest) []client.Outcome {
	t.Helper()
	req.Timeout = writebackTimeout
	outcomes, err := c.WriteBlocks(t.Context(), req, client.CommitOptions{}, func(row, part int, dst []byte) error {
		fillPage(dst, req.Hashes[row], part)
		return nil
	})
	if err != nil {
		t.Fatalf("write: %v (%v)", err, outcomes)
	}
	return outcomes
}

// checkLease verifies every page of a lease in place and releases it.
func checkLease(t testing.TB, l *client.Lease, hashes []paging.BlockHash, parts int) {
	t.Helper()
	for row := range l.Rows {
		for part := range parts {
			v, ok := l.Page(row, part)
			if !ok {
				t.Fatalf("row %d part %d: no page: %v", row, part, l.Err())
			}
			if want := expectedPage(len(v.Bytes()), hashes[row], part); !bytes.Equal(v.Bytes(), want) {
				t.Errorf("row %d part %d: wrong bytes", row, part)
			}
			if err := v.Close(); err != nil {
				t.Errorf("row %d part %d: %v", row, part, err)
			}
		}
	}

	if err := l.Release(t.Context()); err != nil {
		t.Errorf("release: %v", err)
	}
}

// Written blocks can be looked up and leased, and releasing the lease frees everything.
func TestWriteAndReadInPlace(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	engine := node.client(t, client.Config{Engine: "test"})
	ns, err := engine.RegisterNamespace(t.Context(), testNamespace(10000, twoParts))
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 64)
	for i, outcome := range write(t, engine, ns, hashes) {
		if outcome != client.OutcomeCommitted {
			t.Errorf("block %d: got %v, want committed", i, outcome)
		}
	}

	lookup, err := engine.Lookup(t.Context(), ns, hashes, paging.PartSet{})
	if err != nil || lookup.UsableBlocks != 64 {
		t.Errorf("lookup: %+v, %v", lookup, err)
	}

	lease, err := engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
	if err != nil || lease.UsableBlocks != 64 || lease.UsableTokens != 64*16 {
		t.Fatalf("fetch: %+v, %v", lease, err)
	}
	if stats := node.Metrics(); stats.Leases != 1 || stats.LeasedBytes != 64*2*10000 || stats.Attachments != 1 {
		t.Errorf("got metrics %+v, want 1 attachment with 1 lease on all pages", stats)
	}

	checkLease(t, lease, hashes, twoParts)
	if stats := node.Metrics(); stats.Leases != 0 || stats.LeasedBytes != 0 || stats.Reservations != 0 {
		t.Errorf("after the release: %d leases, %d leased bytes and %d reservations, want none",
			stats.Leases, stats.LeasedBytes, stats.Reservations)
	}
	_, err = engine.Fetch(t.Context(), client.FetchRequest{Namespace: paging.NamespaceID{1}, Hashes: hashes})
	if !errors.Is(err, paging.ErrUnknownNamespace) {
		t.Errorf("fetch from an unknown namespace: got %v, want ErrUnknownNamespace", err)
	}
}

// fillBytes sets every byte of b to x.
func fillBytes(b []byte, x byte) {
	for i := range b {
		b[i] = x
	}
}

// enginePageBytes is the page size of the engines in the process tests and the slot reuse test.
const enginePageBytes = 64 << 10
