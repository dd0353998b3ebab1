package client_test

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// Lease.Slot gives a page's location to a device, whose reads the client cannot observe. The pages
// therefore stay pinned until Release, even after a revocation or a lost connection.
func TestSlotPinsPagesUntilRelease(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	isAcknowledged := func(id uint64) bool {
		node.mu.Lock()
		defer node.mu.Unlock()
		return slices.Contains(node.revokedLeases, id)
	}

	// A revocation is not acknowledged until the lease is released, with either method.
	for method, release := range map[string]func(*client.Lease) error{
		"Release":      func(l *client.Lease) error { return l.Release(t.Context()) },
		"ReleaseAsync": func(l *client.Lease) error { l.ReleaseAsync(); return nil },
	} {
		withSlots := mustFetch(t, c, ns, hashes)
		withoutSlots := mustFetch(t, c, ns, hashes)
		for row := range hashes {
			if _, ok := withSlots.Slot(row, 0); !ok {
				t.Fatalf("no slot for row %d", row)
			}
		}

		node.revokeAllLeases()
		testutil.Eventually(t, "the revocation of the lease without slots to be acknowledged",
			func() bool { return isAcknowledged(withoutSlots.ID) })
		if isAcknowledged(withSlots.ID) || node.leaseCount() != 1 {
			t.Errorf("%s: revocation acknowledged while a device is reading", method)
		}
		if _, ok := withSlots.Slot(0, 0); ok || !errors.Is(withSlots.Err(), paging.ErrExpired) {
			t.Errorf("%s: revoked lease returned a slot or has the wrong error: %v", method, withSlots.Err())
		}

		if err := errors.Join(release(withSlots), withoutSlots.Release(t.Context())); err != nil {
			t.Errorf("%s after revocation: %v", method, err)
		}
		testutil.Eventually(t, "the lease to be released", func() bool { return node.leaseCount() == 0 })
	}

	// After a lost connection, the fd socket stays open until the release, which keeps the pages
	// pinned.
	lease := mustFetch(t, c, ns, hashes)
	if _, ok := lease.Slot(0, 0); !ok {
		t.Fatal("Slot returned no slot for a leased page")
	}

	node.closeGRPCConns()
	testutil.Eventually(t, "the client to reconnect",
		func() bool { return c.Metrics().Reconnects == 1 && c.Renew(t.Context(), 0) == nil })
	node.mu.Lock()
	closed := node.fdConnsClosed
	previous := node.previousAttachments[len(node.previousAttachments)-1]
	node.mu.Unlock()

	if closed != 0 || previous != nil {
		t.Errorf("while a device is reading: %d fd sockets closed, attachment %x reported as unused", closed, previous)
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Error(err)
	}

	testutil.Eventually(t, "the fd socket to close after the release", func() bool {
		node.mu.Lock()
		defer node.mu.Unlock()
		return node.fdConnsClosed == 1
	})
}

// ReleaseAfter still works on a revoked lease, because a device may have kernels queued that read
// its pages.
func TestFenceAfterRevocation(t *testing.T) {
	t.Parallel()

	node := startDaemonWithHBM(t)
	cfg := localDaemonConfig(node)
	cfg.DevicePool = true
	cfg.Fences = true
	cfg.MaxLeaseDuration = time.Nanosecond // disables automatic renewal
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	fences, err := c.Fences(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	lease := fetchToHBM(t, c, ns, hashes)
	if _, ok := lease.Slot(0, 0); !ok {
		t.Fatal("Slot returned no slot for a leased page")
	}
	if err := c.Renew(t.Context(), time.Millisecond, lease); err != nil { // makes the lease expire at once
		t.Fatal(err)
	}

	testutil.Eventually(t, "the revocation", func() bool { return c.Metrics().RevokedLeases == 1 })
	if err := lease.ReleaseAfter(t.Context(), fences.At(engineDone, 1)); err != nil {
		t.Fatal(err)
	}
	if m := node.Metrics(); m.FencedLeases != 1 || m.Leases != 1 {
		t.Errorf("%d leases are held, %d wait for a fence; want 1, 1", m.Leases, m.FencedLeases)
	}

	fences.Signal(engineDone, 1)
	testutil.Eventually(t, "the pages to be released", func() bool { return node.Metrics().Leases == 0 })
	if err := fences.Close(); err != nil {
		t.Error(err)
	}
}

// A fence also protects RAM pages, even for an engine without a device pool.
func TestFencedRAMPagesOutliveClient(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, nil)
	cfg := localDaemonConfig(n)
	cfg.Fences = true
	c := openClient(t, cfg)
	ns := registerNamespace(t, c)
	hashes := chain(1, 4)
	mustWrite(t, c, ns, hashes)
	fences, err := c.Fences(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	lease := mustFetch(t, c, ns, hashes)
	if err := errors.Join(lease.ReleaseAfter(t.Context(), fences.At(engineDone, 1)), c.Close()); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the client to detach", func() bool { return n.Metrics().Attachments == 0 })
	if m := n.Metrics(); m.FencedLeases != 1 || m.Leases != 1 {
		t.Errorf("%d leases are held, %d wait for a fence; want 1, 1", m.Leases, m.FencedLeases)
	}

	fences.Signal(engineDone, 1)
	testutil.Eventually(t, "the pages to be released", func() bool { return n.Metrics().Leases == 0 })
	if err := fences.Close(); err != nil {
		t.Error(err)
	}
}
