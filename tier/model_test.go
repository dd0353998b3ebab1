package tier_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// The layouts of the random test.
func layouts() map[string]*paging.Namespace {
	plain := plain(16384)
	ranks := tiertest.Namespace(2)
	ranks.Layout.TP = 2
	ranks.Layout.Parts = []paging.Part{
		{Name: "rank0", PageBytes: 8192, BlocksPerPage: 1, Ranks: []uint32{0}},
		{Name: "rank1", PageBytes: 8192, BlocksPerPage: 1, Ranks: []uint32{1}},
	}

	hybrid := tiertest.Namespace(3)
	hybrid.Layout.Parts = []paging.Part{
		{Name: "full", PageBytes: 16384, BlocksPerPage: 1},
		{Name: "window", PageBytes: 8192, BlocksPerPage: 1, LastBlocks: 3},
		{Name: "state", PageBytes: 20000, BlocksPerPage: 2, LastBlocks: 2},
	}
	return map[string]*paging.Namespace{"plain": plain, "ranks": ranks, "hybrid": hybrid}
}

// world runs random operations against a Hierarchy and a model of the committed, undropped parts.
// Everything served must be in the model. If ample is set, everything in the model must be served.
type world struct {
	*kit
	rng          *rand.Rand
	ample        bool
	faulty       *tiertest.Faulty
	device       *hbm.Arena // nil: none
	stored       map[paging.BlockHash]paging.PartSet
	holds        []held
	reservations []openReservation
	prefetches   []*tier.PrefetchHandle
}

type held struct {
	pinned *tier.PinnedPages
	hashes []paging.BlockHash
}

type openReservation struct {
	a             *tier.Reservation
	hashes        []paging.BlockHash
	out           []paging.Outcome
	parts         paging.PartSet
	droppedHashes map[paging.BlockHash]bool // dropped since Reserve, so their commits are discarded
}

const (
	chains   = 6
	chainLen = 24
)

// Budgets of the random test: small holds a third of the blocks.
const small, large = 1 << 20, 16 << 20

func TestRandomOperations(t *testing.T) {
	for name, ns := range layouts() {
		t.Run("ram/"+name, func(t *testing.T) { random(t, ns, small, nil) })
		t.Run("device/"+name, func(t *testing.T) { randomDevice(t, ns, small, small/2, nil) })
		t.Run("device-large/"+name, func(t *testing.T) { randomDevice(t, ns, small, large, nil) })
		t.Run("device-map/"+name, func(t *testing.T) {
			randomDevice(t, ns, small, small/2,
				func(t *testing.T) tier.Durable { return tiertest.NewMap(paging.TierNVMe, 3*small/2) })
		})

		t.Run("ample/"+name, func(t *testing.T) { random(t, ns, large, nil) })
		t.Run("map/"+name, func(t *testing.T) {
			random(t, ns, small, func(t *testing.T) tier.Durable { return tiertest.NewMap(paging.TierNVMe, 3*small/2) })
		})

		t.Run("nvme/"+name, func(t *testing.T) {
			random(t, ns, small, func(t *testing.T) tier.Durable {
				d, err := nvme.Open(t.Context(),
					nvme.Config{Dir: t.TempDir(), BudgetBytes: 2 * small, SegmentBytes: small / 4})
				if err != nil {
					t.Fatal(err)
				}
				return d
			})
		})
	}
}

func random(t *testing.T, ns *paging.Namespace, budget int64, disk func(*testing.T) tier.Durable) {
	randomDevice(t, ns, budget, 0, disk)
}

// randomDevice is random with the given HBM size, or none for 0.
func randomDevice(t *testing.T, ns *paging.Namespace, budget, device int64, disk func(*testing.T) tier.Durable) {
	seed := testutil.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		w := &world{
			rng:    rand.New(rand.NewPCG(seed, 3)),
			ample:  budget == large,
			stored: map[paging.BlockHash]paging.PartSet{},
		}

		cfg := tier.Config{IncompleteTimeout: time.Hour, FlushDelay: time.Second}
		var disks []tier.Durable
		if disk != nil {
			d := disk(t)
			t.Cleanup(func() { d.Close() })
			w.faulty = &tiertest.Faulty{Durable: d}
			disks = append(disks, w.faulty, tiertest.NewMap(paging.TierNVMe, small/4))
		}
		if device > 0 {
			w.device = openDevice(t, device)
			cfg.Devices = []tier.Device{w.device, openDevice(t, device)}
		}

		w.kit = open(t, ns, budget, cfg, disks...)
		for range testutil.Rounds(100, 400) {
			w.step()
			synctest.Wait()
			w.CheckInvariants()
		}

		for len(w.holds) > 0 {
			w.release(0)
		}

		for _, x := range w.reservations {
			x.a.Abort()
		}

		for _, p := range w.prefetches {
			p.Cancel()
		}

		if w.faulty != nil {
			w.clearFaults()
		}

		time.Sleep(time.Minute)
		w.Tick()
		synctest.Wait()
		w.CheckInvariants()
		if m := w.Metrics(); m.Holds != 0 || m.Reservations != 0 || m.LeasedBytes != 0 || m.InFlightBytes != 0 {
			t.Errorf("resources leaked after everything was released: %+v", m)
		}
	})
}

// step performs one random operation.
func (w *world) step() {
	switch op := w.rng.IntN(100); {
	case op < 25:
		w.store()
	case op < 50:
		w.read()
	case op < 60 && len(w.holds) > 0:
		w.release(w.rng.IntN(len(w.holds)))
	case op < 65:
		w.reserve()
	case op < 75 && len(w.reservations) > 0:
		w.finish(w.rng.IntN(len(w.reservations)))
	case op < 85:
		w.retention()
	case op < 90:
		w.prefetch()
	case op < 95:
		w.fault()
	default:
		time.Sleep(time.Duration(w.rng.IntN(3000)) * time.Millisecond)
		w.Tick()
	}
}

// pick selects a range of a chain.
func (w *world) pick() (hashes []paging.BlockHash, first int) {
	first = 0
	if w.rng.IntN(3) == 0 {
		first = w.rng.IntN(chainLen)
	}
	return chain(w.rng.IntN(chains), first, 1+w.rng.IntN(chainLen-first)), first
}

func (w *world) someParts() paging.PartSet {
	all := w.ns.Layout.AllParts()
	if w.rng.IntN(2) == 0 {
		return all
	}
	return paging.PartMask(max(1, w.rng.Uint64()&all.Word(0)))
}

func (w *world) store() {
	hashes, first := w.pick()
	parts := w.someParts()
	out := w.put(hashes, first, parts, tier.CommitOptions{Durable: w.rng.IntN(4) == 0, Retention: w.someRetention()})
	for i, o := range out {
		w.applyOutcome(hashes[i], first+i, parts, o)
	}
}

// applyOutcome checks a write outcome and updates the model.
func (w *world) applyOutcome(hash paging.BlockHash, position int, parts paging.PartSet, o paging.Outcome) {
	w.t.Helper()
	pages := w.ns.Layout.PagesAt(position, parts)
	switch o {
	case paging.OutcomeCommitted, paging.OutcomeNotDurable:
		w.stored[hash] = w.stored[hash].Union(pages)
	case paging.OutcomeExists:
		if !w.stored[hash].Contains(pages) {
			w.t.Fatalf("block %x exists with parts %v, stored were %v", number(hash), pages, w.stored[hash])
		}
	case paging.OutcomeNoSpace, paging.OutcomeNotReached:
		if w.ample {
			w.t.Fatalf("got outcome %d although everything fits", o)
		}
	case paging.OutcomeInFlight:
	default:
		w.t.Fatalf("unexpected outcome %d", o)
	}
}

func (w *world) someRetention() *paging.Retention {
	if w.rng.IntN(4) > 0 {
		return nil
	}
	return &paging.Retention{
		Priority:     uint8(w.rng.IntN(101)),
		TTL:          time.Duration(w.rng.IntN(5)) * time.Second,
		RefreshOnHit: w.rng.IntN(2) == 0,
	}
}

func (w *world) read() {
	hashes, first := w.pick()
	req := tier.FetchRequest{
		Hashes:   hashes,
		First:    first,
		Parts:    w.someParts(),
		Mode:     tier.Mode(w.rng.IntN(2)),
		Resident: w.rng.IntN(5) == 0,
	}

	if w.device != nil && w.rng.IntN(3) > 0 {
		req.Target, req.Device = paging.TierHBM, w.rng.IntN(2)
	}

	ctx, cancel := context.WithTimeout(w.t.Context(), time.Duration(w.rng.IntN(100))*time.Millisecond)
	defer cancel()

	pinned := w.fetch(ctx, req)
	w.checkGrant(pinned, req)
	w.holds = append(w.holds, held{pinned, hashes})
	if len(w.holds) > 8 || w.rng.IntN(2) == 0 {
		w.release(0)
	}
}

// checkGrant checks a fetch result against the model, and its miss ranges for consistency.
func (w *world) checkGrant(pinned *tier.PinnedPages, req tier.FetchRequest) {
	w.t.Helper()
	l := &w.ns.Layout
	have := func(i int) paging.PartSet { return w.stored[req.Hashes[i]] }
	granted := 0
	for row, k := range pinned.Tiers {
		if k == paging.TierNone {
			continue
		}

		granted++
		want := l.PagesAt(req.First+row, req.Parts)
		if req.Mode == tier.ModePrefix {
			want = l.Needed(req.First+pinned.Usable, req.First+row, req.Parts)
		}
		if !have(row).Contains(want) {
			w.t.Fatalf("granted row %d with parts %v, stored were %v", row, want, have(row))
		}

		col := 0
		for part := range l.Parts {
			if !req.Parts.Has(part) {
				continue
			}
			if got := pinned.Page(row, col) != nil; got != want.Has(part) {
				w.t.Fatalf("row %d part %d: page %v, wanted parts %v", row, part, got, want)
			}
			col++
		}
	}

	if granted != pinned.Usable {
		w.t.Fatalf("%d rows granted, usable %d", granted, pinned.Usable)
	}

	missed := 0
	for i, s := range pinned.Misses {
		if s.Reason == paging.ReasonNone || s.Count < 1 ||
			(i > 0 && s.Block < pinned.Misses[i-1].Block+pinned.Misses[i-1].Count) {
			w.t.Fatalf("invalid or overlapping miss ranges: %+v", pinned.Misses)
		}
		missed += s.Count
	}

	if missed+granted != len(req.Hashes) {
		w.t.Fatalf("%d rows granted and %d missed of %d", granted, missed, len(req.Hashes))
	}
	if w.ample && req.Mode == tier.ModePrefix {
		if best := l.UsablePrefix(req.First, len(req.Hashes), req.Parts, have); pinned.Usable != best {
			w.t.Fatalf("usable %d, want %d", pinned.Usable, best)
		}
	}
}

// release verifies pinned pages and releases them.
func (w *world) release(i int) {
	w.t.Helper()
	x := w.holds[i]
	w.holds = append(w.holds[:i], w.holds[i+1:]...)
	w.verify(x.pinned, x.hashes)
	for range 2 {
		if !x.pinned.Release() {
			w.t.Fatal("a slot was reused while it was held")
		}
	}
}

func (w *world) reserve() {
	hashes, first := w.pick()
	parts := w.someParts()
	ctx, cancel := context.WithTimeout(w.t.Context(), 10*time.Millisecond)
	defer cancel()

	a, out, _, err := w.Reserve(ctx, tier.ReserveRequest{
		Namespace: w.id,
		Hashes:    hashes,
		First:     first,
		Parts:     parts,
		MaxRows:   w.rng.IntN(6),
		Deadline:  time.Now().Add(time.Duration(1+w.rng.IntN(4000)) * time.Millisecond),
	})
	if err != nil {
		w.t.Fatal(err)
	}

	if a != nil {
		w.reservations = append(w.reservations, openReservation{a, hashes, out, parts, map[paging.BlockHash]bool{}})
	}
}

// finish commits some rows of a reservation, and then ends it or not.
func (w *world) finish(i int) {
	x := w.reservations[i]
	var rows []tier.CommitRow
	for row, o := range x.out {
		switch w.rng.IntN(4) {
		case 0:
			x.a.ReleaseRow(row)
		case 1:
		default:
			if o == paging.OutcomeGranted {
				rows = append(rows, w.row(x.a, row, x.hashes[row], x.parts))
			}
		}
	}

	got, err := x.a.Commit(w.t.Context(), rows, tier.CommitOptions{})
	if err != nil {
		w.t.Fatal(err)
	}

	for j, o := range got {
		switch hash := x.hashes[rows[j].Row]; o {
		case paging.OutcomeCommitted:
			if !x.droppedHashes[hash] {
				w.stored[hash] = w.stored[hash].Union(x.a.Parts(rows[j].Row))
			}
		case paging.OutcomeDuplicate, paging.OutcomeExpired, paging.OutcomeNotReached:
		default:
			w.t.Fatalf("commit: outcome %d", o)
		}
	}

	if w.rng.IntN(2) == 0 {
		x.a.Abort()
		w.reservations = append(w.reservations[:i], w.reservations[i+1:]...)
	}
}

func (w *world) retention() {
	hashes, _ := w.pick()
	hashes = hashes[:1+w.rng.IntN(len(hashes))]
	var out []paging.ItemOutcome
	var err error
	switch w.rng.IntN(6) {
	case 0:
		if out, err = w.Drop(w.id, hashes); err == nil {
			for i, hash := range hashes {
				w.dropped(hash, out[i])
			}
		}
	case 1:
		out, err = w.Demote(w.id, hashes, []paging.Tier{paging.TierRAM, paging.TierHBM}[w.rng.IntN(2)])
	case 2:
		out, err = w.Pin(w.id, hashes, time.Duration(w.rng.IntN(4))*time.Second)
	case 3:
		out, err = w.Retain(w.id, hashes,
			paging.Retention{Priority: uint8(w.rng.IntN(120)), TTL: time.Duration(w.rng.IntN(3)) * time.Second})
	case 4:
		_, err = w.Lookup(tier.FetchRequest{Namespace: w.id, Hashes: hashes})
	case 5:
		w.serve(hashes)
	}
	if err != nil {
		w.t.Fatal(err)
	}

	for i, o := range out {
		if o == paging.ItemMissing && w.ample && !w.stored[hashes[i]].IsEmpty() {
			w.t.Fatalf("block %x is missing", number(hashes[i]))
		}
	}
}

// dropped removes a block from the model and from open reservations.
func (w *world) dropped(hash paging.BlockHash, o paging.ItemOutcome) {
	delete(w.stored, hash)
	for _, x := range w.reservations {
		x.droppedHashes[hash] = x.droppedHashes[hash] || o != paging.ItemMissing
	}
}

func (w *world) prefetch() {
	if len(w.prefetches) > 4 {
		w.prefetches[0].Cancel()
		w.prefetches = w.prefetches[1:]
	}

	hashes, first := w.pick()
	target := paging.TierRAM
	if w.device != nil && w.rng.IntN(2) == 0 {
		target = paging.TierHBM
	}
	p, err := w.Prefetch(tier.PrefetchRequest{
		Target:    target,
		Device:    w.rng.IntN(2),
		Namespace: w.id,
		Hashes:    hashes,
		First:     first,
		Priority:  uint8(w.rng.IntN(101)),
		Deadline:  time.Now().Add(time.Duration(1+w.rng.IntN(3)) * time.Second),
	})
	if err != nil {
		w.t.Fatal(err)
	}

	if w.rng.IntN(2) == 0 {
		for ready := 0; ; {
			rows, done, _, err := p.Next(w.t.Context())
			if err != nil {
				w.t.Fatal(err)
			}
			ready += len(rows)
			if done {
				break
			}
		}
	}
	w.prefetches = append(w.prefetches, p)
}

var errDisk = errors.New("test: the disk fails")

// fault injects or clears a disk fault.
func (w *world) fault() {
	if w.faulty == nil {
		return
	}

	w.clearFaults()
	var calls atomic.Int64
	everyThird := func(err error) error {
		if calls.Add(1)%3 == 0 {
			return err
		}
		return nil
	}

	switch w.rng.IntN(8) {
	case 0:
		w.faulty.SetLoad(func(context.Context, tier.Page) error { return paging.ErrCorrupt })
	case 1:
		w.faulty.SetLoad(
			func(context.Context, tier.Page) error { time.Sleep(50 * time.Millisecond); return paging.ErrIO },
		)
	case 2:
		w.faulty.SetStore(func(context.Context, []tier.Page) error { return everyThird(errDisk) })
	case 3:
		w.faulty.SetStore(func(context.Context, []tier.Page) error { return paging.ErrUnavailable })
		w.faulty.SetUsage(func(u tier.Usage) tier.Usage { u.State = tier.Bypass; return u })
	case 4:
		w.faulty.SetStore(func(context.Context, []tier.Page) error { time.Sleep(20 * time.Millisecond); return nil })
	case 5:
		w.faulty.SetLoad(func(context.Context, tier.Page) error { return paging.ErrUnavailable })
	}
}

func (w *world) clearFaults() {
	w.faulty.SetLoad(nil)
	w.faulty.SetStore(nil)
	w.faulty.SetUsage(nil)
}
