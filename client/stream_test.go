package client_test

import (
	"context"
	"errors"
	"sync"
	"testing"

	"google.golang.org/grpc/peer"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
)

// clientConfigs returns the configs of a local (false) and a remote (true) client.
func clientConfigs(n *testNode) map[bool]client.Config {
	streamed := localConfig(n)
	streamed.Socket = ""
	streamed.Address = n.address
	return map[bool]client.Config{false: localConfig(n), true: streamed}
}

func TestStreamedPages(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	local := open(t, clientConfigs(n)[false])
	remote := open(t, clientConfigs(n)[true])
	ns := register(t, local)
	if id := register(t, remote); id != ns {
		t.Fatalf("namespace %s is %s over TCP", ns.Short(), id.Short())
	}

	hashes := chain(1, 40)
	write(t, remote, ns, hashes[:20])
	write(t, local, ns, hashes[20:])
	for what, c := range map[string]*client.Client{"local": local, "remote": remote} {
		lease := fetch(t, c, ns, chain(1, 50))
		if lease.Usable != 40 || lease.UsableTokens != 640 || lease.Tiers[39] != client.TierRAM {
			t.Errorf("%s: %d blocks, %d tokens", what, lease.Usable, lease.UsableTokens)
		}
		if len(lease.Misses) != 1 || lease.Misses[0].Block != 40 {
			t.Errorf("%s: misses %v", what, lease.Misses)
		}
		if err := readAll(lease, hashes, 2); err != nil {
			t.Errorf("%s: %v", what, err)
		}

		if err := lease.Release(t.Context()); err != nil {
			t.Errorf("%s: %v", what, err)
		}
	}

	if got := remote.Metrics(); got.PrivateBytes != 0 || got.StreamedBytes != 60*(16<<10+4096) {
		t.Errorf("%d private bytes left, %d streamed", got.PrivateBytes, got.StreamedBytes)
	}
	_, err := remote.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: hashes})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("prefetch without attachment: %v", err)
	}

	if _, err := remote.Adopt(t.Context(), make([]byte, 16), paging.PartSet{}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("adopt without attachment: %v", err)
	}
	if err := remote.Renew(t.Context(), 0); err != nil {
		t.Errorf("empty renew: %v", err)
	}
}

func TestStreamedCorruptPage(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	c := open(t, clientConfigs(n)[true])
	ns := register(t, c)
	hashes := chain(1, 10)
	write(t, c, ns, hashes)
	n.mu.Lock()
	n.pages[testKey{ns, hashes[6], 1}].mem[100] ^= 1
	n.mu.Unlock()

	lease := fetch(t, c, ns, hashes)
	if lease.Usable != 6 || lease.UsableTokens != 96 || len(lease.Tiers) != 6 {
		t.Errorf("got %d usable blocks and %d tokens, want 6 and 96", lease.Usable, lease.UsableTokens)
	}
	if len(lease.Misses) != 1 || lease.Misses[0].Block != 6 || lease.Misses[0].Reason != client.ReasonCorrupt {
		t.Errorf("got misses %v, want block 6 corrupt", lease.Misses)
	}
	if _, ok := lease.Page(6, 1); ok {
		t.Error("got a view of a corrupt page")
	}

	if err := readAll(lease, hashes, 2); err != nil {
		t.Error(err)
	}

	lease.ReleaseAsync()
	set, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Mode: client.ModeSet})
	if err != nil {
		t.Fatal(err)
	}
	if set.Usable != 9 || set.Rows != 10 {
		t.Errorf("set: got %d usable of %d rows, want 9 of 10", set.Usable, set.Rows)
	}

	set.ReleaseAsync()
	if got := c.Metrics(); got.Corrupt != 2 || got.PrivateBytes != 0 {
		t.Errorf("%d corrupt counted, %d private bytes left", got.Corrupt, got.PrivateBytes)
	}
}

// Missing blocks do not count against the memory budget.
func TestStreamedMissHoldsNothing(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	cfg := clientConfigs(n)[true]
	cfg.PrivateBytes = 4 * (16<<10 + 4096)
	c := open(t, cfg)
	ns := register(t, c)
	hashes := chain(1, 4)
	write(t, c, ns, hashes[:2])
	for _, mode := range []client.Mode{client.ModePrefix, client.ModeSet} {
		lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: chain(2, 4), Mode: mode})
		if err != nil || lease.ID != 0 || lease.Usable != 0 { // an empty lease needs no release
			t.Errorf("mode %d: lease %d of %d blocks, %v", mode, lease.ID, lease.Usable, err)
		}
	}

	first := fetch(t, c, ns, hashes)
	second := fetch(t, c, ns, hashes)
	if first.Usable != 2 || second.Usable != 2 {
		t.Errorf("concurrent leases have %d and %d blocks, want 2 and 2: %v",
			first.Usable, second.Usable, second.Misses)
	}

	err := errors.Join(readAll(first, hashes, 2), readAll(second, hashes, 2), first.Release(t.Context()),
		second.Release(t.Context()))
	if err != nil {
		t.Error(err)
	}

	if got := c.Metrics().PrivateBytes; got != 0 {
		t.Errorf("%d private bytes left", got)
	}
}

// The caller may modify the hashes once Reserve has returned.
func TestReserveDoesNotRetainHashes(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	for streamed, cfg := range clientConfigs(n) {
		c := open(t, cfg)
		ns := register(t, c)
		number := 1
		if streamed {
			number = 2
		}

		hashes := chain(number, 1)
		a, err := c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes})
		if err != nil {
			t.Fatal(err)
		}

		for part := range 2 {
			fillPage(hashes[0], part, a.Page(0, part))
		}

		hashes[0] = chain(9, 1)[0]
		if _, err := a.Commit(t.Context(), client.CommitOptions{}); err != nil {
			t.Fatal(err)
		}

		lease := fetch(t, c, ns, chain(number, 1))
		if lease.Usable != 1 {
			t.Errorf("streamed=%v: the page was stored under a hash written after Reserve", streamed)
		}
		if err := errors.Join(readAll(lease, chain(number, 1), 2), lease.Release(t.Context())); err != nil {
			t.Error(err)
		}
	}
}

func TestStreamedFetchIsLimitedByBudget(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	cfg := clientConfigs(n)[true]
	cfg.PrivateBytes = 3 * (16<<10 + 4096)
	c := open(t, cfg)
	ns := register(t, c)
	hashes := chain(1, 10)
	write(t, c, ns, hashes)
	first := fetch(t, c, ns, hashes)
	if first.Usable != 3 || len(first.Misses) != 1 ||
		first.Misses[0] != (client.MissRange{Block: 3, Count: 7, Reason: client.ReasonNoSpace}) {
		t.Errorf("got %d usable blocks and misses %v, want 3 and ReasonNoSpace", first.Usable, first.Misses)
	}

	second := fetch(t, c, ns, hashes)
	if second.ID != 0 || second.Usable != 0 {
		t.Errorf("over budget: %d blocks", second.Usable)
	}
	err := errors.Join(readAll(first, hashes, 2), first.Release(t.Context()), second.Release(t.Context()))
	if err != nil {
		t.Error(err)
	}

	third := fetch(t, c, ns, hashes)
	if third.Usable != 3 {
		t.Errorf("after release: %d blocks", third.Usable)
	}
	third.ReleaseAsync()
}

// A sliding window: only the last blocks of one part are sent.
func TestStreamedWindow(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	namespace := testNamespace()
	namespace.Layout.Attention = "hybrid"
	namespace.Layout.Parts[1].LastBlocks = 2
	for streamed, cfg := range clientConfigs(n) {
		c := open(t, cfg)
		ns, err := c.RegisterNamespace(t.Context(), namespace)
		if err != nil {
			t.Fatal(err)
		}

		hashes := chain(1, 10)
		write(t, c, ns, hashes)
		lease := fetch(t, c, ns, hashes)
		if lease.Usable != 10 {
			t.Errorf("streamed=%v: got %d usable blocks, want 10", streamed, lease.Usable)
		}

		for row := range 10 {
			view, ok := lease.Page(row, 1)
			if ok != (row >= 8) {
				t.Errorf("streamed=%v: page of the window at row %d: %v", streamed, row, ok)
			}
			view.Close()
		}
		lease.ReleaseAsync()
	}
}

func TestStreamedResponsesAreValidated(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	c := open(t, clientConfigs(n)[true])
	ns := register(t, c)
	hashes := chain(1, 4)
	write(t, c, ns, hashes)
	for what, mangle := range map[string]func(*kvtierv1.FetchResponse){
		"more usable than requested": func(r *kvtierv1.FetchResponse) { r.UsableBlocks = 5 },
		"pages beyond the prefix":    func(r *kvtierv1.FetchResponse) { r.UsableBlocks, r.Tiers = 2, r.GetTiers()[:2] },
		"fewer tiers than rows":      func(r *kvtierv1.FetchResponse) { r.Tiers = r.GetTiers()[:1] },
	} {
		n.mu.Lock()
		n.mangle = mangle
		n.mu.Unlock()

		_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", what, err)
		}
	}

	if got := c.Metrics().PrivateBytes; got != 0 {
		t.Errorf("%d private bytes left", got)
	}
}

func TestRemoteClientSurvivesRestart(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	c := open(t, clientConfigs(n)[true])
	ns := register(t, c)
	hashes := chain(1, 4)
	write(t, c, ns, hashes)
	lease := fetch(t, c, ns, hashes)
	n.stop()
	testutil.Eventually(t, "calls without a node", func() bool {
		_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		return errors.Is(err, paging.ErrUnavailable)
	})

	if err := errors.Join(readAll(lease, hashes, 2), lease.Release(t.Context())); err != nil {
		t.Errorf("private copies after the node exited: %v", err)
	}

	n.start(t)
	testutil.Eventually(t, "calls after the node is back",
		func() bool { return tryWrite(t.Context(), c, ns, hashes) == nil })
}

func TestStreamedFetchEndsWithItsContext(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	c := open(t, clientConfigs(n)[true])
	ns := register(t, c)
	write(t, c, ns, chain(1, 4))
	n.frozen.close()
	defer n.frozen.open()

	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := c.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: chain(1, 4)})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("Fetch = %v, want context.Canceled", err)
	}
}

// Concurrent streams are spread over both connections.
func TestStreamsUseBothLanes(t *testing.T) {
	t.Parallel()

	n := startTestNode(t)
	c := open(t, clientConfigs(n)[true])
	ns := register(t, c)
	hashes := chain(1, 4)
	write(t, c, ns, hashes)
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
				err = errors.Join(readAll(lease, hashes, 2), lease.Release(t.Context()))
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
		t.Errorf("token without TLS: %v", err)
	}
}

// poisoningPool overwrites returned buffers, to expose use after free.
type poisoningPool struct{}

func (poisoningPool) Get(length int) *[]byte {
	b := make([]byte, length)
	return &b
}

func (poisoningPool) Put(b *[]byte) {
	for i := range *b {
		(*b)[i] = 0xdb
	}
}

func TestStreamsDoNotUseFreedFrames(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, func(cfg *config.Config) { cfg.Listen = "127.0.0.1:0" })
	c := open(t, client.WithPool(daemonConfigs(n)[true], poisoningPool{}))
	ns := register(t, c)
	const chains, length = 8, 10
	for i := range chains {
		write(t, c, ns, chain(i, length))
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
			err = errors.Join(readAll(lease, hashes, 2), lease.Release(t.Context()))
			if err != nil || lease.Usable != length {
				t.Errorf("got %d usable blocks, want 10; error: %v", lease.Usable, err)
			}
		})
	}

	streams.Wait()
	if got := c.Metrics().Corrupt; got != 0 {
		t.Errorf("%d pages arrived corrupt", got)
	}
}
