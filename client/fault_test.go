package client_test

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// countMappings counts this process's mappings of test extents, both the client's and the node's.
func countMappings(t testing.TB) int {
	t.Helper()
	maps, err := os.ReadFile("/proc/self/maps")
	if err != nil {
		t.Fatal(err)
	}
	return strings.Count(string(maps), "kvtier-client-test")
}

func TestOpenWithoutNode(t *testing.T) {
	t.Parallel()

	n := newFakeNode(t)
	c := openClient(t, localConfig(n))
	if _, err := c.RegisterNamespace(t.Context(), testNamespace()); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("a call without a node: got %v, want ErrUnavailable", err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()

	if err := c.Ready(ctx); !errors.Is(err, paging.ErrUnavailable) || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Ready without a node = %v, want ErrUnavailable and DeadlineExceeded", err)
	}

	n.start(t)
	if err := c.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 2))
}

// A view stays readable across a node restart, while the client reconnects on its own.
func TestNodeRestart(t *testing.T) {
	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 100) // two extents
	mustWrite(t, c, ns, hashes)
	lease := mustFetch(t, c, ns, hashes[:1])
	other := mustFetch(t, c, ns, hashes)
	view, ok := lease.Page(0, 0)
	if !ok {
		t.Fatal("Page returned no view of a leased page")
	}

	// Once the node stops, only the extent with the open view stays mapped.
	node.stop()
	testutil.Eventually(t, "calls to fail with ErrUnavailable", func() bool {
		_, err := c.Lookup(t.Context(), ns, hashes, paging.PartSet{})
		return errors.Is(err, paging.ErrUnavailable)
	})

	testutil.Eventually(t, "unused extents to be unmapped", func() bool { return countMappings(t) == 1 })
	if err := checkPage(hashes[0], 0, view.Bytes()); err != nil {
		t.Errorf("an open view after the node exited: %v", err)
	}

	for _, l := range []*client.Lease{lease, other} {
		if _, ok := l.Page(0, 0); ok {
			t.Error("got a new view of an extent of the stopped node")
		}
		if err := l.Err(); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("a lease of an ended attachment: got %v, want ErrUnavailable", err)
		}
	}

	if err := other.Release(t.Context()); err != nil {
		t.Errorf("release without a node: %v", err)
	}

	// After the restart, the same client can write and read again.
	node.start(t)
	if err := c.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}

	mustWrite(t, c, ns, chain(2, 10)) // the namespace was registered again
	newLease := mustFetch(t, c, ns, chain(2, 10))
	if err := verifyLease(newLease, chain(2, 10), testParts); err != nil {
		t.Error(err)
	}
	if err := newLease.Release(t.Context()); err != nil {
		t.Error(err)
	}

	if err := checkPage(hashes[0], 0, view.Bytes()); err != nil {
		t.Errorf("an open view after reconnecting: %v", err)
	}

	// Closing the old view unmaps the last extent of the previous node.
	before := countMappings(t)
	if err := view.Close(); err != nil {
		t.Errorf("close of the old view: %v", err)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("release of the old lease: %v", err)
	}
	if got := countMappings(t); got != before-1 {
		t.Errorf("%d mappings after closing the last old view, want one fewer than %d", got, before)
	}
}

// On reconnecting, the client names its previous attachment so that the node can free it, unless a
// view still uses that attachment's memory.
func TestReattachReportsPreviousAttachment(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 2))
	previousIDs := func() [][]byte {
		node.mu.Lock()
		defer node.mu.Unlock()
		return node.previousAttachments
	}

	closedFDConns := func() int {
		node.mu.Lock()
		defer node.mu.Unlock()
		return node.fdConnsClosed
	}

	node.closeGRPCConns()
	testutil.Eventually(t, "second attachment", func() bool { return len(previousIDs()) == 2 })
	if got := previousIDs()[1]; len(got) != 16 {
		t.Errorf("previous attachment not reported although no view is open: %x", got)
	}

	testutil.Eventually(t, "the first fd socket to close", func() bool { return closedFDConns() == 1 })

	if err := c.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}

	lease := mustFetch(t, c, ns, chain(1, 2))
	view, ok := lease.Page(0, 0)
	if !ok {
		t.Fatal("Page returned no view of a leased page")
	}

	node.closeGRPCConns()
	testutil.Eventually(t, "third attachment", func() bool { return len(previousIDs()) == 3 })
	if got := previousIDs()[2]; len(got) != 0 {
		t.Errorf("previous attachment reported while a view is open: %x", got)
	}
	if closedFDConns() != 1 {
		t.Error("the fd socket closed while a view is open")
	}

	if err := view.Close(); err != nil {
		t.Error(err)
	}
	testutil.Eventually(t, "the second fd socket to close", func() bool { return closedFDConns() == 2 })
}

func TestOpenFailsIfNodeRejectsClient(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	n.helloErr = fmt.Errorf("uid 7 belongs to no tenant: %w", paging.ErrDenied)
	if c, err := client.Open(t.Context(), localConfig(n)); !errors.Is(err, paging.ErrDenied) {
		t.Errorf("Open = %v, want ErrDenied", err)
		c.Close()
	}
}

// The circuit breaker opens when the node stops responding, fails calls without sending them, and
// closes when the node recovers.
func TestBreaker(t *testing.T) {
	node := startFakeNode(t)
	cfg := localConfig(node)
	cfg.StallTimeout = 0 // the default
	c := openClient(t, cfg)
	ns, err := registerWithRetry(t, c)
	if err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "write", func() bool { return tryWriteBlocks(t.Context(), c, ns, chain(1, 4)) == nil })
	var lease *client.Lease
	testutil.Eventually(t, "fetch", func() bool {
		lease, err = c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: chain(1, 4)})
		return err == nil
	})

	node.freeze()
	var calls sync.WaitGroup
	for name, call := range map[string]func() error{
		"Attach stream": func() error {
			_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: chain(1, 4)})
			return err
		},
		"unary": func() error { _, err := c.Lookup(t.Context(), ns, chain(1, 4), paging.PartSet{}); return err },
	} {
		calls.Go(func() {
			if err := call(); !errors.Is(err, paging.ErrUnavailable) {
				t.Errorf("%s call to a frozen node: got %v, want ErrUnavailable", name, err)
			}
		})
	}

	// Without the breaker, the calls would fail with ErrExpired. Fake-time tests check how soon it
	// opens.
	calls.Wait()

	// The UnavailableCalls counter below proves that these calls were never sent.
	for range 1000 {
		_, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: chain(1, 4)})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Fatalf("call while the breaker is open: got %v, want ErrUnavailable", err)
		}
	}

	if err := lease.Release(t.Context()); err != nil {
		t.Errorf("release while the breaker is open: %v", err)
	}
	if got := c.Metrics(); got.Stalls == 0 || got.UnavailableCalls < 1000 {
		t.Errorf("counted %d stalls and %d unavailable calls, want at least 1 and 1000",
			got.Stalls, got.UnavailableCalls)
	}

	node.unfreeze()
	testutil.Eventually(t, "calls to succeed again", func() bool {
		return c.Renew(t.Context(), 0) == nil
	})

	testutil.Eventually(t, "the lease and the abandoned fetch to be released",
		func() bool { return node.leaseCount() == 0 })
}

// Aborts are delivered once the node recovers. Otherwise staging space would stay reserved for
// minutes.
func TestAbortsReachNodeAfterRecovery(t *testing.T) {
	node := startFakeNode(t)
	cfg := localConfig(node)
	cfg.StallTimeout = 20 * time.Millisecond
	c := openClient(t, cfg)
	ns, err := registerWithRetry(t, c)
	if err != nil {
		t.Fatal(err)
	}

	reservations := make([]*client.Reservation, 2)
	for i := range reservations {
		testutil.Eventually(t, "reserve", func() bool {
			reservations[i], err = c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: chain(i+1, 4)})
			return err == nil
		})
	}

	node.freeze()
	if err := reservations[0].Abort(t.Context()); err != nil { // it trips the breaker
		t.Errorf("abort on an unresponsive node: %v", err)
	}

	testutil.Eventually(t, "the breaker to open",
		func() bool { return errors.Is(c.Renew(t.Context(), 0), paging.ErrUnavailable) })
	if err := reservations[1].Abort(t.Context()); err != nil {
		t.Errorf("abort while the breaker is open: %v", err)
	}

	node.unfreeze()
	testutil.Eventually(t, "both reservations to end", func() bool {
		node.mu.Lock()
		defer node.mu.Unlock()
		open := 0
		for _, a := range node.attachments {
			open += len(a.reservations)
		}
		return open == 0
	})
}

// registerWithRetry registers testNamespace, retrying because a short stall timeout can trip the
// breaker on a busy machine.
func registerWithRetry(t *testing.T, c *client.Client) (ns paging.NamespaceID, err error) {
	testutil.Eventually(t, "register", func() bool {
		ns, err = c.RegisterNamespace(t.Context(), testNamespace())
		return err == nil
	})
	return ns, err
}

// If the node grants a fetch after the caller's deadline, the client releases the lease.
func TestAbandonedFetchIsReleased(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	mustWrite(t, c, ns, chain(1, 4))
	granted := func() bool {
		node.mu.Lock()
		defer node.mu.Unlock()
		return node.lastLease == 1
	}

	// Retry until the request is sent before its deadline.
	for timeout := 20 * time.Millisecond; !granted(); timeout *= 2 {
		node.freeze()
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		_, err := c.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: chain(1, 4)})
		cancel()
		if !errors.Is(err, paging.ErrExpired) || !errors.Is(err, context.DeadlineExceeded) {
			t.Fatalf("Fetch past its deadline = %v, want ErrExpired and DeadlineExceeded", err)
		}
		node.unfreeze()
		if err := c.Renew(t.Context(), 0); err != nil { // a round trip flushes earlier requests
			t.Fatal(err)
		}
	}
	testutil.Eventually(t, "the lease to be released", func() bool { return node.leaseCount() == 0 })
}

// A call that blocks the Attach stream does not block pings, and ends at Config.CallTimeout.
func TestCallWithoutDeadlineEnds(t *testing.T) {
	n := startFakeNode(t)
	cfg := localConfig(n)
	cfg.StallTimeout = time.Second
	cfg.CallTimeout = 3 * time.Second
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	n.hangFetch.Store(true)
	_, err := c.Fetch(context.Background(), client.FetchRequest{Namespace: ns, Hashes: chain(1, 4)})
	if !errors.Is(err, paging.ErrExpired) || !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Fetch = %v, want ErrExpired and DeadlineExceeded", err)
	}

	if got := c.Metrics().Stalls; got != 0 {
		t.Errorf("%d breaker trips although the node responds to pings", got)
	}
}

func TestMalformedResponsesAreRejected(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)

	// editSlot returns a function that applies edit to the second slot of a response.
	editSlot := func(edit func(*paging.Slot)) func(*kvtierv1.FetchResponse) {
		return func(r *kvtierv1.FetchResponse) {
			s, err := paging.DecodeSlot(r.GetSlots()[paging.SlotBytes:])
			if err != nil {
				panic(err)
			}
			edit(&s)
			copy(r.GetSlots()[paging.SlotBytes:], paging.AppendSlot(nil, s))
		}
	}

	for name, corrupt := range map[string]func(*kvtierv1.FetchResponse){
		"offset beyond the extent":   editSlot(func(s *paging.Slot) { s.Offset = 1 << 40 }),
		"offset that wraps":          editSlot(func(s *paging.Slot) { s.Offset = ^uint64(0) &^ 4095 }),
		"end beyond the extent":      editSlot(func(s *paging.Slot) { s.Offset = 1<<20 - 4096; s.Bytes = 4097 }),
		"offset in generation table": editSlot(func(s *paging.Slot) { s.Offset = 0 }),
		"unaligned offset":           editSlot(func(s *paging.Slot) { s.Offset += 8 }),
		"length of another part":     editSlot(func(s *paging.Slot) { s.Bytes = 16 << 10 }),
		"length of 4 GiB":            editSlot(func(s *paging.Slot) { s.Bytes = 1<<32 - 1 }),
		"a slot in staging":          editSlot(func(s *paging.Slot) { s.Extent = 1 }),
		"unknown extent":             editSlot(func(s *paging.Slot) { s.Extent = 77 }),
		"truncated slot table":       func(r *kvtierv1.FetchResponse) { r.Slots = r.GetSlots()[:48] },
		"no slots":                   func(r *kvtierv1.FetchResponse) { r.Slots = nil },
		"more rows than blocks": func(r *kvtierv1.FetchResponse) {
			r.Slots = append(r.GetSlots(), r.GetSlots()...)
		},
		"fewer tiers than rows":        func(r *kvtierv1.FetchResponse) { r.Tiers = r.GetTiers()[:1] },
		"more usable blocks than rows": func(r *kvtierv1.FetchResponse) { r.UsableBlocks = 1000 },
	} {
		node.mu.Lock()
		node.corruptResponse = corrupt
		node.mu.Unlock()
		lease, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want ErrInvalid", name, err)
		}
		if lease != nil {
			t.Errorf("%s: got both a lease and an error", name)
		}
	}
	testutil.Eventually(t, "rejected grants to be released", func() bool { return node.leaseCount() == 0 })
}

func TestConcurrentReaders(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 200)
	mustWrite(t, c, ns, hashes)
	var readers sync.WaitGroup
	for reader := range 32 {
		readers.Go(func() {
			for round := range 30 {
				// Read ten blocks, from a position that varies with the reader and the round.
				from := (reader*7 + round*13) % 190
				lease, err := c.Fetch(t.Context(),
					client.FetchRequest{Namespace: ns, Hashes: hashes[from : from+10], Mode: client.ModeSet})
				if err != nil {
					t.Error(err)
					return
				}

				if err := verifyLease(lease, hashes[from:], testParts); err != nil {
					t.Error(err)
				}

				// Alternate between the three ways to release.
				switch round % 3 {
				case 0:
					lease.ReleaseAsync()
				case 1:
					err = lease.Release(t.Context())
				case 2:
					ctx, cancel := context.WithCancel(t.Context())
					cancel()
					err = lease.Release(ctx)
				}
				if err != nil {
					t.Error(err)
				}
			}
		})
	}

	readers.Wait()
	testutil.Eventually(t, "all leases to be released", func() bool { return node.leaseCount() == 0 })
	if got := c.Metrics(); got.Leases != 0 || got.Views != 0 {
		t.Errorf("%d leases, %d views left", got.Leases, got.Views)
	}
}

// Concurrent reads and writes across node restarts must not fault, hang or return wrong bytes.
func TestReadersWritersAndRestarts(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 50)
	ctx, cancel := context.WithCancel(t.Context())
	var work sync.WaitGroup
	reads := make([]atomic.Int64, 8)

	// Each worker writes its own six blocks and reads all of them, ignoring errors from restarts.
	for i := range 8 {
		work.Go(func() {
			for ctx.Err() == nil {
				_ = tryWriteBlocks(ctx, c, ns, hashes[i*6:i*6+6])
				lease, err := c.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes, Mode: client.ModeSet})
				if err != nil {
					_ = c.Ready(ctx)
					continue
				}

				for row := range lease.Rows {
					view, ok := lease.Page(row, row%2)
					if !ok {
						continue
					}
					if err := checkPage(hashes[row], row%2, view.Bytes()); err != nil {
						t.Error(err)
					}
					if err := view.Close(); err != nil {
						t.Error(err)
					}
					reads[i].Add(1)
				}

				if err := lease.Release(ctx); err != nil {
					t.Error(err)
				}
			}
		})
	}

	// Restart the node five times, each time after the workers have made progress.
	for range 5 {
		testutil.Eventually(t, "the client to attach and fetch",
			func() bool { return c.Ready(ctx) == nil && c.Metrics().Fetches > 0 })
		before := c.Metrics().Pages
		testutil.Eventually(t, "200 more pages to be read", func() bool { return c.Metrics().Pages > before+200 })
		node.stop()
		node.start(t)
	}

	for i := range reads { // on a busy machine a reader may start late
		testutil.Eventually(t, fmt.Sprintf("reader %d has read", i), func() bool { return reads[i].Load() > 0 })
	}
	cancel()
	work.Wait()
}

func TestCloseLeaksNothing(t *testing.T) {
	node := startFakeNode(t)
	countFDs := func() int {
		fds, err := os.ReadDir("/proc/self/fd")
		if err != nil {
			t.Fatal(err)
		}
		return len(fds)
	}

	hashes := chain(1, 4)
	first := openClient(t, localConfig(node))
	ns := registerNamespace(t, first)
	mustWrite(t, first, ns, hashes)

	// A fetch waits for extents to be mapped, but a commit does not. Fetch here so that the
	// baseline includes the first client's mappings.
	if err := mustFetch(t, first, ns, hashes).Release(t.Context()); err != nil {
		t.Fatal(err)
	}

	for remote, cfg := range clientConfigs(node) {
		before := countFDs()
		mappingsBefore := countMappings(t)
		for range 5 {
			c, err := client.Open(t.Context(), cfg)
			if err != nil {
				t.Fatal(err)
			}

			registerNamespace(t, c)
			lease := mustFetch(t, c, ns, hashes)
			reservation, err := c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: chain(2, 2)})
			if err != nil {
				t.Fatal(err)
			}
			if lease.UsableBlocks != 4 {
				t.Errorf("got %d usable blocks, want 4", lease.UsableBlocks)
			}

			// Only a local client, whose reservation is in shared memory, reports it as still open.
			if err := c.Close(); errors.Is(err, paging.ErrInvalid) == remote {
				t.Errorf("remote=%v: close with a reservation open: %v", remote, err)
			}
			if err := reservation.Abort(t.Context()); err != nil {
				t.Error(err)
			}
		}

		testutil.Eventually(t, fmt.Sprintf("remote=%v: file descriptors to be closed", remote),
			func() bool { return countFDs() <= before })
		testutil.Eventually(t, fmt.Sprintf("remote=%v: extents to be unmapped", remote),
			func() bool { return countMappings(t) <= mappingsBefore })
	}
}

// Ready must wake up when the breaker closes, although the link has not changed.
func TestReadyReturnsWhenNodeRecovers(t *testing.T) {
	node := startFakeNode(t)
	cfg := localConfig(node)
	cfg.StallTimeout = 0 // the default
	c := openClient(t, cfg)
	ns, err := registerWithRetry(t, c)
	if err != nil {
		t.Fatal(err)
	}

	node.freeze()
	testutil.Eventually(t, "the breaker opens", func() bool {
		_, err := c.Lookup(t.Context(), ns, chain(1, 4), paging.PartSet{})
		return errors.Is(err, paging.ErrUnavailable)
	})

	callsBefore := c.Metrics().UnavailableCalls
	ready := make(chan error)
	go func() { ready <- c.Ready(t.Context()) }()
	testutil.Eventually(t, "Ready to block", func() bool { return c.Metrics().UnavailableCalls > callsBefore })
	node.unfreeze()
	select {
	case err := <-ready:
		if err != nil {
			t.Error(err)
		}
	case <-time.After(time.Minute):
		t.Error("Ready still blocks after the node recovered")
	}
}
