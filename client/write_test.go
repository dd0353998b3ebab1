package client_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

// mustReserve makes a reservation that is aborted when the test ends.
func mustReserve(t testing.TB, c *client.Client, r client.ReserveRequest) *client.Reservation {
	t.Helper()
	reservation, err := c.Reserve(t.Context(), r)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { reservation.Abort(context.Background()) })
	return reservation
}

// fillReservedRow writes the expected contents into a row's reserved pages. hashes is the list that
// was reserved.
func fillReservedRow(reservation *client.Reservation, row int, hashes []paging.BlockHash) {
	for part := range 2 {
		if dst := reservation.Page(row, part); dst != nil {
			fillPage(hashes[reservation.Block(row)], part, dst)
		}
	}
}

func TestReservationRowByRow(t *testing.T) {
	t.Parallel()

	for _, remote := range []bool{false, true} {
		t.Run(fmt.Sprintf("remote=%v", remote), func(t *testing.T) {
			n := startFakeNode(t)
			c := openClient(t, clientConfigs(n)[remote])
			ns := registerNamespace(t, c)

			// Block 2 is already stored, so the six blocks get five rows.
			hashes := chain(1, 6)
			mustWrite(t, c, ns, hashes[2:3])
			reservation := mustReserve(t, c, client.ReserveRequest{Namespace: ns, Hashes: hashes})
			if reservation.Rows() != 5 || reservation.Outcomes[2] != client.OutcomeExists || reservation.Block(2) != 3 {
				t.Fatalf("got %d rows and outcomes %v, want 5 rows that skip block 2",
					reservation.Rows(), reservation.Outcomes)
			}

			if got := len(reservation.Page(0, 0)); got != 16<<10 {
				t.Errorf("got a page of %d bytes, want 16 KiB", got)
			}
			if reservation.Page(5, 0) != nil || reservation.Page(0, 2) != nil || reservation.Page(-1, 0) != nil {
				t.Error("got a buffer for a page that was not reserved")
			}

			for row := range reservation.Rows() {
				fillReservedRow(reservation, row, hashes)
			}

			// Commit two rows. Invalid row lists are then rejected.
			outcomes, err := reservation.Commit(t.Context(), client.CommitOptions{Rows: []int{3, 0}})
			if err != nil || len(outcomes) != 2 || outcomes[0] != client.OutcomeCommitted {
				t.Fatalf("Commit returned unexpected outcomes %v, error %v", outcomes, err)
			}
			if reservation.Page(3, 0) != nil {
				t.Error("got a buffer for a committed row")
			}

			for name, rows := range map[string][]int{"already committed": {1, 3}, "listed twice": {1, 1}} {
				_, err := reservation.Commit(t.Context(), client.CommitOptions{Rows: rows})
				if !errors.Is(err, paging.ErrClosed) {
					t.Errorf("commit of a row that is %s: got %v, want ErrClosed", name, err)
				}
			}

			for name, rows := range map[string][]int{"a row out of range": {9}, "a negative row": {-1}, "no rows": {}} {
				_, err := reservation.Commit(t.Context(), client.CommitOptions{Rows: rows})
				if !errors.Is(err, paging.ErrInvalid) {
					t.Errorf("commit with %s: got %v, want ErrInvalid", name, err)
				}
			}

			// Committing the remaining rows ends the reservation.
			outcomes, err = reservation.Commit(t.Context(), client.CommitOptions{})
			if err != nil || len(outcomes) != 3 {
				t.Fatalf("commit of the remaining rows = %v, %v; want 3 outcomes", outcomes, err)
			}
			if _, err := reservation.Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, paging.ErrClosed) {
				t.Errorf("commit after the last row: got %v, want ErrClosed", err)
			}
			if err := reservation.Abort(t.Context()); err != nil {
				t.Errorf("abort after the last row: %v", err)
			}

			lease := mustFetch(t, c, ns, hashes)
			if lease.UsableBlocks != 6 {
				t.Errorf("got %d usable blocks, want 6", lease.UsableBlocks)
			}
			if err := verifyLease(lease, hashes, testParts); err != nil {
				t.Error(err)
			}
			if err := lease.Release(t.Context()); err != nil {
				t.Error(err)
			}
		})
	}
}

func TestAbortPublishesNothing(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	reservation := mustReserve(t, c, client.ReserveRequest{Namespace: ns, Hashes: chain(1, 4)})
	if err := reservation.Abort(t.Context()); err != nil {
		t.Fatal(err)
	}
	if reservation.Page(0, 0) != nil {
		t.Error("got a buffer from an aborted reservation")
	}

	if _, err := reservation.Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("commit after abort: got %v, want ErrClosed", err)
	}
	if p, err := c.Lookup(t.Context(), ns, chain(1, 4), paging.PartSet{}); err != nil || p.UsableBlocks != 0 {
		t.Errorf("Lookup after the abort = %d blocks, %v; want 0", p.UsableBlocks, err)
	}
}

// An overloaded node has not touched the rows, so the commit can be retried.
func TestCommitRetryAfterOverload(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	reservation := mustReserve(t, c, client.ReserveRequest{Namespace: ns, Hashes: chain(1, 2)})
	n.overloaded.Store(true)
	if _, err := reservation.Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, paging.ErrUnavailable) {
		t.Fatalf("commit to an overloaded node: got %v, want ErrUnavailable", err)
	}

	n.overloaded.Store(false)
	outcomes, err := reservation.Commit(t.Context(), client.CommitOptions{})
	if err != nil || outcomes[1] != client.OutcomeCommitted {
		t.Errorf("retried Commit = %v, %v; want committed", outcomes, err)
	}
}

func TestCommitAfterTheDeadline(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 2)
	reservation := mustReserve(t, c, client.ReserveRequest{Namespace: ns, Hashes: hashes, TTL: time.Nanosecond})
	outcomes, err := reservation.Commit(t.Context(), client.CommitOptions{})
	if err != nil || outcomes[0] != client.OutcomeExpired {
		t.Fatalf("Commit returned unexpected outcomes %v, error %v", outcomes, err)
	}

	n.mu.Lock()
	for _, attachment := range n.attachments {
		if len(attachment.reservations) != 1 {
			t.Errorf("%d reservations open, want 1 until the client aborts it", len(attachment.reservations))
		}
	}
	n.mu.Unlock()

	if err := reservation.Abort(t.Context()); err != nil {
		t.Error(err)
	}

	n.mu.Lock()
	defer n.mu.Unlock()

	for _, attachment := range n.attachments {
		if len(attachment.reservations) != 0 {
			t.Errorf("%d reservations open after abort", len(attachment.reservations))
		}
	}
}

func TestReservationAcrossRestart(t *testing.T) {
	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 2)
	reservation := mustReserve(t, c, client.ReserveRequest{Namespace: ns, Hashes: hashes})
	n.stop()
	testutil.Eventually(t, "the attachment to end",
		func() bool { return c.Renew(t.Context(), 0) != nil && c.Metrics().MappedBytes == 0 })
	fillReservedRow(reservation, 0, hashes) // the memory is still mapped
	if _, err := reservation.Commit(t.Context(), client.CommitOptions{}); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("commit to a node that is gone: got %v, want ErrUnavailable", err)
	}

	if err := reservation.Abort(t.Context()); err != nil {
		t.Errorf("abort: %v", err)
	}
	testutil.Eventually(t, "the staging memory to be unmapped", func() bool { return countMappings(t) == 0 })
}

// Eight writers share one page of staging for 1,000 blocks, so each batch waits for another writer.
func TestWritersShareOnePageOfStaging(t *testing.T) {
	t.Parallel()

	n := newFakeNode(t)
	n.stagingBytes = n.slotBytes
	n.start(t)
	c := openClient(t, localConfig(n))
	namespace := testNamespace()
	namespace.Layout.Parts = namespace.Layout.Parts[:1]
	ns, err := c.RegisterNamespace(t.Context(), namespace)
	if err != nil {
		t.Fatal(err)
	}

	hashes := chain(1, 1000)
	var writers sync.WaitGroup
	for i := range 8 {
		writers.Go(func() {
			if err := tryWriteBlocks(t.Context(), c, ns, hashes[i*125:(i+1)*125]); err != nil {
				t.Error(err)
			}
		})
	}

	writers.Wait()
	lease := mustFetch(t, c, ns, hashes)
	if lease.UsableBlocks != 1000 {
		t.Errorf("got %d usable blocks, want 1000", lease.UsableBlocks)
	}
	if err := verifyLease(lease, hashes, 1); err != nil {
		t.Error(err)
	}
	lease.ReleaseAsync()
}

func TestStagingTooSmallForABlock(t *testing.T) {
	t.Parallel()

	for _, remote := range []bool{false, true} {
		n := newFakeNode(t)
		n.stagingBytes = n.slotBytes // one page, but a block has two
		n.start(t)
		cfg := clientConfigs(n)[remote]
		cfg.StagingBytes = n.slotBytes
		c := openClient(t, cfg)
		ns := registerNamespace(t, c)
		if err := tryWriteBlocks(t.Context(), c, ns, chain(1, 2)); !errors.Is(err, paging.ErrNoSpace) {
			t.Errorf("remote=%v: got %v, want ErrNoSpace", remote, err)
		}
	}
}

func TestFailedFillPublishesNothing(t *testing.T) {
	t.Parallel()

	n := startFakeNode(t)
	c := openClient(t, localConfig(n))
	ns := registerNamespace(t, c)
	errFill := errors.New("device lost")
	_, err := c.WriteBlocks(
		t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: chain(1, 4)},
		client.CommitOptions{},
		func(row, _ int, _ []byte) error {
			if row == 2 {
				return errFill
			}
			return nil
		},
	)
	if !errors.Is(err, errFill) {
		t.Errorf("WriteBlocks = %v, want the fill callback's error", err)
	}

	if p, err := c.Lookup(t.Context(), ns, chain(1, 4), paging.PartSet{}); err != nil || p.UsableBlocks != 0 {
		t.Errorf("Lookup after the failed fill = %d blocks, %v; want 0", p.UsableBlocks, err)
	}
}

func TestBlockTwiceInOneWrite(t *testing.T) {
	t.Parallel()

	for _, remote := range []bool{false, true} {
		n := startFakeNode(t)
		c := openClient(t, clientConfigs(n)[remote])
		ns := registerNamespace(t, c)
		hashes := append(chain(1, 2), chain(1, 1)...)
		outcomes, err := c.WriteBlocks(
			t.Context(),
			client.ReserveRequest{Namespace: ns, Hashes: hashes},
			client.CommitOptions{},
			func(row, part int, dst []byte) error {
				fillPage(hashes[row], part, dst)
				return nil
			},
		)
		if err != nil || outcomes[1] != client.OutcomeCommitted || outcomes[2] != client.OutcomeRepeated {
			t.Errorf("remote=%v: WriteBlocks = %v, %v; want the duplicate reported as repeated",
				remote, outcomes, err)
		}
	}
}

// If the response to Reserve is lost, the client aborts the reservation to free its staging space.
func TestAbandonedReserveIsAborted(t *testing.T) {
	t.Parallel()

	node := startFakeNode(t)
	c := openClient(t, localConfig(node))
	ns := registerNamespace(t, c)
	hashes := chain(1, 32) // fills the whole staging area
	node.hangReserve.Store(true)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	// Give up on the call only after the node has reserved the slots.
	result := make(chan error, 1)
	go func() {
		_, err := c.Reserve(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes})
		result <- err
	}()
	testutil.Eventually(t, "the node to make the reservation", func() bool { return node.hungReserves.Load() > 0 })
	cancel()
	if err := <-result; !errors.Is(err, context.Canceled) {
		t.Fatalf("Reserve without a response = %v, want context.Canceled", err)
	}

	node.hangReserve.Store(false)
	testutil.Eventually(t, "staging space to be freed", func() bool {
		reservation, err := c.Reserve(t.Context(), client.ReserveRequest{Namespace: ns, Hashes: hashes})
		if err != nil {
			t.Fatal(err)
		}
		defer reservation.Abort(t.Context())
		return reservation.Rows() == len(hashes)
	})
}

// Cancelling Reserve at any point must leave no reservation open on a real node.
func TestDaemonReserveCancelledAtAnyPoint(t *testing.T) {
	t.Parallel()

	n := startDaemon(t, nil)
	c := openClient(t, localDaemonConfig(n))
	ns := registerNamespace(t, c)
	hashes := chain(1, 30)

	// Time one Reserve and Abort, so that the cancellations below can be spread over a call.
	start := time.Now()
	mustReserve(t, c, client.ReserveRequest{Namespace: ns, Hashes: hashes}).Abort(t.Context())
	callDuration := time.Since(start)
	reservedRows := 0
	for i := 0; i < 400 || (reservedRows == 0 && i < 4000); i++ { // sweep the cancellation across the call
		ctx, cancel := context.WithCancel(t.Context())
		stop := time.AfterFunc(time.Duration(i)*callDuration/200, cancel)
		reservation, err := c.Reserve(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes})
		stop.Stop()
		cancel()
		if err == nil {
			reservedRows += reservation.Rows()
			err = reservation.Abort(t.Context())
		}
		if err != nil && !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
	}

	if reservedRows == 0 {
		t.Error("every Reserve was cancelled")
	}
	testutil.Eventually(t, "all reservations to end", func() bool { return n.Metrics().Reservations == 0 })
}
