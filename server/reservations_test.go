package server_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/status"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// A write has two phases. Reserve allocates a slot for the engine in its staging memory (shared memory
// that it can write) for each page. The engine fills the slots, and Commit then publishes the
// pages. These tests cover late, concurrent and misbehaving writers.

// Wire values of the outcomes that Reserve and Commit report for each block.
const (
	reserved    = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_RESERVED)
	exists      = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_EXISTS)
	inFlight    = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_IN_FLIGHT)
	stagingFull = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_STAGING_FULL)
	noSpace     = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_NO_SPACE)
	committed   = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_COMMITTED)
	expired     = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_EXPIRED)
	repeated    = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_REPEATED)
)

// A reservation blocks other writers only until its deadline, after which its commit fails.
func TestCommitAfterDeadline(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	slowWriter := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	otherWriter := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := slowWriter.register(4096, onePart)
	inProgress := blockHashes(10, 4)
	slowWriter.reserve(ns, inProgress, time.Minute)
	o := otherWriter.reserve(ns, inProgress, time.Minute)
	if !bytes.Equal(o.GetOutcomes(), bytes.Repeat([]byte{inFlight}, 4)) ||
		o.GetInFlightFor().AsDuration() <= 0 {
		t.Errorf("reserve during another engine's write: %v, in flight for %v",
			o.GetOutcomes(), o.GetInFlightFor().AsDuration())
	}

	hashes := blockHashes(0, 4)
	reservation := slowWriter.reserve(ns, hashes, 50*time.Millisecond)

	// The reserved space is freed at the deadline, so another client can write the blocks.
	testutil.Eventually(t, "the blocks are free again", func() bool {
		return bytes.Equal(otherWriter.put(ns, hashes), bytes.Repeat([]byte{committed}, 4))
	})

	if got := slowWriter.commit(reservation.GetReservation()); !bytes.Equal(got, bytes.Repeat([]byte{expired}, 4)) {
		t.Errorf("late commit: %v, want all expired", got)
	}
	_, err := slowWriter.pages.Commit(slowWriter.ctx,
		&kvtierv1.CommitRequest{Attachment: slowWriter.id, Reservation: reservation.GetReservation()})
	if !errors.Is(kvstatus.Err(err), paging.ErrNotFound) {
		t.Errorf("the reservation is still open after its commit: %v", err)
	}

	l := slowWriter.fetch(ns, hashes, time.Minute)
	for i, s := range slowWriter.decodeSlots(l.GetSlots()) {
		if !bytes.Equal(slowWriter.slotBytes(s), expectedPage(4096, hashes[i], 0)) {
			t.Errorf("block %d: wrong bytes", i)
		}
	}

	slowWriter.release(l.GetLeaseId())
	if m := n.Metrics(); m.ReservationsExpired+uint64(m.Hierarchy.ExpiredReservations) == 0 || m.Reservations != 1 {
		t.Errorf("%d expired and %d open reservations, want at least 1 expired and exactly 1 open",
			m.ReservationsExpired, m.Reservations)
	}
}

// An attachment can neither commit nor abort another one's reservation.
func TestCommitByAnotherAttachment(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	owner := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	other := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := owner.register(4096, onePart)
	r := owner.reserve(ns, blockHashes(0, 1), time.Minute)
	_, err := other.pages.Commit(other.ctx,
		&kvtierv1.CommitRequest{Attachment: other.id, Reservation: r.GetReservation()})
	if !errors.Is(kvstatus.Err(err), paging.ErrNotFound) {
		t.Errorf("commit by another attachment: %v, want not found", err)
	}

	_, err = other.pages.Abort(other.ctx, &kvtierv1.AbortRequest{Attachment: other.id, Reservation: r.GetReservation()})
	if err != nil {
		t.Errorf("abort of an unknown reservation: %v, want success", err)
	}
	if got := owner.commit(r.GetReservation()); !bytes.Equal(got, []byte{committed}) {
		t.Errorf("commit by the owner: got outcomes %v, want committed", got)
	}
}

// Writing to staging during or after Commit cannot change a published page or invalidate its
// checksum.
func TestWriteIntoStagingDuringAndAfterCommit(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	const pageBytes = 256 << 10
	ns := engine.register(pageBytes, onePart)
	for round := range 20 {
		hashes := blockHashes(round, 1)
		reservation := engine.reserve(ns, hashes, time.Minute)
		staging := engine.slotBytes(engine.decodeSlots(reservation.GetSlots())[0])

		// Keep overwriting the staging slot while the node commits it.
		stop := make(chan struct{})
		var overwriter sync.WaitGroup
		overwriter.Go(func() {
			for value := byte(0); ; value++ {
				select {
				case <-stop:
					return
				default:
					fillBytes(staging, value)
				}
			}
		})

		if got := engine.commit(reservation.GetReservation()); !bytes.Equal(got, []byte{committed}) {
			t.Fatalf("round %d: got outcomes %v, want committed", round, got)
		}

		lease := engine.fetch(ns, hashes, time.Minute)
		slot := engine.decodeSlots(lease.GetSlots())[0]
		published := bytes.Clone(engine.slotBytes(slot))
		close(stop)
		overwriter.Wait()
		fillBytes(staging, 0xee)
		if sum := paging.Checksum(published); sum != slot.Checksum {
			t.Errorf("round %d: the page has checksum %x, but the node reported %x", round, sum, slot.Checksum)
		}

		if !bytes.Equal(published, engine.slotBytes(slot)) {
			t.Errorf("round %d: a published page changed", round)
		}
		engine.release(lease.GetLeaseId())
	}
}

// A late write to an expired reservation cannot corrupt a newer reservation, because the expired
// slots are not reused until the client commits or aborts them.
func TestLateFillOfAnExpiredReservation(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := e.register(64<<10, onePart)
	expiredReservation := e.reserve(ns, blockHashes(0, 2), 20*time.Millisecond)
	testutil.Eventually(t, "the reservation expires", func() bool { return n.Metrics().ReservationsExpired == 1 })

	isExpiredSlot := map[paging.Slot]bool{}
	expiredSlots := e.decodeSlots(expiredReservation.GetSlots())
	for _, s := range expiredSlots {
		isExpiredSlot[s] = true
	}

	// New reservations must get other slots, so that late writes do not affect them.
	for round := 1; round < 30; round++ {
		hashes := blockHashes(10*round, 2)
		r := e.reserve(ns, hashes, time.Minute)
		for i, s := range e.decodeSlots(r.GetSlots()) {
			if isExpiredSlot[s] {
				t.Fatalf("round %d: the expired reservation's staging was reused", round)
			}
			fillPage(e.slotBytes(s), hashes[i], 0)
		}

		for _, s := range expiredSlots { // the late fill
			fillBytes(e.slotBytes(s), byte(round))
		}

		e.commit(r.GetReservation())
		l := e.fetch(ns, hashes, time.Minute)
		for i, s := range e.decodeSlots(l.GetSlots()) {
			if !bytes.Equal(e.slotBytes(s), expectedPage(64<<10, hashes[i], 0)) {
				t.Fatalf("round %d: wrong bytes", round)
			}
		}
		e.release(l.GetLeaseId())
	}

	if got := e.commit(expiredReservation.GetReservation()); !bytes.Equal(got, []byte{expired, expired}) {
		t.Errorf("late commit: got outcomes %v, want all expired", got)
	}

	// Once the client ends the reservation, its staging memory is reused.
	var reused bool
	for round := 100; round < 130 && !reused; round++ {
		r := e.reserve(ns, blockHashes(10*round, 16), time.Minute)
		for _, s := range e.decodeSlots(r.GetSlots()) {
			reused = reused || isExpiredSlot[s]
		}
		_, err := e.pages.Abort(e.ctx, &kvtierv1.AbortRequest{Attachment: e.id, Reservation: r.GetReservation()})
		if err != nil {
			t.Fatal(err)
		}
	}

	if !reused {
		t.Error("staging was not reused after the reservation ended")
	}
}

// An engine process with the default staging size always leaves room for another one, such as a
// scheduler that attaches after all workers.
func TestStagingForOneMoreEngine(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.RAMBytes = 64 << 20
	cfg.StagingBytes = 0 // the default: 16 MiB of staging, and 8 MiB per client
	n := startNode(t, cfg)
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()

	for i := range 6 {
		var clientCfg client.Config
		if i%3 == 2 { // every third client asks for a single page instead of the default
			clientCfg.StagingBytes = 4096
		}
		c := n.client(t, clientCfg)
		if err := c.Ready(ctx); err != nil {
			t.Fatalf("client %d: %v", i, err)
		}
		if _, err := c.RegisterNamespace(ctx, testNamespace(4096, onePart)); err != nil {
			t.Fatalf("client %d: %v", i, err)
		}
	}
}

// With one page of staging each, 8 clients write mostly overlapping blocks. Every block is stored
// exactly once and correctly.
func TestStagingOfOnePage(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.RAMBytes = 64 << 20
	n := startNode(t, cfg)
	const pageBytes, sharedBlocks, ownBlocks, clients = 4096, 800, 200, 8
	var wg sync.WaitGroup
	errs := make(chan error, clients)
	for i := range clients {
		c := n.client(t, client.Config{StagingBytes: pageBytes})
		wg.Go(func() {
			hashes := append(blockHashes(0, sharedBlocks), blockHashes(10000*(i+1), ownBlocks)...)
			errs <- writeWithSmallStaging(t, c, pageBytes, hashes)
		})
	}

	wg.Wait()
	for range clients {
		if err := <-errs; err != nil {
			t.Error(err)
		}
	}

	c := n.client(t, client.Config{})
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(pageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}

	// Read back the shared blocks (set 0), and then the blocks of each client.
	for i := range clients + 1 {
		hashes := blockHashes(10000*i, ownBlocks)
		if i == 0 {
			hashes = blockHashes(0, sharedBlocks)
		}
		l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes})
		if err != nil || l.UsableBlocks != len(hashes) {
			t.Fatalf("set %d: %d usable, %v", i, l.UsableBlocks, err)
		}
		checkLease(t, l, hashes, onePart)
	}

	if m := n.Metrics(); m.Hierarchy.CommittedBlocks != sharedBlocks+clients*ownBlocks || m.Reservations != 0 {
		t.Errorf("%d blocks were committed, want %d; %d reservations open",
			m.Hierarchy.CommittedBlocks, sharedBlocks+clients*ownBlocks, m.Reservations)
	}
}

// writeWithSmallStaging writes blocks through a client with little staging memory. It returns an error
// unless every block is stored or being written by another client.
func writeWithSmallStaging(t testing.TB, c *client.Client, pageBytes uint64, hashes []paging.BlockHash) error {
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(pageBytes, onePart))
	if err != nil {
		return err
	}

	outcomes, err := c.WriteBlocks(
		t.Context(),
		client.ReserveRequest{Namespace: ns, Hashes: hashes},
		client.CommitOptions{},
		func(row, part int, dst []byte) error {
			fillPage(dst, hashes[row], part)
			return nil
		},
	)
	if err != nil {
		return err
	}

	for i, o := range outcomes {
		switch o {
		case client.OutcomeCommitted, client.OutcomeExists, client.OutcomeInFlight, client.OutcomeDuplicate:
		default:
			return fmt.Errorf("block %d: %v", i, o)
		}
	}
	return nil
}

// One Reserve reports existing, reserved and repeated blocks, and those that do not fit in staging.
func TestReserveOutcomes(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{StagingBytes: 32 << 10})
	ns := engine.register(4096, onePart)
	stored := blockHashes(0, 2)
	engine.put(ns, stored)

	// Request the two stored blocks and twelve new ones, with block 2 repeated at position 4.
	fresh := blockHashes(10, 12)
	hashes := slices.Concat(stored, fresh[:2], fresh[:1], fresh[2:])
	reservation := engine.reserve(ns, hashes, time.Minute)
	outcomes := reservation.GetOutcomes()
	if outcomes[0] != exists || outcomes[1] != exists || outcomes[2] != reserved ||
		outcomes[4] != repeated || outcomes[len(outcomes)-1] != stagingFull {
		t.Errorf("got outcomes %v, want 2 existing, then reserved, 1 repeated and finally staging full", outcomes)
	}

	if got := len(reservation.GetSlots()) / paging.SlotBytes; got != bytes.Count(outcomes, []byte{reserved}) {
		t.Errorf("%d slots for %d reserved blocks", got, bytes.Count(outcomes, []byte{reserved}))
	}

	// The reserved blocks may be committed one at a time. Rows holds little-endian uint32 indexes
	// into them.
	for row := range len(reservation.GetSlots()) / paging.SlotBytes {
		res, err := engine.pages.Commit(
			engine.ctx,
			&kvtierv1.CommitRequest{
				Attachment:  engine.id,
				Reservation: reservation.GetReservation(),
				Rows:        []byte{byte(row), 0, 0, 0},
			},
		)
		if err != nil || !bytes.Equal(res.GetOutcomes(), []byte{committed}) {
			t.Fatalf("row %d: %v, %v", row, res.GetOutcomes(), err)
		}
	}

	_, err := engine.pages.Commit(engine.ctx, &kvtierv1.CommitRequest{
		Attachment: engine.id, Reservation: reservation.GetReservation(), Rows: []byte{0, 0, 0, 0},
	})
	if !errors.Is(kvstatus.Err(err), paging.ErrNotFound) {
		t.Errorf("after the last row: %v (%v), want the reservation closed", err, status.Code(err))
	}
}

// A client that never received the Reserve response can still abort, using the reservation token
// that it chose. An abort on the Attach stream works whether or not it asks for a response.
func TestAbortOnTheStream(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	engine := node.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := engine.register(4096, onePart)
	token := []byte("0123456789abcdef")
	reserve := func(token []byte) (*kvtierv1.ReserveResponse, error) {
		return engine.pages.Reserve(engine.ctx, &kvtierv1.ReserveRequest{
			Attachment: engine.id, NamespaceId: ns, BlockHashes: packHashes(blockHashes(0, 4)), Reservation: token,
		})
	}

	// The first round aborts with request ID 0, which gets no response. The second uses ID 7.
	for _, requestID := range []uint64{0, 7} {
		if res, err := reserve(token); err != nil || !bytes.Equal(res.GetReservation(), token) {
			t.Fatalf("reserve with a client-chosen token: %x, %v", res.GetReservation(), err)
		}

		other, err := engine.pages.Reserve(engine.ctx, &kvtierv1.ReserveRequest{
			Attachment: engine.id, NamespaceId: ns, BlockHashes: packHashes(blockHashes(9, 1)), Reservation: token,
		})

		if !errors.Is(kvstatus.Err(err), paging.ErrInvalid) {
			t.Errorf("second reservation with the same token: got %v, %v; want ErrInvalid", other, err)
		}

		abort := &kvtierv1.AttachRequest{
			RequestId: requestID,
			Message:   &kvtierv1.AttachRequest_Abort{Abort: &kvtierv1.AbortRequest{Reservation: token}},
		}

		if err := engine.stream.Send(abort); err != nil {
			t.Fatal(err)
		}

		for requestID != 0 {
			msg, err := engine.stream.Recv()
			if err != nil {
				t.Fatal(err)
			}
			if msg.GetRequestId() == requestID && msg.GetAbort() != nil {
				break
			}
		}
		testutil.Eventually(t, "the reservation is aborted", func() bool { return node.Metrics().Reservations == 0 })
	}

	if _, err := reserve(token[:15]); !errors.Is(kvstatus.Err(err), paging.ErrInvalid) {
		t.Errorf("reserve with a 15-byte token: got %v, want ErrInvalid", err)
	}
	if got := engine.put(ns, blockHashes(0, 4)); !bytes.Equal(got, bytes.Repeat([]byte{committed}, 4)) {
		t.Errorf("write after the abort: got %v, want all committed", got)
	}
}
