package client_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

func TestWriteAndReadInPlace(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 100) // more than one extent
	mustWrite(t, c, ns, hashes)

	// Lookup and Fetch of a longer prompt both stop after the 100 stored blocks.
	prefix, err := c.Lookup(t.Context(), ns, chain(1, 120), paging.PartSet{})
	if err != nil {
		t.Fatal(err)
	}
	tiersEndAt100 := prefix.Tiers[99] == client.TierRAM && prefix.Tiers[100] == client.TierNone
	if prefix.UsableBlocks != 100 || prefix.UsableTokens != 1600 || !tiersEndAt100 {
		t.Errorf("Lookup: got %d blocks, %d tokens and tiers %v, %v; want 100, 1600 and ram, none",
			prefix.UsableBlocks, prefix.UsableTokens, prefix.Tiers[99], prefix.Tiers[100])
	}

	lease := mustFetch(t, c, ns, chain(1, 120))
	restNotFound := len(lease.Misses) == 1 && lease.Misses[0].Reason == client.ReasonNotFound
	if lease.UsableBlocks != 100 || lease.Rows != 100 || !restNotFound {
		t.Errorf("Fetch: got %d usable blocks, %d rows and misses %v; want 100, 100 and one not_found range",
			lease.UsableBlocks, lease.Rows, lease.Misses)
	}
	if err := verifyLease(lease, hashes, testParts); err != nil {
		t.Error(err)
	}

	// Release is idempotent, and a released lease returns no more views.
	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("release: %v", err)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("second release: %v", err)
	}
	if got := node.leaseCount(); got != 0 {
		t.Errorf("%d leases held after release", got)
	}

	if _, ok := lease.Page(0, 0); ok {
		t.Error("a released lease returned a view")
	}
	if err := lease.Err(); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("a released lease: got %v, want ErrClosed", err)
	}
}

// A lease exposes only the requested parts, and Page addresses them by their index in the layout.
func TestPartsAreColumns(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 8)
	mustWrite(t, c, ns, hashes)
	lease, err := c.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: hashes, Parts: paging.PartsOf(1)})
	if err != nil {
		t.Fatal(err)
	}
	defer lease.ReleaseAsync()

	if _, ok := lease.Page(3, 0); ok {
		t.Error("got a view of an unrequested part")
	}

	view, ok := lease.Page(3, 1)
	if !ok {
		t.Fatal("no view of the requested part")
	}
	defer view.Close()

	if err := checkPage(hashes[3], 1, view.Bytes()); err != nil {
		t.Error(err)
	}
	if view.Checksum != paging.Checksum(view.Bytes()) {
		t.Error("the view's checksum does not match its bytes")
	}

	for _, index := range []struct{ row, part int }{{-1, 1}, {8, 1}, {0, -1}, {0, 2}, {0, 64}, {0, 1 << 40}} {
		if _, ok := lease.Page(index.row, index.part); ok {
			t.Errorf("got a view of out-of-range row %d part %d", index.row, index.part)
		}
	}
}

func TestFetchSetAndCompleteMiss(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes[2:3])
	lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Mode: client.ModeSet})
	if err != nil {
		t.Fatal(err)
	}

	if lease.UsableBlocks != 1 || lease.Rows != 4 {
		t.Errorf("got %d usable of %d rows, want 1 of 4", lease.UsableBlocks, lease.Rows)
	}
	if _, ok := lease.Page(1, 0); ok {
		t.Error("got a view of an absent block")
	}
	if view, ok := lease.Page(2, 0); !ok {
		t.Error("no view of the stored block")
	} else if err := errors.Join(checkPage(hashes[2], 0, view.Bytes()), view.Close()); err != nil {
		t.Error(err)
	}

	lease.ReleaseAsync()
	testutil.Eventually(t, "the asynchronous release to reach the node", func() bool { return node.leaseCount() == 0 })

	missLease := mustFetch(t, c, ns, chain(2, 3))
	if missLease.ID != 0 || missLease.UsableBlocks != 0 {
		t.Errorf("complete miss returned lease %d with %d blocks", missLease.ID, missLease.UsableBlocks)
	}
	if err := missLease.Release(t.Context()); err != nil {
		t.Errorf("release of an empty lease: %v", err)
	}
}

// A stopping node drops attachments before it closes connections. Calls must report
// ErrUnavailable.
func TestStoppingNodeIsUnavailable(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	n.stopping.Store(true)
	_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: chain(1, 1)})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("Fetch = %v, want ErrUnavailable", err)
	}
	_, err = c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: chain(1, 1)})
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("Reserve = %v, want ErrUnavailable", err)
	}
}

func TestArgumentsAreChecked(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	expired, cancel := context.WithDeadline(t.Context(), time.Unix(1, 0))
	defer cancel()

	for name, tc := range map[string]struct {
		call func() error
		want error
	}{
		"fetch without hashes succeeds": {func() error {
			lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns})
			if err != nil {
				return err
			}
			return lease.Release(t.Context())
		}, nil},
		"too many hashes": {func() error {
			_, err := c.Lookup(t.Context(), ns, make([]paging.BlockHash, paging.MaxCallBlocks+1), paging.PartSet{})
			return err
		}, paging.ErrInvalid},
		"unknown namespace": {func() error {
			_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: paging.NamespaceID{1}, Hashes: chain(1, 1)})
			return err
		}, paging.ErrUnknownNamespace},
		"expired context": {func() error {
			_, err := c.Fetch(expired, client.FetchRequest{Namespace: ns, Hashes: chain(1, 1)})
			return err
		}, paging.ErrExpired},
		"expired context matches DeadlineExceeded": {func() error {
			_, err := c.Lookup(expired, ns, chain(1, 1), paging.PartSet{})
			return err
		}, context.DeadlineExceeded},
		"priority out of range": {func() error {
			_, err := c.Retain(t.Context(), ns, chain(1, 1), client.Retention{Priority: 101})
			return err
		}, paging.ErrInvalid},
		"invalid layout": {func() error {
			_, err := c.RegisterNamespace(t.Context(), paging.Namespace{})
			return err
		}, paging.ErrBadLayout},
	} {
		if err := tc.call(); !errors.Is(err, tc.want) {
			t.Errorf("%s: got %v, want %v", name, err, tc.want)
		}
	}

	_, err := c.Lookup(t.Context(), ns, make([]paging.BlockHash, paging.MaxCallBlocks+1), paging.PartSet{})
	if err == nil || !strings.Contains(err.Error(), "1048576") {
		t.Errorf("the error does not name the limit: %v", err)
	}
}

func TestConfigReportsAllErrors(t *testing.T) {
	t.Parallel()

	_, err := client.Open(t.Context(), client.Config{
		Socket:       "/x",
		Address:      "far.example:7440",
		Token:        "secret",
		Group:        strings.Repeat("g", 65),
		StagingBytes: -1,
		CallTimeout:  -1,
		PrefillRate:  0.5,
	})

	if !errors.Is(err, paging.ErrInvalid) {
		t.Fatalf("Open = %v, want ErrInvalid", err)
	}

	for _, field := range []string{
		"Socket and Address", "Token", "Group has 65", "GroupSecret", "StagingBytes", "timeouts", "PrefillRate",
	} {
		if !strings.Contains(err.Error(), field) {
			t.Errorf("%q is not reported in:\n%v", field, err)
		}
	}
}

func TestClosedClient(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 4))
	lease := mustFetch(t, c, ns, chain(1, 4))
	if err := c.Close(); err != nil {
		t.Fatalf("close: %v", err)
	}

	if err := c.Close(); err != nil {
		t.Errorf("second close: %v", err)
	}
	if _, ok := lease.Page(0, 0); ok {
		t.Error("a lease returned a view after the client was closed")
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("release after close: %v", err)
	}

	for name, call := range map[string]func() error{
		"fetch": func() error {
			_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: chain(1, 1)})
			return err
		},
		"lookup": func() error { _, err := c.Lookup(t.Context(), ns, chain(1, 1), paging.PartSet{}); return err },
		"reserve": func() error {
			_, err := c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: chain(1, 1)})
			return err
		},
		"prefetch": func() error {
			_, err := c.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: chain(1, 1)})
			return err
		},
		"drop":     func() error { _, err := c.Drop(t.Context(), ns, chain(1, 1)); return err },
		"register": func() error { _, err := c.RegisterNamespace(t.Context(), testNamespace()); return err },
		"renew":    func() error { return c.Renew(t.Context(), 0) },
		"ready":    func() error { return c.Ready(t.Context()) },
	} {
		if err := call(); !errors.Is(err, paging.ErrClosed) {
			t.Errorf("%s after close: got %v, want ErrClosed", name, err)
		}
	}
}

// Close reports views that are still open. They stay readable, and the fd socket stays open, until
// the last one is closed.
func TestCloseReportsOpenViews(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c, err := client.Open(t.Context(), localConfig(n))
	if err != nil {
		t.Fatal(err)
	}

	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	lease := mustFetch(t, c, ns, hashes)
	view, ok := lease.Page(2, 0)
	if !ok {
		t.Fatal("Page returned no view of a leased page")
	}

	if err := c.Close(); !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), "1 views open") {
		t.Errorf("Close with an open view = %v, want ErrInvalid that reports the view", err)
	}
	if err := checkPage(hashes[2], 0, view.Bytes()); err != nil {
		t.Errorf("after close: %v", err)
	}

	n.mu.Lock()
	closed := n.fdConnsClosed
	n.mu.Unlock()

	if closed != 0 {
		t.Error("the fd socket closed while a view is open")
	}
	if err := view.Close(); err != nil {
		t.Errorf("close of the view: %v", err)
	}

	testutil.Eventually(t, "the fd socket to close after the last view", func() bool {
		n.mu.Lock()
		defer n.mu.Unlock()
		return n.fdConnsClosed == 1
	})
}

// Releasing a lease with open views returns an error and defers the release until the last view is
// closed.
func TestReleaseWithOpenViews(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 4))
	lease := mustFetch(t, c, ns, chain(1, 4))
	firstView, _ := lease.Page(0, 0)
	secondView, _ := lease.Page(1, 1)
	err := lease.Release(t.Context())
	if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), "2 views") {
		t.Errorf("Release with two views open = %v, want ErrInvalid that reports both", err)
	}

	if _, ok := lease.Page(0, 0); ok {
		t.Error("released lease opened a view")
	}
	if n.leaseCount() != 1 {
		t.Error("release sent while views are open")
	}

	firstView.Close()
	firstView.Close() // does nothing
	if n.leaseCount() != 1 {
		t.Error("release sent while a view is open")
	}

	secondView.Close()
	testutil.Eventually(t, "closing the last view to release the lease", func() bool { return n.leaseCount() == 0 })
	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("second Release: %v", err)
	}
}

// The client acknowledges the revocation of a lease only once the lease has no open views.
func TestLastViewAcknowledgesRevocation(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	withView := mustFetch(t, c, ns, hashes)
	withoutView := mustFetch(t, c, ns, hashes)
	view, _ := withView.Page(1, 0)
	n.revokeAllLeases()
	isAcknowledged := func(id uint64) bool {
		n.mu.Lock()
		defer n.mu.Unlock()
		return slices.Contains(n.revokedLeases, id)
	}

	testutil.Eventually(t, "the revocation of the lease without views to be acknowledged",
		func() bool { return isAcknowledged(withoutView.ID) })
	if isAcknowledged(withView.ID) {
		t.Fatal("revocation acknowledged while a view is open")
	}
	if _, ok := withView.Page(0, 0); ok {
		t.Error("a revoked lease returned a new view")
	}
	if err := withView.Err(); !errors.Is(err, paging.ErrExpired) {
		t.Errorf("a revoked lease: got %v, want ErrExpired", err)
	}

	// The open view stays valid until it is closed.
	if err := checkPage(hashes[1], 0, view.Bytes()); err != nil {
		t.Error(err)
	}
	if err := view.Close(); err != nil {
		t.Errorf("the view of a revoked lease: %v", err)
	}

	testutil.Eventually(t, "acknowledgement after the last view", func() bool { return isAcknowledged(withView.ID) })
	for _, lease := range []*client.Lease{withView, withoutView} {
		if err := lease.Release(t.Context()); err != nil {
			t.Errorf("release after revocation: %v", err)
		}
	}

	if got := c.Metrics().RevokedLeases; got != 2 {
		t.Errorf("%d revocations counted, want 2", got)
	}
}

// A view detects from the slot's generation counter that the node has reused the slot.
func TestLostGeneration(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	lease := mustFetch(t, c, ns, hashes)
	intact, _ := lease.Page(0, 0)
	reused, _ := lease.Page(1, 0)
	if err := reused.Check(); err != nil {
		t.Fatalf("before reuse: %v", err)
	}

	n.reuseSlot(pageKey{ns: ns, hash: hashes[1], part: 0})
	if err := intact.Close(); err != nil {
		t.Errorf("a page that was not reused: %v", err)
	}
	if err := reused.Check(); !errors.Is(err, paging.ErrLost) {
		t.Errorf("check after reuse: got %v, want ErrLost", err)
	}
	if err := reused.Close(); !errors.Is(err, paging.ErrLost) {
		t.Errorf("close after reuse: got %v, want ErrLost", err)
	}

	if err := lease.Release(t.Context()); !errors.Is(err, paging.ErrLost) {
		t.Errorf("release after reuse: got %v, want ErrLost", err)
	}
}

// The node reports a reuse that the client's own checks did not observe.
func TestNodeReportsLostPages(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	lease := mustFetch(t, c, ns, hashes)
	view, _ := lease.Page(1, 0)
	view.Close()
	n.reuseSlot(pageKey{ns: ns, hash: hashes[1], part: 0})
	if err := lease.Release(t.Context()); !errors.Is(err, paging.ErrLost) {
		t.Errorf("release after reuse: got %v, want ErrLost", err)
	}
}

func TestLeasesAreRenewedWhileHeld(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	cfg := localConfig(n)
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 4))
	lease, err := c.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: chain(1, 4), TTL: 100 * time.Millisecond})
	if err != nil {
		t.Fatal(err)
	}

	renewalCount := func() int {
		n.mu.Lock()
		defer n.mu.Unlock()
		return len(n.renewedLeases)
	}

	testutil.Eventually(t, "three renewals", func() bool { return renewalCount() >= 3 })
	if err := lease.Release(t.Context()); err != nil {
		t.Error(err)
	}
	if c.Metrics().RenewedLeases < 3 {
		t.Error("renewals are not counted")
	}
}

func TestRenewReportsUnknownLeases(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 4))
	lease := mustFetch(t, c, ns, chain(1, 4))
	if err := c.Renew(t.Context(), time.Minute, lease); err != nil {
		t.Error(err)
	}

	// Make the node forget the lease.
	n.mu.Lock()
	for _, a := range n.attachments {
		clear(a.leases)
	}
	n.mu.Unlock()

	if err := c.Renew(t.Context(), time.Minute, lease); !errors.Is(err, paging.ErrExpired) {
		t.Errorf("renew of a lease that is not held: got %v, want ErrExpired", err)
	}

	lease.ReleaseAsync()
	if err := c.Renew(t.Context(), time.Minute, lease); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("renew of a released lease: got %v, want ErrClosed", err)
	}
}

// A fetch waits for an extent whose file descriptor arrives after the response.
func TestLateExtentDescriptor(t *testing.T) {
	n := newFakeNode(t)
	n.extentsReleased = make(chan struct{})
	n.start(t)
	writer := openClient(t, localConfig(n))
	ns := registerNamespace(t, writer)
	hashes := chain(1, 4)

	// A writer's descriptors would be delayed too, so store the pages directly.
	n.mu.Lock()
	for _, hash := range hashes {
		for part, bytes := range []int{16 << 10, 4096} {
			page := make([]byte, bytes)
			fillPage(hash, part, page)
			if _, err := n.storeLocked(pageKey{ns, hash, part}, page); err != nil {
				t.Fatal(err)
			}
		}
	}
	n.mu.Unlock()

	time.AfterFunc(50*time.Millisecond, func() { close(n.extentsReleased) })
	lease := mustFetch(t, writer, ns, hashes)
	if err := verifyLease(lease, hashes, testParts); err != nil {
		t.Error(err)
	}
	lease.ReleaseAsync()
}

func TestPrefetch(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)

	// With a positive priority, the fake node completes the prefetch.
	ticket, err := c.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: chain(1, 9), Priority: 1})
	if err != nil {
		t.Fatal(err)
	}

	seen := 0
	for range ticket.Ready() {
		seen++
	}

	if seen != 9 || ticket.AdmittedBlocks != 9 {
		t.Errorf("%d of %d blocks reported ready", seen, ticket.AdmittedBlocks)
	}
	if reason, err := ticket.Wait(t.Context()); reason != client.ReasonNone || err != nil {
		t.Errorf("the prefetch ended with %v, %v; want no reason or error", reason, err)
	}

	// With priority 0, the prefetch keeps running until it is cancelled or the node stops.
	running, err := c.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: chain(1, 9)})
	if err != nil {
		t.Fatal(err)
	}
	if err := running.Cancel(t.Context()); err != nil {
		t.Error(err)
	}
	if reason, err := running.Wait(t.Context()); reason != client.ReasonCancelled || err != nil {
		t.Errorf("a cancelled prefetch ended with %v, %v; want ReasonCancelled", reason, err)
	}

	interrupted, err := c.Prefetch(t.Context(), client.PrefetchRequest{Namespace: ns, Hashes: chain(1, 9)})
	if err != nil {
		t.Fatal(err)
	}

	node.stop()
	if reason, err := interrupted.Wait(t.Context()); reason != client.ReasonAttachmentEnded || err != nil {
		t.Errorf("after the node stopped, the prefetch ended with %v, %v; want ReasonAttachmentEnded", reason, err)
	}
}

func TestRetentionCalls(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 2))
	outcomes, err := c.Drop(t.Context(), ns, chain(1, 3))
	if err != nil {
		t.Fatal(err)
	}

	if outcomes[0] != client.ItemAccepted || outcomes[2] != client.ItemMissing {
		t.Errorf("Drop = %v, want stored blocks accepted and the last one missing", outcomes)
	}

	// The fake node does not implement these RPCs, which maps to ErrIncompatible.
	if _, err := c.Demote(t.Context(), ns, chain(1, 1), client.TierRAM); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("demote: got %v, want ErrIncompatible", err)
	}
	_, err = c.Retain(t.Context(), ns, chain(1, 1), client.Retention{Priority: 50})
	if !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("retain: got %v, want ErrIncompatible", err)
	}
}

// Config.Ranks may be unsorted and contain duplicates.
func TestRanksInAnyOrder(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	cfg := localConfig(n)
	cfg.Socket = ""
	cfg.Address = n.address
	cfg.Ranks = []uint32{3, 1, 0, 1}
	c := openClient(t, cfg)
	namespace := testNamespace()
	namespace.Layout.TP = 4
	for i := range namespace.Layout.Parts {
		namespace.Layout.Parts[i].Ranks = []uint32{uint32(i)}
	}

	ns, err := c.RegisterNamespace(t.Context(), namespace)
	if err != nil {
		t.Fatal(err)
	}
	reservation := mustReserve(t, c, client.ReserveRequest{Namespace: ns, Hashes: chain(1, 1)})
	if !reservation.Parts.Has(0) || !reservation.Parts.Has(1) {
		t.Errorf("ranks %v reserved parts %v, want parts 0 and 1", cfg.Ranks, reservation.Parts)
	}
}
