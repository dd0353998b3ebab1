package attach

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/auth"
)

// fakePins is a pinSet that counts its releases. With lost, it reports that its slots were reused.
type fakePins struct {
	released int
	lost     bool
}

func (pins *fakePins) Release() bool {
	pins.released++
	return !pins.lost
}

func (*fakePins) MarkRevoked() {}

// Release reports the leases whose slots were reused, and ignores unknown IDs.
func TestReleaseReportsLostLeases(t *testing.T) {
	a := &Attachment{mgr: &Manager{}}
	a.leases.add(1, &lease{pins: &fakePins{}})
	a.leases.add(2, &lease{pins: &fakePins{lost: true}})
	if lost := a.Release([]uint64{1, 2, 3}); !slices.Equal(lost, []uint64{2}) {
		t.Errorf("lost = %v, want [2]", lost)
	}
}

// atSecond returns a fixed time plus the given number of seconds.
func atSecond(seconds int) time.Time { return time.Unix(1000+int64(seconds), 0) }

// A lease past its deadline is reported once and counted as overdue, but keeps its pages.
func TestLeaseDeadlineCountsAndNeverFrees(t *testing.T) {
	var table leaseTable
	pins := &fakePins{}
	table.add(7, &lease{pins: pins, deadline: atSecond(10), bytes: 100})
	if due := table.sweep(atSecond(9)); due != nil {
		t.Errorf("sweep before the deadline = %v, want none", due)
	}
	if due := table.sweep(atSecond(10)); !slices.Equal(due, []uint64{7}) {
		t.Errorf("at the deadline: due %v, want [7]", due)
	}

	if due := table.sweep(atSecond(11)); due != nil {
		t.Errorf("an overdue lease is reported twice: %v", due)
	}
	if table.overdue != 1 || table.bytes != 100 || pins.released != 0 {
		t.Errorf("overdue %d, bytes %d, released %d: want it counted, charged and held",
			table.overdue, table.bytes, pins.released)
	}

	if !table.renew(7, atSecond(20)) || table.overdue != 0 {
		t.Errorf("renew: overdue %d, want 0", table.overdue)
	}
	if due := table.sweep(atSecond(20)); len(due) != 1 {
		t.Errorf("sweep at the renewed deadline = %v, want one lease", due)
	}

	got, ok := table.remove(7)
	if !ok || got != pinSet(pins) || table.bytes != 0 || table.overdue != 0 {
		t.Errorf("remove: ok %v, %d bytes and %d overdue left; want true, 0 and 0", ok, table.bytes, table.overdue)
	}
	if _, ok := table.remove(7); ok || table.renew(7, atSecond(1)) {
		t.Error("a removed lease is still in the table")
	}
}

// Random operations on the table match a simple map-based model.
func TestLeasesAgreeWithModel(t *testing.T) {
	const seed = 1
	rnd := rand.New(rand.NewPCG(seed, 2))
	var table leaseTable
	deadlines := map[uint64]int{} // id → deadline
	overdue := map[uint64]bool{}
	lastID := uint64(0)
	for now := range 2000 {
		switch rnd.IntN(4) {
		case 0, 1: // add
			lastID++
			deadline := now + rnd.IntN(30)
			table.add(lastID, &lease{pins: &fakePins{}, deadline: atSecond(deadline), bytes: 10})
			deadlines[lastID] = deadline
		case 2: // remove
			id := uint64(rnd.IntN(int(lastID) + 1))
			_, held := deadlines[id]
			if _, ok := table.remove(id); ok != held {
				t.Fatalf("seed %d: remove %d: %v, want %v", seed, id, ok, held)
			}
			delete(deadlines, id)
			delete(overdue, id)
		case 3: // renew
			id := uint64(rnd.IntN(int(lastID) + 1))
			deadline := now + rnd.IntN(30)
			_, held := deadlines[id]
			if ok := table.renew(id, atSecond(deadline)); ok != held {
				t.Fatalf("seed %d: renew %d: %v, want %v", seed, id, ok, held)
			}

			if held {
				deadlines[id] = deadline
				delete(overdue, id)
			}
		}

		// A sweep reports exactly the leases that have just become overdue.
		for _, id := range table.sweep(atSecond(now)) {
			if deadlines[id] > now || overdue[id] {
				t.Fatalf("seed %d: lease %d due at %d swept at %d", seed, id, deadlines[id], now)
			}
			overdue[id] = true
		}

		for id, deadline := range deadlines {
			if deadline <= now && !overdue[id] {
				t.Fatalf("seed %d: lease %d due at %d not swept at %d", seed, id, deadline, now)
			}
		}

		if table.overdue != len(overdue) || table.bytes != int64(10*len(deadlines)) {
			t.Fatalf("seed %d: overdue %d want %d, bytes %d want %d",
				seed, table.overdue, len(overdue), table.bytes, 10*len(deadlines))
		}
	}

	if pins := table.removeAll(); len(pins) != len(deadlines) || table.bytes != 0 {
		t.Errorf("removeAll returned %d pin sets, want %d", len(pins), len(deadlines))
	}
}

// The outbox stays bounded when an engine never reads its revocations.
func TestUnreadRevocationsAreBounded(t *testing.T) {
	a := &Attachment{mgr: &Manager{}}
	const held, rounds = 1000, 3 * maxLeases / 1000
	for round := range rounds {
		for id := range uint64(held) {
			if !a.leases.renew(id, atSecond(round)) {
				a.leases.add(id, &lease{pins: &fakePins{}, deadline: atSecond(round)})
			}
		}
		a.sweep(atSecond(round))
	}

	revoked := a.TakeEvents()[0].GetRevocation().GetLeaseIds()
	if n := len(revoked); n > maxLeases+held {
		t.Errorf("%d revocations were kept for %d leases", n, held)
	}

	slices.Sort(revoked)
	if n := len(slices.Compact(revoked)); n != held {
		t.Errorf("%d leases were revoked, want %d", n, held)
	}
}

// An attachment is limited in leased pages as well as in leases.
func TestLeasedPagesAreBounded(t *testing.T) {
	mgr := &Manager{}
	a := &Attachment{mgr: mgr}
	addLease := func() (*fakePins, uint64, error) {
		pins := &fakePins{}
		id, err := a.addLease(&lease{pins: pins, costPages: maxLeasedPages / 2, bytes: 1}, time.Minute)
		return pins, id, err
	}

	_, first, err := addLease()
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := addLease(); err != nil {
		t.Fatal(err)
	}
	if pins, _, err := addLease(); !errors.Is(err, paging.ErrUnavailable) || pins.released != 1 {
		t.Errorf("lease over the page limit: got %v with %d releases, want ErrUnavailable and 1", err, pins.released)
	}

	a.leases.remove(first)
	if _, _, err := addLease(); err != nil {
		t.Errorf("new lease after another was released: %v", err)
	}
}

// The leases of all attachments share one node-wide page limit.
func TestLeasedPagesOfANodeAreBounded(t *testing.T) {
	mgr := &Manager{pageLimiter: auth.NewAccounts(nil, 0).NewLimiter(10)}
	newAttachment := func() *Attachment {
		return &Attachment{mgr: mgr, leases: leaseTable{quota: pageQuota{mgr.pageLimiter, "t"}}}
	}

	first, second := newAttachment(), newAttachment()
	addLease := func(attachment *Attachment, pages int) (id uint64, err error) {
		return attachment.addLease(&lease{pins: &fakePins{}, costPages: pages}, time.Minute)
	}

	// Two attachments lease 9 of the node's 10 pages, so 2 more do not fit.
	if _, err := addLease(first, 6); err != nil {
		t.Fatal(err)
	}

	id, err := addLease(second, 3)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := addLease(second, 2); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("11 pages with a limit of 10: got %v, want ErrUnavailable", err)
	}

	second.leases.remove(id)
	if _, err := addLease(second, 2); err != nil {
		t.Errorf("new lease after another ended: %v", err)
	}

	first.leases.removeAll()
	second.leases.removeAll()
	if used := mgr.pageLimiter.Used(); used != 0 {
		t.Errorf("%d pages are still charged", used)
	}
}

func TestRanksOfAGroupAreBounded(t *testing.T) {
	var groups groupTable
	ranks := make([]uint32, wire.MaxRanks)
	for i := range ranks {
		ranks[i] = uint32(i)
	}

	_, err := groups.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), ranks)
	if err != nil {
		t.Fatal(err)
	}
	_, err = groups.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), []uint32{5000})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("join over the rank limit: got %v, want ErrInvalid", err)
	}
}
