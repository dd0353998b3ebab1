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
	"github.com/kvtier/kvtier/tier"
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

// Release reports the leases whose slots were reused, and ignores unknown IDs.
func TestReleaseReportsLostLeases(t *testing.T) {
	a := &Attachment{mgr: &Manager{}}
	a.leases.add(1, &lease{pins: &fakePins{}})
	a.leases.add(2, &lease{pins: &fakePins{lost: true}})
	if lost := a.Release([]uint64{1, 2, 3}, nil); !slices.Equal(lost, []uint64{2}) {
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

// Leases and adopt tokens share one node-wide page limit.
func TestLeasedPagesOfANodeAreBounded(t *testing.T) {
	mgr := &Manager{}
	mgr.groups.pageLimiter = auth.NewAccounts(nil, 0).NewLimiter(10)
	group, err := mgr.groups.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), nil)
	if err != nil {
		t.Fatal(err)
	}

	newAttachment := func() *Attachment {
		return &Attachment{mgr: mgr, leases: leaseTable{quota: pageQuota{mgr.groups.pageLimiter, "t"}}}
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

	// A group fetch costs 3 costPages: 2 slots and 1 pending rank.
	registerGroupFetch := func() error {
		_, err := group.registerFetch(
			&groupFetch{
				pins:   &sharedPins{PinnedPages: &tier.PinnedPages{Slots: make([]paging.Slot, 2)}},
				layout: &paging.Layout{Parts: make([]paging.Part, 1)},
			},
			paging.PartsOf(0),
		)
		return err
	}

	if err := registerGroupFetch(); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("group fetch over the limit: got %v, want ErrUnavailable", err)
	}

	second.leases.remove(id)
	if err := registerGroupFetch(); err != nil {
		t.Errorf("group fetch after a lease ended: %v", err)
	}

	first.leases.removeAll()
	mgr.groups.leave(group, nil)
	if used := mgr.groups.pageLimiter.Used(); used != 0 {
		t.Errorf("%d pages are still charged", used)
	}
}

// A group fetch is a fetch that an engine's scheduler shares with its ranks (worker processes). It
// keeps one entry per rank, and each rank adopts, or leases, only the parts that it reads.
func TestGroupFetchWithManyRanks(t *testing.T) {
	var groups groupTable
	ranks := make([]uint32, wire.MaxRanks)
	for i := range ranks {
		ranks[i] = uint32(i)
	}

	g, err := groups.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), ranks)
	if err != nil {
		t.Fatal(err)
	}
	_, err = groups.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), []uint32{5000})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("join over the rank limit: got %v, want ErrInvalid", err)
	}

	layout := &paging.Layout{Parts: make([]paging.Part, paging.MaxParts)}
	layout.Parts[1].Ranks = []uint32{3, 7}
	pending := g.partsByRankLocked(layout, layout.AllParts())
	if len(pending) != len(ranks) || pending[3] != layout.AllParts() || pending[4] != layout.AllParts().Without(1) {
		t.Errorf("got %d ranks; rank 3 reads %v and rank 4 reads %v; want all ranks, and no part 1 for rank 4",
			len(pending), pending[3], pending[4])
	}

	// The first 1000 ranks adopt everything, and the rest all but part 0.
	fetch := &groupFetch{unadoptedParts: pending}
	fetch.markAdopted(layout.AllParts(), ranks[:1000])
	fetch.markAdopted(layout.AllParts().Without(0), ranks[1000:])
	if len(fetch.unadoptedParts) != len(ranks)-1000 || fetch.unadoptedParts[1001] != paging.PartsOf(0) {
		t.Errorf("%d ranks have unadopted parts, want %d with only part 0", len(fetch.unadoptedParts), len(ranks)-1000)
	}

	fetch.markAdopted(layout.AllParts(), nil)
	if len(fetch.unadoptedParts) != 0 {
		t.Errorf("%d ranks are left after all adopted", len(fetch.unadoptedParts))
	}
}

// A rank at its lease limit can retry the adoption later.
func TestRefusedAdoptionKeepsToken(t *testing.T) {
	var gs groupTable
	g, err := gs.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), nil)
	if err != nil {
		t.Fatal(err)
	}

	pins := &sharedPins{
		PinnedPages: &tier.PinnedPages{Parts: paging.PartsOf(0), Columns: 1, Slots: make([]paging.Slot, 1)},
	}
	pins.ref() // the token's reference
	token, err := g.registerFetch(
		&groupFetch{
			pins:     pins,
			layout:   &paging.Layout{Parts: make([]paging.Part, 1)},
			deadline: time.Now().Add(time.Minute),
		},
		paging.PartsOf(0),
	)
	if err != nil {
		t.Fatal(err)
	}

	a := &Attachment{mgr: &Manager{}, group: g}
	a.leases.costPages = maxLeasedPages
	if _, err := a.Adopt(token, paging.PartSet{}); !errors.Is(err, paging.ErrUnavailable) || pins.refs.Load() != 1 {
		t.Fatalf("adopt over the limit: got %v with %d references, want ErrUnavailable and 1", err, pins.refs.Load())
	}

	a.leases.costPages = 0
	if _, err := a.Adopt(token, paging.PartSet{}); err != nil || g.tokenCount() != 0 || pins.refs.Load() != 1 {
		t.Errorf("second adopt: got %v with %d tokens and %d references, want nil, 0 and 1",
			err, g.tokenCount(), pins.refs.Load())
	}
}
