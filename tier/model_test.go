package tier_test

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// This file runs random operations and disk faults against a Hierarchy, and compares the results
// with a simple model. After each operation it also checks the Hierarchy's internal invariants. A
// part is one page of a block, and a row is one block of a request.

// testNamespaces returns test namespaces by name: "single" has one part, "ranks" has one part for
// each of two tensor-parallel ranks, and "hybrid" mixes full attention, a sliding window and
// recurrent state.
func testNamespaces() map[string]*paging.Namespace {
	single := singlePartNamespace(16384)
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
	return map[string]*paging.Namespace{"single": single, "ranks": ranks, "hybrid": hybrid}
}

// modelTest runs random operations against a Hierarchy and a model of which parts have been
// committed and not dropped. Everything served must be in the model.
type modelTest struct {
	*testCache
	rng            *rand.Rand
	everythingFits bool // nothing is evicted, so everything in the model must be served
	faultyDisk     *tiertest.Faulty
	device         *hbm.Arena                          // nil without an HBM tier
	stored         map[paging.BlockHash]paging.PartSet // the model
	heldFetches    []heldFetch
	reservations   []openReservation
	prefetches     []*tier.PrefetchHandle

	limits     tier.Quota
	disks      []storage.Durable
	usedBefore map[paging.BlockHash]time.Time // no use was later

	peer           *fakePeer // nil without one
	onPeer         map[paging.BlockHash]paging.PartSet
	peerFailsEvery atomic.Int64 // one in so many reads; 0 for none
	openOffers     []tier.Offer

	engines [2]tier.EngineID
}

// heldFetch is a fetch whose pages have not been released yet.
type heldFetch struct {
	pinned *tier.PinnedPages
	hashes []paging.BlockHash
}

// openReservation is a reservation that has not been aborted yet, with the request and outcomes
// that created it.
type openReservation struct {
	reservation   *tier.Reservation
	hashes        []paging.BlockHash
	out           []paging.Outcome
	parts         paging.PartSet
	droppedHashes map[paging.BlockHash]bool // dropped since Reserve, so their commits are discarded
}

// Operations choose their blocks from chainCount chains of chainLen blocks.
const (
	chainCount = 6
	chainLen   = 24
)

// Tier sizes for the random test. smallBudget holds a third of the blocks, and largeBudget all of
// them.
const smallBudget, largeBudget = 1 << 20, 16 << 20

// TestRandomOperations runs the model test for each layout on several combinations of tiers.
func TestRandomOperations(t *testing.T) {
	openFakeDisk := func(*testing.T) storage.Durable { return tiertest.NewMap(3 * smallBudget / 2) }
	openNVMe := func(t *testing.T) storage.Durable {
		d, err := nvme.Open(t.Context(),
			nvme.Config{Dir: t.TempDir(), BudgetBytes: 2 * smallBudget, SegmentBytes: smallBudget / 4})
		if err != nil {
			t.Fatal(err)
		}
		return d
	}

	aged := tier.Quota{MaxAge: 3 * time.Second}
	for setupName, setup := range map[string]modelSetup{
		"ram":              {ramBytes: smallBudget},
		"ram-large":        {ramBytes: largeBudget},
		"device":           {ramBytes: smallBudget, hbmBytes: smallBudget / 2},
		"device-large":     {ramBytes: smallBudget, hbmBytes: largeBudget},
		"device-fake-disk": {ramBytes: smallBudget, hbmBytes: smallBudget / 2, disk: openFakeDisk},
		"fake-disk":        {ramBytes: smallBudget, disk: openFakeDisk},
		"nvme":             {ramBytes: smallBudget, disk: openNVMe},
		"max-age":          {ramBytes: smallBudget, disk: openNVMe, limits: aged},
		"max-age-device":   {ramBytes: smallBudget, hbmBytes: smallBudget / 2, disk: openFakeDisk, limits: aged},
		"ram-only":         {ramBytes: smallBudget, disk: openFakeDisk, limits: tier.Quota{RAMOnly: true}},
		"peer":             {ramBytes: smallBudget, hasPeer: true},
		"peer-device-disk": {ramBytes: smallBudget, hbmBytes: smallBudget / 2, disk: openFakeDisk, hasPeer: true},
		"ram-only-max-age": {
			ramBytes: smallBudget, disk: openFakeDisk, limits: tier.Quota{MaxAge: aged.MaxAge, RAMOnly: true},
		},
	} {
		for name, ns := range testNamespaces() {
			t.Run(setupName+"/"+name, func(t *testing.T) { runRandomOps(t, ns, setup) })
		}
	}
}

// modelSetup describes the cache of one run of the model test.
type modelSetup struct {
	ramBytes int64
	hbmBytes int64                            // of each of two devices, or 0 for none
	disk     func(*testing.T) storage.Durable // nil for none
	limits   tier.Quota
	hasPeer  bool
}

// runRandomOps runs the model test once.
func runRandomOps(t *testing.T, ns *paging.Namespace, setup modelSetup) {
	seed := testutil.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		m := &modelTest{
			rng:            rand.New(rand.NewPCG(seed, 3)),
			everythingFits: setup.ramBytes == largeBudget,
			stored:         map[paging.BlockHash]paging.PartSet{},
			limits:         setup.limits,
			usedBefore:     map[paging.BlockHash]time.Time{},
		}

		cfg := tier.Config{IncompleteTimeout: time.Hour, FlushDelay: time.Second}
		if setup.disk != nil {
			d := setup.disk(t)
			t.Cleanup(func() { d.Close() })
			m.faultyDisk = &tiertest.Faulty{Durable: d}
			m.disks = append(m.disks, m.faultyDisk, tiertest.NewMap(smallBudget/4))
		}
		if setup.hbmBytes > 0 {
			m.device = openDevice(t, setup.hbmBytes)
			cfg.Devices = []storage.Device{m.device, openDevice(t, setup.hbmBytes)}
		}

		if setup.hasPeer {
			m.openPeer(t, ns)
			cfg.Peers = m.peer
		}

		m.testCache = openCache(t, ns, setup.ramBytes, cfg, m.disks...)
		m.setLimits(setup.limits)
		m.engines = [2]tier.EngineID{m.AddEngine(), m.AddEngine()}
		for range testutil.Rounds(120, 480) {
			m.forgetExpired(false /* hasTicked */)
			m.step()
			if setup.hasPeer {
				synctest.Wait()
				m.CheckInvariants()
				m.peerStep()
			}
			synctest.Wait()
			m.CheckInvariants()
			m.checkRAMOnly()
		}

		// Release everything and check that nothing leaked.
		for len(m.heldFetches) > 0 {
			m.releaseFetch(0)
		}

		for _, pending := range m.reservations {
			pending.reservation.Abort()
		}

		for _, p := range m.prefetches {
			p.Cancel()
		}

		if m.faultyDisk != nil {
			m.clearFaults()
		}

		if setup.hasPeer {
			m.checkPeerWorkEnds()
		}

		time.Sleep(time.Minute)
		m.Tick()
		synctest.Wait()
		m.CheckInvariants()
		metrics := m.Metrics()
		leakedHandles := metrics.PinnedSets != 0 || metrics.Reservations != 0
		if leakedHandles || metrics.LeasedBytes != 0 || metrics.InFlightBytes != 0 {
			t.Errorf("resources leaked after everything was released: %+v", metrics)
		}
	})
}

// step performs one random operation.
func (m *modelTest) step() {
	m.write.Engine = m.randomEngine()
	switch op := m.rng.IntN(130); {
	case op < 25:
		m.randomPut()
	case op < 50:
		m.randomFetch()
	case op < 60 && len(m.heldFetches) > 0:
		m.releaseFetch(m.rng.IntN(len(m.heldFetches)))
	case op < 65:
		m.randomReserve()
	case op < 75 && len(m.reservations) > 0:
		m.randomCommit(m.rng.IntN(len(m.reservations)))
	case op < 85:
		m.randomBlockOp()
	case op < 90:
		m.randomPrefetch()
	case op < 95:
		m.randomFault()
	case op < 99:
		// Without a Tick, the next request must notice what has expired.
		time.Sleep(time.Duration(m.rng.IntN(5000)) * time.Millisecond)
	case op < 114:
		m.randomMark()
	case op < 119:
		m.randomLowering()
	case op < 124:
		m.randomDrain()
	default:
		time.Sleep(time.Duration(m.rng.IntN(3000)) * time.Millisecond)
		m.Tick()
		m.forgetExpired(true /* hasTicked */)
	}
}

// randomEngine mostly returns the same engine, since a block that two have used is never marked.
func (m *modelTest) randomEngine() tier.EngineID {
	if m.rng.IntN(16) == 0 {
		return m.engines[1]
	}
	return m.engines[0]
}

// randomMark marks a random range for the step's engine, and sometimes restarts an engine.
func (m *modelTest) randomMark() {
	hashes, _ := m.randomRange()
	if err := m.MarkHeld(m.write.Engine, m.nsID, hashes); err != nil {
		m.t.Fatal(err)
	}
	m.recordUse(hashes)

	if m.rng.IntN(4) == 0 {
		engine := &m.engines[m.rng.IntN(len(m.engines))]
		m.RemoveEngine(*engine)
		*engine = m.AddEngine()
	}
}

// randomLowering ends the session of a random chain.
func (m *modelTest) randomLowering() {
	_, err := m.LowerChain(m.nsID, promptHashes(m.rng.IntN(chainCount), chainLen))
	m.must(err)
}

// randomDrain makes room for a peer's drain. That may cost a whole block only if the spare pages are within their share.
func (m *modelTest) randomDrain() {
	offer := m.offerOf(promptHashes(chainCount, 1+m.rng.IntN(chainLen)), time.Hour)
	for i := range offer.Blocks {
		offer.Blocks[i].Idle = time.Duration(i) * time.Second
	}
	label := tier.TierLabel{Tier: paging.TierRAM, Label: "drain"}
	if m.faultyDisk != nil && !m.limits.RAMOnly {
		label.Tier = paging.TierNVMe
	}

	before := m.Metrics().Evictions[label]
	_, _, err := m.Cluster().AdmitDrain(offer)
	m.must(err)

	// The share is a fraction of the stored bytes, so the last eviction has lowered it by less than a block.
	surplus := m.EvictableSpareSurplus(m.nsID)
	if m.Metrics().Evictions[label] > before && surplus > int64(m.ns.Layout.BytesOf(offer.Parts)) {
		m.t.Fatalf("a drain has evicted whole blocks, and left %d bytes of spare pages beyond their share", surplus)
	}
}

// randomRange returns a random range of a random chain, and its position in that chain.
func (m *modelTest) randomRange() (hashes []paging.BlockHash, first int) {
	first = 0
	if m.rng.IntN(3) == 0 {
		first = m.rng.IntN(chainLen)
	}
	return promptHashesFrom(m.rng.IntN(chainCount), first, 1+m.rng.IntN(chainLen-first)), first
}

// randomParts returns all parts half of the time, and otherwise a random non-empty subset.
func (m *modelTest) randomParts() paging.PartSet {
	all := m.ns.Layout.AllParts()
	if m.rng.IntN(2) == 0 {
		return all
	}
	return paging.PartMask(max(1, m.rng.Uint64()&all.Word(0)))
}

// randomPut writes a random range and records the outcomes in the model.
func (m *modelTest) randomPut() {
	hashes, first := m.randomRange()
	parts := m.randomParts()
	out := m.put(hashes, first, parts, tier.CommitOptions{Durable: m.rng.IntN(4) == 0, Retention: m.randomRetention()})
	for i, o := range out {
		m.applyOutcome(hashes[i], first+i, parts, o)
	}
	m.recordUse(hashes)
}

// applyOutcome checks a write outcome and updates the model.
func (m *modelTest) applyOutcome(hash paging.BlockHash, position int, parts paging.PartSet, o paging.Outcome) {
	m.t.Helper()
	pages := m.ns.Layout.PagesAt(position, parts)
	switch o {
	case paging.OutcomeCommitted, paging.OutcomeNotDurable:
		m.stored[hash] = m.stored[hash].Union(pages)
	case paging.OutcomeExists:
		if !m.stored[hash].Union(m.onPeer[hash]).Contains(pages) {
			m.t.Fatalf("block %x is reported to exist with parts %v, but the model has %v",
				blockNumber(hash), pages, m.stored[hash])
		}
	case paging.OutcomeNoSpace, paging.OutcomeNotReached:
		if m.everythingFits {
			m.t.Fatalf("got outcome %v although everything fits", o)
		}
	case paging.OutcomeInFlight:
	default:
		m.t.Fatalf("put returned the unexpected outcome %v", o)
	}
}

// randomRetention returns random retention settings a quarter of the time, and otherwise nil.
func (m *modelTest) randomRetention() *paging.Retention {
	if m.rng.IntN(4) > 0 {
		return nil
	}
	return &paging.Retention{
		Priority:     uint8(m.rng.IntN(101)),
		TTL:          time.Duration(m.rng.IntN(5)) * time.Second,
		RefreshOnHit: m.rng.IntN(2) == 0,
	}
}

// randomFetch fetches a random range, checks it against the model, and keeps it pinned for a while.
func (m *modelTest) randomFetch() {
	hashes, first := m.randomRange()
	req := tier.FetchRequest{
		Hashes:       hashes,
		FirstBlock:   first,
		Parts:        m.randomParts(),
		Mode:         tier.Mode(m.rng.IntN(2)),
		ResidentOnly: m.rng.IntN(5) == 0,
		Engine:       m.write.Engine,
	}

	if m.device != nil && m.rng.IntN(3) > 0 {
		req.Target, req.Device = paging.TierHBM, m.rng.IntN(2)
	}

	ctx, cancel := context.WithTimeout(m.t.Context(), time.Duration(m.rng.IntN(100))*time.Millisecond)
	defer cancel()

	pinned := m.fetch(ctx, req)
	m.checkFetchResult(pinned, req)
	m.recordUse(hashes)
	m.heldFetches = append(m.heldFetches, heldFetch{pinned, hashes})
	if len(m.heldFetches) > 8 || m.rng.IntN(2) == 0 {
		m.releaseFetch(0)
	}
}

// checkFetchResult checks a fetch result against the model, and its miss ranges for consistency.
func (m *modelTest) checkFetchResult(pinned *tier.PinnedPages, req tier.FetchRequest) {
	m.t.Helper()
	layout := &m.ns.Layout
	storedParts := func(i int) paging.PartSet { return m.stored[req.Hashes[i]].Union(m.onPeer[req.Hashes[i]]) }

	// Each returned row must be in the model and have exactly the pages that the request needs.
	returned := 0
	for row, servedFrom := range pinned.Tiers {
		if servedFrom == paging.TierNone {
			continue
		}

		returned++
		want := layout.PagesAt(req.FirstBlock+row, req.Parts)
		if req.Mode == tier.ModePrefix {
			want = layout.NeededParts(req.FirstBlock+pinned.UsableBlocks, req.FirstBlock+row, req.Parts)
		}
		if !storedParts(row).Contains(want) {
			m.t.Fatalf("row %d was returned with parts %v, but the model has %v", row, want, storedParts(row))
		}

		col := 0
		for part := range layout.Parts {
			if !req.Parts.Has(part) {
				continue
			}
			if got := pinned.Page(row, col) != nil; got != want.Has(part) {
				m.t.Fatalf("row %d part %d: page returned = %v, want exactly parts %v", row, part, got, want)
			}
			col++
		}
	}

	if returned != pinned.UsableBlocks {
		m.t.Fatalf("%d rows were returned, but UsableBlocks is %d", returned, pinned.UsableBlocks)
	}

	// The miss ranges must be ordered and cover all other rows.
	missed := 0
	for i, miss := range pinned.Misses {
		overlaps := i > 0 && miss.Block < pinned.Misses[i-1].Block+pinned.Misses[i-1].Count
		if miss.Reason == paging.ReasonNone || miss.Count < 1 || overlaps {
			m.t.Fatalf("invalid or overlapping miss ranges: %+v", pinned.Misses)
		}
		missed += miss.Count
	}

	if missed+returned != len(req.Hashes) {
		m.t.Fatalf("%d rows returned and %d missed of %d", returned, missed, len(req.Hashes))
	}
	if m.everythingFits && req.Mode == tier.ModePrefix {
		wantBlocks := layout.UsablePrefix(req.FirstBlock, len(req.Hashes), req.Parts, storedParts)
		if pinned.UsableBlocks != wantBlocks {
			m.t.Fatalf("got %d usable blocks, want %d", pinned.UsableBlocks, wantBlocks)
		}
	}
}

// releaseFetch verifies the pages of heldFetches[i] and releases them twice, which must be harmless.
func (m *modelTest) releaseFetch(i int) {
	m.t.Helper()
	held := m.heldFetches[i]
	m.heldFetches = append(m.heldFetches[:i], m.heldFetches[i+1:]...)
	m.verifyPages(held.pinned, held.hashes)
	for range 2 {
		if !held.pinned.Release() {
			m.t.Fatal("a slot was reused while it was held")
		}
	}
}

// randomReserve opens a reservation for a later randomCommit.
func (m *modelTest) randomReserve() {
	hashes, first := m.randomRange()
	parts := m.randomParts()
	ctx, cancel := context.WithTimeout(m.t.Context(), 10*time.Millisecond)
	defer cancel()

	reservation, out, _, err := m.Reserve(ctx, tier.ReserveRequest{
		Namespace:  m.nsID,
		Hashes:     hashes,
		FirstBlock: first,
		Parts:      parts,
		MaxRows:    m.rng.IntN(6),
		Handover:   m.rng.IntN(3) == 0,
		Deadline:   time.Now().Add(time.Duration(1+m.rng.IntN(4000)) * time.Millisecond),
	})
	if err != nil {
		m.t.Fatal(err)
	}

	m.recordUse(hashes)
	if reservation != nil {
		pending := openReservation{reservation, hashes, out, parts, map[paging.BlockHash]bool{}}
		m.reservations = append(m.reservations, pending)
	}
}

// randomCommit commits a random subset of the rows of reservations[i], and aborts the reservation
// half of the time.
func (m *modelTest) randomCommit(i int) {
	pending := m.reservations[i]
	var rows []tier.CommitRow
	for row, o := range pending.out {
		switch m.rng.IntN(4) {
		case 0:
			pending.reservation.ReleaseRow(row)
		case 1: // leave the row open
		default:
			if o == paging.OutcomeReserved {
				rows = append(rows, m.commitRow(pending.reservation, row, pending.hashes[row], pending.parts))
			}
		}
	}

	got, err := pending.reservation.Commit(m.t.Context(), rows, tier.CommitOptions{})
	if err != nil {
		m.t.Fatal(err)
	}

	m.recordUse(pending.hashes)
	for j, o := range got {
		switch hash := pending.hashes[rows[j].Row]; o {
		case paging.OutcomeCommitted:
			if !pending.droppedHashes[hash] {
				m.stored[hash] = m.stored[hash].Union(pending.reservation.Parts(rows[j].Row))
			}
		case paging.OutcomeDuplicate, paging.OutcomeExpired, paging.OutcomeNotReached:
		default:
			m.t.Fatalf("Commit returned the unexpected outcome %v", o)
		}
	}

	if m.rng.IntN(2) == 0 {
		pending.reservation.Abort()
		m.reservations = append(m.reservations[:i], m.reservations[i+1:]...)
	}
}

// randomBlockOp applies Drop, Demote, Retain, Lookup, a peer read or Keep to a random range.
func (m *modelTest) randomBlockOp() {
	hashes, _ := m.randomRange()
	hashes = hashes[:1+m.rng.IntN(len(hashes))]
	var out []paging.ItemOutcome
	var err error
	switch m.rng.IntN(6) {
	case 0:
		if out, err = m.Drop(m.nsID, hashes); err == nil {
			for i, hash := range hashes {
				m.recordDrop(hash, out[i])
			}
		}
	case 1:
		out, err = m.Demote(m.nsID, hashes, []paging.Tier{paging.TierRAM, paging.TierHBM}[m.rng.IntN(2)])
	case 2:
		out, err = m.Retain(m.nsID, hashes, paging.Retention{
			Priority: uint8(m.rng.IntN(120)),
			TTL:      time.Duration(m.rng.IntN(3)) * time.Second,
			LowValue: m.rng.IntN(4) == 0,
		}, tier.RetainMode(m.rng.IntN(3)))
	case 3:
		_, err = m.Lookup(tier.FetchRequest{Namespace: m.nsID, Hashes: hashes})
	case 4:
		m.readAsPeer(hashes)
		m.recordUse(hashes)
	case 5:
		m.offerToPeers()
		err = m.Cluster().Keep(m.nsID, hashes)
	}
	if err != nil {
		m.t.Fatal(err)
	}

	for i, o := range out {
		if o == paging.ItemMissing && m.everythingFits && !m.stored[hashes[i]].IsEmpty() {
			m.t.Fatalf("block %x is missing", blockNumber(hashes[i]))
		}
	}
}

// offerToPeers refills the reserve, with peers that keep half of the offers. They answer
// only at the next call, so that operations meet blocks that are on offer.
func (m *modelTest) offerToPeers() {
	for _, o := range m.openOffers {
		m.Cluster().EndOffer(o.Blocks, m.rng.IntN(2) == 0)
	}

	offers, _ := m.Cluster().ColdBlocks()
	for _, o := range offers {
		m.Cluster().BeginOffer(o.Blocks)
	}
	victims, _ := m.Cluster().TakeVictims(1<<30, anyTenant)
	m.openOffers = slices.Concat(offers, victims)
}

// recordDrop removes a block from the model and from open reservations.
func (m *modelTest) recordDrop(hash paging.BlockHash, o paging.ItemOutcome) {
	delete(m.stored, hash)
	for _, pending := range m.reservations {
		pending.droppedHashes[hash] = pending.droppedHashes[hash] || o != paging.ItemMissing
	}
}

// randomPrefetch starts a prefetch and waits for it half of the time.
func (m *modelTest) randomPrefetch() {
	if len(m.prefetches) > 4 {
		m.prefetches[0].Cancel()
		m.prefetches = m.prefetches[1:]
	}

	hashes, first := m.randomRange()
	target := paging.TierRAM
	if m.device != nil && m.rng.IntN(2) == 0 {
		target = paging.TierHBM
	}
	p, err := m.Prefetch(tier.PrefetchRequest{
		Target:     target,
		Device:     m.rng.IntN(2),
		Namespace:  m.nsID,
		Hashes:     hashes,
		FirstBlock: first,
		Engine:     m.write.Engine,
		Priority:   uint8(m.rng.IntN(101)),
		Deadline:   time.Now().Add(time.Duration(1+m.rng.IntN(3)) * time.Second),
	})
	if err != nil {
		m.t.Fatal(err)
	}

	if m.rng.IntN(2) == 0 {
		for done := false; !done; {
			if _, done, _, err = p.Next(m.t.Context()); err != nil {
				m.t.Fatal(err)
			}
		}
	}
	m.prefetches = append(m.prefetches, p)
}

var errDisk = errors.New("test: the disk fails")

// randomFault injects or clears a disk fault.
func (m *modelTest) randomFault() {
	if m.faultyDisk == nil {
		return
	}

	m.clearFaults()
	var calls atomic.Int64
	failEveryThirdCall := func(err error) error {
		if calls.Add(1)%3 == 0 {
			return err
		}
		return nil
	}

	switch m.rng.IntN(8) {
	case 0:
		m.faultyDisk.SetLoad(func(context.Context, storage.Page) error { return paging.ErrCorrupt })
	case 1:
		m.faultyDisk.SetLoad(func(context.Context, storage.Page) error {
			time.Sleep(50 * time.Millisecond)
			return paging.ErrIO
		})
	case 2:
		m.faultyDisk.SetStore(func(context.Context, []storage.Page) error { return failEveryThirdCall(errDisk) })
	case 3:
		m.faultyDisk.SetStore(func(context.Context, []storage.Page) error { return paging.ErrUnavailable })
		m.faultyDisk.SetUsage(func(u storage.Usage) storage.Usage { u.State = storage.Bypass; return u })
	case 4:
		m.faultyDisk.SetStore(func(context.Context, []storage.Page) error {
			time.Sleep(20 * time.Millisecond)
			return nil
		})
	case 5:
		m.faultyDisk.SetLoad(func(context.Context, storage.Page) error { return paging.ErrUnavailable })
	}
}

// clearFaults makes the disk healthy again.
func (m *modelTest) clearFaults() {
	m.faultyDisk.SetLoad(nil)
	m.faultyDisk.SetStore(nil)
	m.faultyDisk.SetUsage(nil)
}
