package client_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/node/config"
)

// createSessionWithBlocks creates the session "s" and appends hashes to it.
func createSessionWithBlocks(t *testing.T, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	s, err := c.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if err := errors.Join(s.Append(0, hashes), s.Wait(t.Context())); err != nil {
		t.Fatal(err)
	}
}

// A remote client also selects session blocks by range, without sending hashes.
func TestRemoteRangeSendsNoHashes(t *testing.T) {
	t.Parallel()

	n := newFakeNode(t)
	sessions := addSessionsService(n)
	n.start(t)
	local := openClient(t, localConfig(n))
	remote := openClient(t, remoteConfig(n))
	ns := registerNamespace(t, local)
	registerNamespace(t, remote)
	hashes := chain(1, 30)
	mustWrite(t, local, ns, hashes)
	createSessionWithBlocks(t, local, ns, hashes)
	lease, err := remote.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Session: "s", From: 10, To: 25})
	if err != nil || lease.UsableBlocks != 15 {
		t.Fatalf("Fetch = %+v, %v; want 15 blocks", lease, err)
	}

	if err := errors.Join(verifyLease(lease, hashes[10:25], testParts), lease.Release(t.Context())); err != nil {
		t.Error(err)
	}
	if sessions.rangeReads != 1 {
		t.Errorf("%d streams used a session range, want 1", sessions.rangeReads)
	}
}

// A remote client fetches the stored part of a session range, as far as its read buffer allows. A
// range past the session's end is an error.
func TestRemoteRanges(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(cfg *config.Config) {
		cfg.Listen = "127.0.0.1:0"
		cfg.Bootstrap = true
		cfg.PeerListen = "127.0.0.1:0"
		cfg.GossipListen = "127.0.0.1:0"
		cfg.Dir = t.TempDir()
	})

	local := openClient(t, localDaemonConfig(n))
	smallBudgetCfg := remoteDaemonConfig(n)
	const blockBytes = 16<<10 + 4096
	smallBudgetCfg.ReadBufferBytes = 8 * blockBytes
	remote := openClient(t, smallBudgetCfg)
	ns := registerNamespace(t, local)
	registerNamespace(t, remote)
	hashes := chain(1, 40)
	mustWrite(t, local, ns, hashes[:35])
	createSessionWithBlocks(t, local, ns, hashes)
	for _, test := range []struct {
		from, to          uint64 // to is 0 for an open-ended range
		usable            int
		missed, firstMiss int // the number of missed blocks, and the row of the first
	}{
		{from: 32, usable: 3, missed: 5, firstMiss: 3}, // the last blocks are not stored
		{from: 2, to: 7, usable: 5},
		{from: 0, usable: 8, missed: 32, firstMiss: 8},          // over budget
		{from: 10, to: 40, usable: 8, missed: 22, firstMiss: 8}, // over budget
	} {
		lease, err := remote.Fetch(t.Context(),
			client.FetchRequest{Namespace: ns, Session: "s", From: test.from, To: test.to})
		if err != nil {
			t.Fatalf("blocks %d to %d: %v", test.from, test.to, err)
		}

		// Merge the miss ranges into a total count and the first missed block.
		miss := client.MissRange{}
		for _, s := range lease.Misses {
			miss.Count += s.Count
			if miss.Block == 0 || s.Block < miss.Block {
				miss.Block = s.Block
			}
		}

		if lease.UsableBlocks != test.usable || miss.Count != test.missed || miss.Block != test.firstMiss {
			t.Errorf("case %+v: got %d usable blocks and misses %v", test, lease.UsableBlocks, lease.Misses)
		}
		err = errors.Join(verifyLease(lease, hashes[test.from:], testParts), lease.Release(t.Context()))
		if err != nil {
			t.Error(err)
		}
	}

	// Invalid ranges and unknown sessions are errors, not misses.
	for _, test := range []struct {
		request client.FetchRequest
		want    error
	}{
		{client.FetchRequest{Namespace: ns, Session: "s", From: 38, To: 41}, paging.ErrInvalid},
		{client.FetchRequest{Namespace: ns, Session: "s", From: 40}, paging.ErrNotFound},
		{client.FetchRequest{Namespace: ns, Session: "missing"}, paging.ErrNotFound},
		{client.FetchRequest{Namespace: ns, Session: "missing", To: 3}, paging.ErrNotFound},
	} {
		if _, err := remote.Fetch(t.Context(), test.request); !errors.Is(err, test.want) {
			t.Errorf("blocks %d to %d of %s: %v, want %v",
				test.request.From, test.request.To, test.request.Session, err, test.want)
		}
	}

	if m := remote.Metrics(); m.ReadBufferBytes != 0 {
		t.Errorf("%d read buffer bytes are still held, want 0", m.ReadBufferBytes)
	}
}

// FetchInto accepts a session range.
func TestFetchIntoByRange(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(cfg *config.Config) {
		cfg.HBMBytes = 32 << 20
		cfg.Bootstrap = true
		cfg.PeerListen = "127.0.0.1:0"
		cfg.GossipListen = "127.0.0.1:0"
		cfg.Dir = t.TempDir()
	})

	clientCfg := localDaemonConfig(n)
	clientCfg.DevicePool = true
	c := openClient(t, clientCfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 12)
	mustWrite(t, c, ns, hashes[:10])
	createSessionWithBlocks(t, c, ns, hashes)

	const blocks, kvPageBytes, indexPageBytes = 16, 16 << 10, 4096
	mem, file := engineMemory(t, blocks*(kvPageBytes+indexPageBytes))
	region, err := c.RegisterRegion(t.Context(), client.RegionRequest{
		Namespace: ns,
		File:      file,
		Bytes:     mem.Size(),
		Blocks:    blocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: kvPageBytes}, {Part: 1, Offset: blocks * kvPageBytes, BlockStride: indexPageBytes},
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	page := func(block, part int) []byte {
		if part == 1 {
			return mem.Bytes()[blocks*kvPageBytes+block*indexPageBytes:][:indexPageBytes]
		}
		return mem.Bytes()[block*kvPageBytes:][:kvPageBytes]
	}

	// fetchInto copies the session's blocks, starting at position from, into the given region
	// blocks.
	fetchInto := func(from uint64, blockIDs ...int) (*client.FetchIntoResult, error) {
		return c.FetchInto(t.Context(), client.FetchIntoRequest{
			Session: "s", From: from, Region: region, Blocks: blockIDs, Timeout: 20 * time.Second,
		})
	}

	for _, test := range []struct {
		from     uint64
		blockIDs []int
		usable   int
	}{
		{from: 4, blockIDs: []int{9, 2, 15}, usable: 3},
		{from: 8, blockIDs: []int{1, 0, 3, 4}, usable: 2}, // only ten blocks are stored
		{from: 0, blockIDs: []int{5}, usable: 1},
	} {
		clear(mem.Bytes())
		got, err := fetchInto(test.from, test.blockIDs...)
		if err != nil || got.UsableBlocks != test.usable {
			t.Fatalf("case %+v: FetchInto = %+v, %v", test, got, err)
		}

		for i, block := range test.blockIDs {
			for part := range 2 {
				err := checkPage(hashes[test.from+uint64(i)], part, page(block, part))
				if wantCopied := i < test.usable; (err == nil) != wantCopied {
					t.Errorf("session block %d in region block %d: want copied = %v; content check: %v",
						test.from+uint64(i), block, wantCopied, err)
				}
			}
		}
	}

	if _, err := fetchInto(11, 0, 1); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("range past the end of the session: got %v, want ErrInvalid", err)
	}

	r := client.FetchIntoRequest{Session: "s", Hashes: hashes[:1], Namespace: ns, Region: region, Blocks: []int{1}}
	if _, err := c.FetchInto(t.Context(), r); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("both a range and hashes: got %v, want ErrInvalid", err)
	}
	if err := region.Unregister(t.Context()); err != nil {
		t.Error(err)
	}
}
