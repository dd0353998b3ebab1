package client_test

import (
	"errors"
	"slices"
	"testing"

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
