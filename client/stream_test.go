package client_test

import (
	"context"
	"errors"
	"sync"
	"testing"

	"google.golang.org/grpc/peer"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
)

// remoteConfig returns the config of a client that streams pages from n over TCP.
func remoteConfig(n *fakeNode) client.Config {
	cfg := localConfig(n)
	cfg.Socket = ""
	cfg.Address = n.address
	return cfg
}

// clientConfigs returns both configs, keyed by whether the client streams pages over TCP.
func clientConfigs(n *fakeNode) map[bool]client.Config {
	return map[bool]client.Config{false: localConfig(n), true: remoteConfig(n)}
}

func TestStreamedPages(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	local := openClient(t, localConfig(n))
	remote := openClient(t, remoteConfig(n))
	ns := registerNamespace(t, local)
	if id := registerNamespace(t, remote); id != ns {
		t.Fatalf("the namespace has ID %s locally but %s over TCP", ns.Short(), id.Short())
	}

	// Each client writes half of the blocks, and both can read all of them.
	hashes := chain(1, 40)
	mustWrite(t, remote, ns, hashes[:20])
	mustWrite(t, local, ns, hashes[20:])
	for name, c := range map[string]*client.Client{"local": local, "remote": remote} {
		lease := mustFetch(t, c, ns, chain(1, 50))
		if lease.UsableBlocks != 40 || lease.UsableTokens != 640 || lease.Tiers[39] != client.TierRAM {
			t.Errorf("%s: got %d blocks and %d tokens, want 40 and 640 from RAM",
				name, lease.UsableBlocks, lease.UsableTokens)
		}
		if len(lease.Misses) != 1 || lease.Misses[0].Block != 40 {
			t.Errorf("%s: got misses %v, want one range from block 40", name, lease.Misses)
		}
		if err := verifyLease(lease, hashes, testParts); err != nil {
			t.Errorf("%s: %v", name, err)
		}

		if err := lease.Release(t.Context()); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}

	if got := remote.Metrics(); got.ReadBufferBytes != 0 || got.StreamedBytes != 60*(kvPageBytes+indexPageBytes) {
		t.Errorf("got %d read buffer bytes and %d streamed bytes, want none and the size of 60 blocks",
			got.ReadBufferBytes, got.StreamedBytes)
	}

	// A remote client has no attachment, which prefetching requires.
	_, err := remote.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: hashes})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("prefetch without attachment: got %v, want ErrInvalid", err)
	}

	if err := remote.Renew(t.Context(), 0); err != nil {
		t.Errorf("empty renew: %v", err)
	}
}

// A page that fails its checksum ends the prefix in ModePrefix. In ModeSet, only its block is
// skipped.
func TestStreamedCorruptPage(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, remoteConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 10)
	mustWrite(t, c, ns, hashes)
	n.mu.Lock()
	n.pages[pageKey{ns: ns, hash: hashes[6], part: 1}].mem[100] ^= 1
	n.mu.Unlock()

	lease := mustFetch(t, c, ns, hashes)
	if lease.UsableBlocks != 6 || lease.UsableTokens != 96 || len(lease.Tiers) != 6 {
		t.Errorf("got %d usable blocks and %d tokens, want 6 and 96", lease.UsableBlocks, lease.UsableTokens)
	}
	if len(lease.Misses) != 1 || lease.Misses[0].Block != 6 || lease.Misses[0].Reason != client.ReasonCorrupt {
		t.Errorf("got misses %v, want block 6 corrupt", lease.Misses)
	}
	if _, ok := lease.Page(6, 1); ok {
		t.Error("got a view of a corrupt page")
	}

	if err := verifyLease(lease, hashes, testParts); err != nil {
		t.Error(err)
	}

	lease.ReleaseAsync()
	set, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Mode: client.ModeSet})
	if err != nil {
		t.Fatal(err)
	}
	if set.UsableBlocks != 9 || set.Rows != 10 {
		t.Errorf("set: got %d usable of %d rows, want 9 of 10", set.UsableBlocks, set.Rows)
	}

	set.ReleaseAsync()
	if got := c.Metrics(); got.CorruptPages != 2 || got.ReadBufferBytes != 0 {
		t.Errorf("got %d corrupt pages and %d read buffer bytes, want 2 and 0", got.CorruptPages, got.ReadBufferBytes)
	}
}

// Missing blocks do not count against the memory budget.
func TestStreamedMissHoldsNothing(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	cfg := remoteConfig(n)
	cfg.ReadBufferBytes = 4 * (kvPageBytes + indexPageBytes)
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes[:2])
	for _, mode := range []client.Mode{client.ModePrefix, client.ModeSet} {
		lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: chain(2, 4), Mode: mode})
		if err != nil {
			t.Fatal(err)
		}
		if lease.ID != 0 || lease.UsableBlocks != 0 { // an empty lease needs no release
			t.Errorf("mode %d: got lease %d of %d blocks; want an empty lease", mode, lease.ID, lease.UsableBlocks)
		}
	}

	first := mustFetch(t, c, ns, hashes)
	second := mustFetch(t, c, ns, hashes)
	if first.UsableBlocks != 2 || second.UsableBlocks != 2 {
		t.Errorf("concurrent leases have %d and %d blocks, want 2 and 2: %v",
			first.UsableBlocks, second.UsableBlocks, second.Misses)
	}

	err := errors.Join(
		verifyLease(first, hashes, testParts),
		verifyLease(second, hashes, testParts),
		first.Release(t.Context()),
		second.Release(t.Context()),
	)
	if err != nil {
		t.Error(err)
	}

	if got := c.Metrics().ReadBufferBytes; got != 0 {
		t.Errorf("%d read buffer bytes left", got)
	}
}

// The caller may modify the hashes once Reserve has returned.
func TestReserveDoesNotRetainHashes(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	for remote, cfg := range clientConfigs(n) {
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		promptID := 1
		if remote {
			promptID = 2
		}

		hashes := chain(promptID, 1)
		reservation, err := c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes})
		if err != nil {
			t.Fatal(err)
		}

		for part := range 2 {
			fillPage(hashes[0], part, reservation.Page(0, part))
		}

		hashes[0] = chain(9, 1)[0]
		if _, err := reservation.Commit(t.Context(), client.CommitOptions{}); err != nil {
			t.Fatal(err)
		}

		lease := mustFetch(t, c, ns, chain(promptID, 1))
		if lease.UsableBlocks != 1 {
			t.Errorf("remote=%v: the page was stored under a hash written after Reserve", remote)
		}
		err = errors.Join(verifyLease(lease, chain(promptID, 1), testParts), lease.Release(t.Context()))
		if err != nil {
			t.Error(err)
		}
	}
}

// A remote client holds no more fetched pages than Config.ReadBufferBytes allows.
func TestStreamedFetchIsLimitedByBudget(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	cfg := remoteConfig(n)
	cfg.ReadBufferBytes = 3 * (kvPageBytes + indexPageBytes)
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 10)
	mustWrite(t, c, ns, hashes)
	first := mustFetch(t, c, ns, hashes)
	wantMiss := client.MissRange{Block: 3, Count: 7, Reason: client.ReasonNoSpace}
	if first.UsableBlocks != 3 || len(first.Misses) != 1 || first.Misses[0] != wantMiss {
		t.Errorf("got %d usable blocks and misses %v, want 3 and ReasonNoSpace", first.UsableBlocks, first.Misses)
	}

	second := mustFetch(t, c, ns, hashes)
	if second.ID != 0 || second.UsableBlocks != 0 {
		t.Errorf("with the budget exhausted: got %d blocks, want 0", second.UsableBlocks)
	}
	err := errors.Join(verifyLease(first, hashes, testParts), first.Release(t.Context()), second.Release(t.Context()))
	if err != nil {
		t.Error(err)
	}

	third := mustFetch(t, c, ns, hashes)
	if third.UsableBlocks != 3 {
		t.Errorf("after the release: got %d blocks, want 3", third.UsableBlocks)
	}
	third.ReleaseAsync()
}

// For a sliding-window part, only the pages of the last blocks are returned.
func TestStreamedWindow(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	namespace := testNamespace()
	namespace.Layout.Attention = "hybrid"
	namespace.Layout.Parts[1].LastBlocks = 2
	for remote, cfg := range clientConfigs(n) {
		c := openClient(t, cfg)
		ns, err := c.RegisterNamespace(t.Context(), namespace)
		if err != nil {
			t.Fatal(err)
		}

		hashes := chain(1, 10)
		mustWrite(t, c, ns, hashes)
		lease := mustFetch(t, c, ns, hashes)
		if lease.UsableBlocks != 10 {
			t.Errorf("remote=%v: got %d usable blocks, want 10", remote, lease.UsableBlocks)
		}

		for row := range 10 {
			view, ok := lease.Page(row, 1)
			if ok != (row >= 8) {
				t.Errorf("remote=%v: row %d has a window page = %v, want one only in the last two rows",
					remote, row, ok)
			}
			view.Close()
		}
		lease.ReleaseAsync()
	}
}

func TestStreamedResponsesAreValidated(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, remoteConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	for name, corrupt := range map[string]func(*kvtierv1.FetchResponse){
		"more usable than requested": func(r *kvtierv1.FetchResponse) { r.UsableBlocks = 5 },
		"pages beyond the prefix":    func(r *kvtierv1.FetchResponse) { r.UsableBlocks, r.Tiers = 2, r.GetTiers()[:2] },
		"fewer tiers than rows":      func(r *kvtierv1.FetchResponse) { r.Tiers = r.GetTiers()[:1] },
	} {
		n.mu.Lock()
		n.corruptResponse = corrupt
		n.mu.Unlock()

		_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
	}

	if got := c.Metrics().ReadBufferBytes; got != 0 {
		t.Errorf("%d read buffer bytes left", got)
	}
}

func TestRemoteClientSurvivesRestart(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, remoteConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	lease := mustFetch(t, c, ns, hashes)
	node.stop()
	testutil.Eventually(t, "calls to fail with ErrUnavailable", func() bool {
		_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		return errors.Is(err, paging.ErrUnavailable)
	})

	if err := errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context())); err != nil {
		t.Errorf("private copies after the node exited: %v", err)
	}

	node.start(t)
	testutil.Eventually(t, "calls to succeed again",
		func() bool { return tryWriteBlocks(t.Context(), c, ns, hashes) == nil })
}

func TestStreamedFetchEndsWithItsContext(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, remoteConfig(n))
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 4))
	n.freeze()
	defer n.unfreeze()

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := c.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: chain(1, 4)})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("Fetch = %v, want context.Canceled", err)
	}
}

// Concurrent streams are spread over the two connections of a remote client.
func TestStreamsUseBothConnections(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, remoteConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	const streams = 4
	var started sync.WaitGroup // done once all streams have started
	started.Add(streams)
	var mu sync.Mutex
	streamsByAddr := map[string]int{}
	n.onRead = func(ctx context.Context) {
		p, _ := peer.FromContext(ctx)
		mu.Lock()
		streamsByAddr[p.Addr.String()]++
		mu.Unlock()
		started.Done()
		started.Wait()
	}

	var fetches sync.WaitGroup
	for range streams {
		fetches.Go(func() {
			lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
			if err == nil {
				err = errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context()))
			}
			if err != nil {
				t.Error(err)
			}
		})
	}

	fetches.Wait()
	if len(streamsByAddr) != 2 {
		t.Errorf("streams by connection: %v, want 2 connections", streamsByAddr)
	}
}

// Open refuses to send a token to a remote address in plaintext.
func TestRemoteTokenRequiresTLS(t *testing.T) {
	t.Parallel()

	_, err := client.Open(t.Context(), client.Config{Address: "192.0.2.1:7440", Token: "secret"})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("token without TLS: got %v, want ErrInvalid", err)
	}
}

// Concurrent streams, which share connections and page buffers, all deliver the right bytes.
func TestConcurrentStreams(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(cfg *config.Config) { cfg.Listen = "127.0.0.1:0" })
	c := openClient(t, remoteDaemonConfig(n))
	ns := registerNamespace(t, c)
	const chains, length = 8, 10
	for i := range chains {
		mustWrite(t, c, ns, chain(i, length))
	}

	var streams sync.WaitGroup
	for i := range 64 {
		streams.Go(func() {
			hashes := chain(i%chains, length)
			lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
			if err != nil {
				t.Error(err)
				return
			}
			err = errors.Join(verifyLease(lease, hashes, testParts), lease.Release(t.Context()))
			if err != nil || lease.UsableBlocks != length {
				t.Errorf("got %d usable blocks, want 10; error: %v", lease.UsableBlocks, err)
			}
		})
	}

	streams.Wait()
	if got := c.Metrics().CorruptPages; got != 0 {
		t.Errorf("%d pages arrived corrupt", got)
	}
}
