package server

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	"github.com/kvtier/kvtier/server/rpc"
	"github.com/kvtier/kvtier/tier"
)

type countedHold struct{ released int }

func (h *countedHold) Release() bool { h.released++; return true }

func at(seconds int) time.Time { return time.Unix(1000+int64(seconds), 0) }

func TestLeaseDeadlineCountsAndNeverFrees(t *testing.T) {
	var ls leases
	h := &countedHold{}
	ls.add(7, &lease{hold: h, deadline: at(10), bytes: 100})
	if due := ls.sweep(at(9)); due != nil {
		t.Errorf("before the deadline: due %v", due)
	}
	if due := ls.sweep(at(10)); !slices.Equal(due, []uint64{7}) {
		t.Errorf("at the deadline: due %v, want [7]", due)
	}
	if due := ls.sweep(at(11)); due != nil {
		t.Errorf("an overdue lease is reported twice: %v", due)
	}
	if ls.overdue != 1 || ls.bytes != 100 || h.released != 0 {
		t.Errorf("overdue %d, bytes %d, released %d: want it counted, charged and held", ls.overdue, ls.bytes, h.released)
	}
	if !ls.renew(7, at(20)) || ls.overdue != 0 {
		t.Errorf("renew: overdue %d, want 0", ls.overdue)
	}
	if due := ls.sweep(at(20)); len(due) != 1 {
		t.Errorf("after the renewed deadline: due %v", due)
	}
	got, ok := ls.remove(7)
	if !ok || got != hold(h) || ls.bytes != 0 || ls.overdue != 0 {
		t.Errorf("remove: ok %v, bytes %d, overdue %d", ok, ls.bytes, ls.overdue)
	}
	if _, ok := ls.remove(7); ok || ls.renew(7, at(1)) {
		t.Error("a lease that ended is still held")
	}
}

// Random adds, renewals, removals and sweeps agree with a plain list.
func TestLeasesAgreeWithModel(t *testing.T) {
	const seed = 1
	rnd := rand.New(rand.NewPCG(seed, 2))
	var ls leases
	model := map[uint64]int{} // id → deadline
	overdue := map[uint64]bool{}
	fenced := map[uint64]uint64{} // id → value of its fence
	next, slot := uint64(0), uint64(0)
	for now := range 2000 {
		switch rnd.IntN(6) {
		case 0, 1:
			next++
			d := now + rnd.IntN(30)
			ls.add(next, &lease{hold: &countedHold{}, deadline: at(d), bytes: 10})
			model[next] = d
		case 2:
			id := uint64(rnd.IntN(int(next) + 1))
			_, held := model[id]
			if _, ok := ls.remove(id); ok != held {
				t.Fatalf("seed %d: remove %d: %v, want %v", seed, id, ok, held)
			}
			delete(model, id)
			delete(overdue, id)
			delete(fenced, id)
		case 4:
			id, value := uint64(rnd.IntN(int(next)+1)), slot+uint64(rnd.IntN(20))
			ls.releaseAfter(id, rpc.Fence{Value: value})
			if _, held := model[id]; held {
				fenced[id] = value
				delete(overdue, id)
			}
		case 5:
			slot += uint64(rnd.IntN(10))
			ended := ls.reached(func(f rpc.Fence) bool { return f.Value <= slot })
			for id, value := range fenced {
				if value <= slot {
					delete(fenced, id)
					delete(model, id)
					ended = ended[1:]
				}
			}
			if len(ended) > 0 {
				t.Fatalf("seed %d: %d leases ended before their fence", seed, len(ended))
			}
		case 3:
			id, d := uint64(rnd.IntN(int(next)+1)), now+rnd.IntN(30)
			_, held := model[id]
			if _, ends := fenced[id]; ends {
				held = false
			}
			if ok := ls.renew(id, at(d)); ok != held {
				t.Fatalf("seed %d: renew %d: %v, want %v", seed, id, ok, held)
			}
			if held {
				model[id] = d
				delete(overdue, id)
			}
		}
		for _, id := range ls.sweep(at(now)) {
			if _, ends := fenced[id]; ends || model[id] > now || overdue[id] {
				t.Fatalf("seed %d: lease %d due at %d swept at %d", seed, id, model[id], now)
			}
			overdue[id] = true
		}
		for id, d := range model {
			if _, ends := fenced[id]; d <= now && !overdue[id] && !ends {
				t.Fatalf("seed %d: lease %d due at %d not swept at %d", seed, id, d, now)
			}
		}
		if ls.overdue != len(overdue) || ls.bytes != int64(10*len(model)) {
			t.Fatalf("seed %d: overdue %d want %d, bytes %d want %d", seed, ls.overdue, len(overdue), ls.bytes, 10*len(model))
		}
	}
	if holds := ls.removeAll(); len(holds) != len(model) || ls.bytes != 0 {
		t.Errorf("removeAll returned %d holds, want %d", len(holds), len(model))
	}
}

// A client releases an overdue lease with a fence before it is asked for it. It knows the
// lease no more when the question comes, and its answer ends nothing that its device reads.
func TestLateAnswerToARevocation(t *testing.T) {
	n := &node{}
	a := &attachment{node: n, signal: make(chan struct{}, 1)}
	a.life, a.endLife = context.WithCancel(t.Context())
	if err := a.fences.open(1); err != nil {
		t.Fatal(err)
	}
	defer a.fences.mem.Close()
	defer n.workers.Wait()
	defer a.endLife()
	read, unread := &countedHold{}, &countedHold{}
	a.leases.add(7, &lease{hold: read, deadline: at(0)})
	a.leases.add(8, &lease{hold: unread, deadline: at(0)})
	a.sweep(at(1))
	if err := a.ReleaseAfter([]uint64{7}, &rpc.Fence{Value: 1}); err != nil {
		t.Fatal(err)
	}
	var ev rpc.Event
	a.Next(&ev)
	a.Revoked(ev.Revoked)
	if len(ev.Revoked) != 2 || a.fencedLeases() != 1 || read.released != 0 || unread.released != 1 {
		t.Errorf("%d leases were asked for, %d wait for their fence; released %d and %d times, want 0 and 1", len(ev.Revoked), a.fencedLeases(), read.released, unread.released)
	}
	a.Release([]uint64{7}, nil, nil) // without a fence: it knows better now
	if a.fencedLeases() != 0 || read.released != 1 {
		t.Errorf("%d leases wait after a release without a fence, which released %d times", a.fencedLeases(), read.released)
	}
}

// An engine that lets its leases become overdue again and again, and does not read
// its stream, costs the node no more than the leases it has.
func TestRevocationsNobodyReads(t *testing.T) {
	a := &attachment{node: &node{}, signal: make(chan struct{}, 1)}
	const held, rounds = 1000, 3 * maxLeases / 1000
	for round := range rounds {
		for id := range uint64(held) {
			if !a.leases.renew(id, at(round)) {
				a.leases.add(id, &lease{hold: &countedHold{}, deadline: at(round)})
			}
		}
		a.sweep(at(round))
	}
	var ev rpc.Event
	a.Next(&ev)
	if n := len(ev.Revoked); n > maxLeases+held {
		t.Errorf("%d revocations were kept for %d leases", n, held)
	}
	slices.Sort(ev.Revoked)
	if n := len(slices.Compact(ev.Revoked)); n != held {
		t.Errorf("%d leases were revoked, want %d", n, held)
	}
}

// What an attachment has leased is bounded by its pages, not only by the number of leases.
func TestLeasedPagesAreBounded(t *testing.T) {
	n := &node{}
	n.leaseIDs.Store(1)
	a := &attachment{node: n}
	lease := func() (*countedHold, uint64, error) {
		h := &countedHold{}
		id, err := a.lease(h, paging.NamespaceID{}, 1, maxLeasedPages/2, 1, time.Minute)
		return h, id, err
	}
	_, first, err := lease()
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := lease(); err != nil {
		t.Fatal(err)
	}
	if h, _, err := lease(); !errors.Is(err, paging.ErrUnavailable) || h.released != 1 {
		t.Errorf("more pages than the most: %v, pins released %d times", err, h.released)
	}
	a.leases.remove(first)
	if _, _, err := lease(); err != nil {
		t.Errorf("after one was released: %v", err)
	}
}

// So is what all attachments and groups of a node have leased: the node keeps books of it.
func TestLeasedPagesOfANodeAreBounded(t *testing.T) {
	n := &node{}
	n.leaseIDs.Store(1)
	n.groups.leased = rpc.NewAccounts(nil, 0).Shares(10)
	g, err := n.groups.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), nil)
	if err != nil {
		t.Fatal(err)
	}
	engine := func() *attachment {
		return &attachment{node: n, leases: leases{books: books{n.groups.leased, "t"}}}
	}
	a, b := engine(), engine()
	lease := func(of *attachment, pages int) (id uint64, err error) {
		return of.lease(&countedHold{}, paging.NamespaceID{}, 1, pages, 1, time.Minute)
	}
	if _, err := lease(a, 6); err != nil {
		t.Fatal(err)
	}
	id, err := lease(b, 3)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := lease(b, 2); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("11 pages of 10: %v", err)
	}
	decide := func() error {
		_, err := g.decide(&decision{pins: &sharedHold{PinnedPages: &tier.PinnedPages{Slots: make([]paging.Slot, 2)}}, layout: &paging.Layout{Parts: make([]paging.Part, 1)}}, 1)
		return err
	}
	if err := decide(); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("a decision of 3 pages more: %v", err)
	}
	b.leases.remove(id)
	if err := decide(); err != nil {
		t.Errorf("after a lease ended: %v", err)
	}
	a.leases.removeAll()
	n.groups.leave(g, nil)
	if used := n.groups.leased.Used(); used != 0 {
		t.Errorf("%d pages are in the books at the end", used)
	}
}

// What a decision costs does not grow with the product of ranks and parts, and each rank
// adopts what it reads.
func TestDecisionOfManyRanks(t *testing.T) {
	var gs groups
	ranks := make([]uint32, kvstatus.MaxRanks)
	for i := range ranks {
		ranks[i] = uint32(i)
	}
	g, err := gs.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), ranks)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := gs.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), []uint32{5000}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("one rank more than the most: %v", err)
	}
	l := &paging.Layout{Parts: make([]paging.Part, paging.MaxParts)}
	l.Parts[1].Ranks = []uint32{3, 7}
	left := g.readersLocked(l, l.AllParts())
	if len(left) != len(ranks) || left[3] != l.AllParts() || left[4] != l.AllParts().Without(1) {
		t.Errorf("%d readers, rank 3 reads %b, rank 4 %b", len(left), left[3], left[4])
	}
	d := &decision{left: left}
	d.adopted(l.AllParts(), ranks[:1000])
	d.adopted(l.AllParts().Without(0), ranks[1000:])
	if len(d.left) != len(ranks)-1000 || d.left[1001] != paging.PartSet(1) {
		t.Errorf("%d ranks are left", len(d.left))
	}
	d.adopted(l.AllParts(), nil)
	if len(d.left) != 0 {
		t.Errorf("%d ranks are left after all adopted", len(d.left))
	}
}

// Who has no room for another lease keeps its part of a decision, and adopts it later.
func TestRefusedAdoptionKeepsTheDecision(t *testing.T) {
	var gs groups
	g, err := gs.join(groupKey{"t", "g"}, []byte("0123456789abcdef"), nil)
	if err != nil {
		t.Fatal(err)
	}
	pins := &sharedHold{PinnedPages: &tier.PinnedPages{Parts: 1, Columns: 1, Slots: make([]paging.Slot, 1)}}
	pins.share() // that of the token
	token, err := g.decide(&decision{pins: pins, layout: &paging.Layout{Parts: make([]paging.Part, 1)}, deadline: time.Now().Add(time.Minute)}, 1)
	if err != nil {
		t.Fatal(err)
	}
	a := &attachment{node: &node{}, group: g}
	a.leases.pages = maxLeasedPages
	if err := a.Adopt(token, 0, &rpc.FetchResult{}); !errors.Is(err, paging.ErrUnavailable) || pins.owners.Load() != 1 {
		t.Fatalf("adopt without room: %v, %d owners of the pins", err, pins.owners.Load())
	}
	a.leases.pages = 0
	if err := a.Adopt(token, 0, &rpc.FetchResult{}); err != nil || g.tokens() != 0 || pins.owners.Load() != 1 {
		t.Errorf("adopt again: %v, %d tokens, %d owners", err, g.tokens(), pins.owners.Load())
	}
}
