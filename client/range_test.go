package client_test

import (
	"errors"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
)

func openSession(t *testing.T, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) {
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
func TestStreamedRangeSendsNoHashes(t *testing.T) {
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
	openSession(t, local, ns, hashes)
	lease, err := remote.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Session: "s", From: 10, To: 25})
	if err != nil || lease.Usable != 15 {
		t.Fatalf("Fetch = %+v, %v; want 15 blocks", lease, err)
	}

	if err := errors.Join(verifyLease(lease, hashes[10:25], testParts), lease.Release(t.Context())); err != nil {
		t.Error(err)
	}
	if sessions.ranges != 1 {
		t.Errorf("%d streams used a session range, want 1", sessions.ranges)
	}
}

// Covers open-ended ranges, ranges beyond the memory budget and ranges past the session's end.
func TestStreamedRanges(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(cfg *config.Config) {
		cfg.Listen = "127.0.0.1:0"
		cfg.Bootstrap = true
		cfg.PeerListen = "127.0.0.1:0"
		cfg.GossipListen = "127.0.0.1:0"
		cfg.Dir = t.TempDir()
	})

	local := openClient(t, localDaemonConfig(n))
	small := remoteDaemonConfig(n)
	const blockBytes = 16<<10 + 4096
	small.PrivateBytes = 8 * blockBytes
	remote := openClient(t, small)
	ns := registerNamespace(t, local)
	registerNamespace(t, remote)
	hashes := chain(1, 40)
	mustWrite(t, local, ns, hashes[:35])
	openSession(t, local, ns, hashes)
	for _, x := range []struct {
		from, to          uint64
		usable            int
		missed, firstMiss int // length and start of the last miss range
	}{
		{32, 0, 3, 5, 3}, // the last blocks are not stored
		{2, 7, 5, 0, 0},
		{0, 0, 8, 32, 8},   // over budget
		{10, 40, 8, 22, 8}, // over budget
	} {
		lease, err := remote.Fetch(t.Context(),
			client.FetchRequest{Namespace: ns, Session: "s", From: x.from, To: x.to})
		if err != nil {
			t.Fatalf("blocks %d to %d: %v", x.from, x.to, err)
		}

		miss := client.MissRange{}
		for _, s := range lease.Misses {
			miss.Count += s.Count
			if miss.Block == 0 || s.Block < miss.Block {
				miss.Block = s.Block
			}
		}

		if lease.Usable != x.usable || miss.Count != x.missed || miss.Block != x.firstMiss {
			t.Errorf("blocks %d to %d: %d usable, %v", x.from, x.to, lease.Usable, lease.Misses)
		}
		if err := errors.Join(verifyLease(lease, hashes[x.from:], 2), lease.Release(t.Context())); err != nil {
			t.Error(err)
		}
	}

	for _, x := range []struct {
		r    client.FetchRequest
		want error
	}{
		{client.FetchRequest{Namespace: ns, Session: "s", From: 38, To: 41}, paging.ErrInvalid},
		{client.FetchRequest{Namespace: ns, Session: "s", From: 40}, paging.ErrNotFound},
		{client.FetchRequest{Namespace: ns, Session: "missing"}, paging.ErrNotFound},
		{client.FetchRequest{Namespace: ns, Session: "missing", To: 3}, paging.ErrNotFound},
	} {
		if _, err := remote.Fetch(t.Context(), x.r); !errors.Is(err, x.want) {
			t.Errorf("blocks %d to %d of %s: %v, want %v", x.r.From, x.r.To, x.r.Session, err, x.want)
		}
	}

	if m := remote.Metrics(); m.PrivateBytes != 0 {
		t.Errorf("%d bytes are held", m.PrivateBytes)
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
	openSession(t, c, ns, hashes)

	const blocks, page0, page1 = 16, 16 << 10, 4096
	mem, file := engineMemory(t, blocks*(page0+page1))
	region, err := c.RegisterRegion(t.Context(), client.RegionRequest{
		Namespace: ns,
		File:      file,
		Bytes:     mem.Size(),
		Blocks:    blocks,
		Parts: []client.RegionPart{
			{Part: 0, BlockStride: page0}, {Part: 1, Offset: blocks * page0, BlockStride: page1},
		},
	})
	if err != nil {
		t.Fatal(err)
	}

	page := func(block, part int) []byte {
		if part == 1 {
			return mem.Bytes()[blocks*page0+block*page1:][:page1]
		}
		return mem.Bytes()[block*page0:][:page0]
	}

	fetchInto := func(from uint64, blockIDs ...int) (*client.FetchIntoResult, error) {
		return c.FetchInto(
			t.Context(),
			client.FetchIntoRequest{
				Session: "s", From: from, Region: region, Blocks: blockIDs, Timeout: 20 * time.Second,
			},
		)
	}

	for _, x := range []struct {
		from     uint64
		blockIDs []int
		usable   int
	}{{4, []int{9, 2, 15}, 3}, {8, []int{1, 0, 3, 4}, 2}, {0, []int{5}, 1}} {
		clear(mem.Bytes())
		got, err := fetchInto(x.from, x.blockIDs...)
		if err != nil || got.Usable != x.usable {
			t.Fatalf("from %d into %v: %+v, %v", x.from, x.blockIDs, got, err)
		}

		for i, block := range x.blockIDs {
			for part := range 2 {
				if err := checkPage(hashes[x.from+uint64(i)], part, page(block, part)); (err == nil) != (i < x.usable) {
					t.Errorf("block %d of the session in block %d: %v", x.from+uint64(i), block, err)
				}
			}
		}
	}

	if _, err := fetchInto(11, 0, 1); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("range past the end of the session: %v", err)
	}

	r := client.FetchIntoRequest{Session: "s", Hashes: hashes[:1], Namespace: ns, Region: region, Blocks: []int{1}}
	if _, err := c.FetchInto(t.Context(), r); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("both a range and hashes: %v", err)
	}
	if err := region.Drop(t.Context()); err != nil {
		t.Error(err)
	}
}
