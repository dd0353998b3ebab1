package tiertest

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file is the conformance suite that every storage driver must pass. Test pages are generated
// from a page number (see Page), so a test can check every byte that it loads without keeping a
// copy.

// Driver is a tier that stores and loads pages as described at storage.Durable. AdaptArena turns a
// storage.Arena into one.
type Driver interface {
	storage.Tier
	Store(ctx context.Context, pages []storage.Page, src [][]byte, owners []uint32, refs []storage.Ref) error
	Load(ctx context.Context, p storage.Page, r storage.Ref, dst []byte) error
}

// Subject tells the suite how to open the driver under test.
type Subject struct {
	// Open returns an empty, Ready tier with the given namespaces registered. The suite closes it.
	Open func(t *testing.T, budgetBytes int64, namespaces ...*paging.Namespace) Driver
	// Reopen reopens the most recently opened tier after it was closed, without calling Recover. It
	// is nil for volatile tiers.
	Reopen func(t *testing.T) storage.Durable
}

// Budget is the tier size that most tests use.
const Budget = 16 << 20

// Run runs the conformance suite.
func Run(t *testing.T, s Subject) {
	t.Run("RoundTrip", s.testRoundTrip)
	t.Run("ShortBuffer", s.testShortBuffer)
	t.Run("WrongChecksum", s.testWrongChecksum)
	t.Run("WrongIdentity", s.testWrongIdentity)
	t.Run("Full", s.testFull)
	t.Run("PartialBatch", s.testPartialBatch)
	t.Run("RandomMix", s.testRandomMix)
	t.Run("Concurrent", s.testConcurrent)
	t.Run("CloseWhileBusy", s.testCloseWhileBusy)
	t.Run("AfterClose", s.testAfterClose)
	t.Run("Reclaim", s.testReclaim)
	if s.Reopen != nil {
		t.Run("WrongArguments", s.testWrongArguments)
		t.Run("CancelledContext", s.testCancelledContext)
		t.Run("SurvivesRestart", s.testSurvivesRestart)
		t.Run("Namespaces", s.testNamespaces)
	}
}

// harness is an open tier with one namespace.
type harness struct {
	t    *testing.T
	tier Driver
	ns   paging.NamespaceID
}

// storedPage is a page that a test has stored and not yet freed.
type storedPage struct {
	number uint64 // the number that Page generated it from
	page   storage.Page
	ref    storage.Ref
}

// open opens an empty tier of Budget bytes, which is closed when the test ends.
func (s Subject) open(t *testing.T) *harness {
	t.Helper()
	ns := Namespace(1)
	h := &harness{t: t, tier: s.Open(t, Budget, ns), ns: ns.ID()}
	t.Cleanup(func() { closeQuietly(h.tier) })
	return h
}

// closeQuietly closes a tier that may already be closed.
func closeQuietly(tr storage.Tier) { _ = tr.Close() }

// store stores one page with contents b, and checks that a ref is returned if and only if
// Store succeeds.
func (h *harness) store(p storage.Page, b []byte, owner uint32) (storage.Ref, error) {
	var refs [1]storage.Ref
	err := h.tier.Store(h.t.Context(), []storage.Page{p}, [][]byte{b}, []uint32{owner}, refs[:])
	if (refs[0] != 0) != (err == nil) {
		h.t.Errorf("Store: ref %d with error %v", refs[0], err)
	}
	return refs[0], err
}

// mustStore generates page number n with the given length and stores it with owner n.
func (h *harness) mustStore(n uint64, bytes uint32) (storage.Page, storage.Ref) {
	h.t.Helper()
	p, b := Page(h.ns, n, bytes)
	r, err := h.store(p, b, uint32(n))
	if err != nil {
		h.t.Fatalf("store page %d of %d bytes: %v", n, bytes, err)
	}
	return p, r
}

// mustLoad loads page number n from r and compares every byte.
func (h *harness) mustLoad(n uint64, p storage.Page, r storage.Ref) {
	h.t.Helper()
	dst := make([]byte, p.Bytes)
	if err := h.tier.Load(h.t.Context(), p, r, dst); err != nil {
		h.t.Fatalf("load page %d of %d bytes: %v", n, p.Bytes, err)
	}
	got := PageDescriptor(h.ns, n, dst)
	got.Meta = p.Meta // it may have been updated
	if got != p {
		h.t.Fatalf("page %d: got %+v, want %+v", n, got, p)
	}
	if _, want := Page(h.ns, n, p.Bytes); string(dst) != string(want) {
		h.t.Fatalf("page %d: wrong bytes", n)
	}
}

// checkUsage checks the Usage invariants and, unless pages is negative, the totals.
func (h *harness) checkUsage(pages, pageBytes int64) {
	h.t.Helper()
	u := h.tier.Usage()
	if u.PageBytes+u.InFlightBytes+u.DeadBytes > u.UsedBytes || u.UsedBytes > u.AllocatedBytes ||
		u.AllocatedBytes > u.BudgetBytes {
		h.t.Errorf("usage violates its invariant: %+v", u)
	}
	if pages >= 0 && (u.Pages != pages || u.PageBytes != pageBytes) {
		h.t.Errorf("usage has %d pages and %d bytes, want %d and %d", u.Pages, u.PageBytes, pages, pageBytes)
	}
}

// testRoundTrip stores, loads and frees pages with sizes around the alignment boundaries.
func (s Subject) testRoundTrip(t *testing.T) {
	h := s.open(t)
	sizes := []uint32{1, 7, 4095, 4096, 4097, 8192, 65535, 65536, 65537, 256 << 10, 1<<20 + 5, 2 << 20, 3<<20 - 4096}
	var all []storedPage
	var bytes int64
	for i, size := range sizes {
		p, r := h.mustStore(uint64(i), size)
		all = append(all, storedPage{page: p, ref: r})
		bytes += int64(size)
	}

	// Every page has its own ref and reads back intact.
	seen := map[storage.Ref]bool{}
	for i, stored := range all {
		if stored.ref == 0 || seen[stored.ref] {
			t.Errorf("page %d has a zero or duplicate ref %d", i, stored.ref)
		}
		seen[stored.ref] = true
		h.mustLoad(uint64(i), stored.page, stored.ref)
	}

	// Freeing a page updates the usage and leaves its neighbor intact. The zero ref is ignored.
	h.checkUsage(int64(len(all)), bytes)
	for i := len(all) - 1; i >= 0; i-- {
		h.tier.Free(all[i].ref, 0)
		bytes -= int64(all[i].page.Bytes)
		h.checkUsage(int64(i), bytes)
		if i > 0 {
			h.mustLoad(uint64(i-1), all[i-1].page, all[i-1].ref)
		}
	}
}

// testWrongArguments checks that inconsistent batches fail with ErrInvalid.
func (s Subject) testWrongArguments(t *testing.T) {
	h := s.open(t)
	p, b := Page(h.ns, 1, 4096)
	refs := make([]storage.Ref, 1)
	for name, err := range map[string]error{
		"short source":    h.tier.Store(t.Context(), []storage.Page{p}, [][]byte{b[:4095]}, []uint32{1}, refs),
		"no owners":       h.tier.Store(t.Context(), []storage.Page{p}, [][]byte{b}, nil, refs),
		"two sources":     h.tier.Store(t.Context(), []storage.Page{p}, [][]byte{b, b}, []uint32{1}, refs),
		"page of 0 bytes": h.tier.Store(t.Context(), []storage.Page{{ID: p.ID}}, [][]byte{{}}, []uint32{1}, refs),
	} {
		if !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("%s: got %v, want %v", name, err, paging.ErrInvalid)
		}
	}

	if err := h.tier.Store(t.Context(), nil, nil, nil, nil); err != nil {
		t.Errorf("store of an empty batch: %v", err)
	}
	h.checkUsage(0, 0)
}

// testShortBuffer checks that loading into a buffer shorter than the page fails with ErrInvalid.
func (s Subject) testShortBuffer(t *testing.T) {
	h := s.open(t)
	p, r := h.mustStore(2, 4096)
	if err := h.tier.Load(t.Context(), p, r, make([]byte, 4095)); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("load into a short buffer: got %v, want %v", err, paging.ErrInvalid)
	}
	h.checkUsage(1, 4096)
}

// testWrongChecksum checks that a checksum mismatch fails with ErrCorrupt and leaves the page intact.
func (s Subject) testWrongChecksum(t *testing.T) {
	h := s.open(t)
	p, r := h.mustStore(1, 10000)
	wrong := p
	wrong.Checksum++
	if err := h.tier.Load(t.Context(), wrong, r, make([]byte, p.Bytes)); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("load with another checksum: got %v, want %v", err, paging.ErrCorrupt)
	}
	h.mustLoad(1, p, r)
}

// testWrongIdentity checks that loading a page from another page's ref fails with ErrCorrupt.
func (s Subject) testWrongIdentity(t *testing.T) {
	h := s.open(t)
	a, _ := h.mustStore(1, 20000)
	_, r := h.mustStore(2, 20000)
	if err := h.tier.Load(t.Context(), a, r, make([]byte, a.Bytes)); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("load from another page's ref: got %v, want %v", err, paging.ErrCorrupt)
	}
}

// testFull fills the tier and checks that freed space is reusable.
func (s Subject) testFull(t *testing.T) {
	h := s.open(t)

	// Store 1 MiB pages until the tier is full. Its overhead may take a quarter of the budget.
	const size = 1 << 20
	var all []storedPage
	for number := uint64(0); ; number++ {
		page, content := Page(h.ns, number, size)
		ref, err := h.store(page, content, uint32(number))
		if errors.Is(err, paging.ErrNoSpace) {
			break
		}
		if err != nil || number > Budget/size {
			t.Fatalf("store of 1 MiB page %d in a %d MiB tier: got %v, want success, or ErrNoSpace once full",
				number, Budget>>20, err)
		}
		all = append(all, storedPage{page: page, ref: ref})
	}

	if len(all) < Budget/size*3/4 {
		t.Errorf("only %d pages of 1 MiB fit in %d MiB, want at least three quarters of it used", len(all), Budget>>20)
	}

	h.checkUsage(int64(len(all)), int64(len(all))*size)
	for number, stored := range all {
		h.mustLoad(uint64(number), stored.page, stored.ref)
	}

	// Freeing two pages makes room for two new ones.
	h.tier.Free(all[3].ref, all[4].ref)
	firstPage, firstRef := h.mustStore(1000, size)
	secondPage, secondRef := h.mustStore(1001, size)
	h.mustLoad(1000, firstPage, firstRef)
	h.mustLoad(1001, secondPage, secondRef)
	h.mustLoad(5, all[5].page, all[5].ref)
	h.checkUsage(int64(len(all)), int64(len(all))*size)
}

// testPartialBatch stores a batch that only partly fits.
func (s Subject) testPartialBatch(t *testing.T) {
	h := s.open(t)
	const size, count = 1 << 20, 2 * Budget >> 20
	pages := make([]storage.Page, count)
	src := make([][]byte, count)
	owners := make([]uint32, count)
	refs := make([]storage.Ref, count)
	for i := range pages {
		pages[i], src[i] = Page(h.ns, uint64(i), size)
		refs[i] = 99 // Store must reset the refs of pages that it does not store
	}

	if err := h.tier.Store(t.Context(), pages, src, owners, refs); !errors.Is(err, paging.ErrNoSpace) {
		t.Fatalf("store of %d MiB in a %d MiB tier: got %v, want %v", count, Budget>>20, err, paging.ErrNoSpace)
	}

	// The pages that did fit must be readable, and the usage must count only those.
	stored := int64(0)
	for i, ref := range refs {
		if ref != 0 {
			stored++
			h.mustLoad(uint64(i), pages[i], ref)
		}
	}

	if stored < count/2*3/4 {
		t.Errorf("%d of %d pages were stored, want at least three quarters of the half that fits", stored, count)
	}

	h.checkUsage(stored, stored*size)
	h.tier.Free(refs...)
	h.checkUsage(0, 0)
}

// testRandomMix checks random stores, loads and frees against a model.
func (s Subject) testRandomMix(t *testing.T) {
	h := s.open(t)
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 1))
	var live []storedPage
	var bytes int64
	for n := range uint64(testutil.Rounds(75, 300)) {
		switch op := rng.IntN(10); {
		case op < 6: // store a page of up to 4 MiB, and free some if it does not fit
			size := uint32(1 + rng.IntN(4096<<rng.IntN(11)))
			p, b := Page(h.ns, n, size)
			r, err := h.store(p, b, uint32(n))
			if err == nil {
				live = append(live, storedPage{n, p, r})
				bytes += int64(size)
				break
			}

			if !errors.Is(err, paging.ErrNoSpace) {
				t.Fatalf("store page %d: %v", n, err)
			}
			fallthrough
		case op < 8: // free up to 8 pages
			for range min(len(live), 1+rng.IntN(8)) {
				i := rng.IntN(len(live))
				h.tier.Free(live[i].ref)
				bytes -= int64(live[i].page.Bytes)
				live[i] = live[len(live)-1]
				live = live[:len(live)-1]
			}
		case len(live) > 0:
			stored := live[rng.IntN(len(live))]
			h.mustLoad(stored.number, stored.page, stored.ref)
		}
		h.checkUsage(int64(len(live)), bytes)
	}

	// Every page that the model still has must be intact, and freeing them must empty the tier.
	for _, stored := range live {
		h.mustLoad(stored.number, stored.page, stored.ref)
		h.tier.Free(stored.ref)
	}
	h.checkUsage(0, 0)
}

// testConcurrent runs many callers, each with pages of its own.
func (s Subject) testConcurrent(t *testing.T) {
	h := s.open(t)
	seed := testutil.Seed(t)
	var wg sync.WaitGroup
	for g := range 8 {
		wg.Go(func() {
			w := worker{h: h, rng: rand.New(rand.NewPCG(seed, uint64(g))), next: uint64(g) << 32}
			for range testutil.Rounds(10, 40) {
				w.step(t)
			}
			for _, stored := range w.live {
				h.tier.Free(stored.ref)
			}
		})
	}
	wg.Wait()
	h.checkUsage(0, 0)
}

// worker is one goroutine of the concurrent test.
type worker struct {
	h    *harness
	rng  *rand.Rand
	next uint64 // the number of the next page to store
	live []storedPage
}

// step stores a batch, then verifies and frees random pages.
func (w *worker) step(t *testing.T) {
	n := 1 + w.rng.IntN(6)
	pages := make([]storage.Page, n)
	src := make([][]byte, n)
	owners := make([]uint32, n)
	refs := make([]storage.Ref, n)
	first := w.next
	for i := range pages {
		pages[i], src[i] = Page(w.h.ns, w.next, uint32(1+w.rng.IntN(200_000)))
		w.next++
	}

	// The workers share the budget, so a batch may be stored only in part.
	if err := w.h.tier.Store(t.Context(), pages, src, owners, refs); err != nil && !errors.Is(err, paging.ErrNoSpace) {
		t.Errorf("store: %v", err)
	}

	for i, r := range refs {
		if r != 0 {
			w.live = append(w.live, storedPage{first + uint64(i), pages[i], r})
		}
	}

	// Keep at most 20 pages, so that slots are freed and reused while other workers are loading.
	for len(w.live) > 20 {
		i := w.rng.IntN(len(w.live))
		stored := w.live[i]
		dst := make([]byte, stored.page.Bytes)
		if err := w.h.tier.Load(t.Context(), stored.page, stored.ref, dst); err != nil {
			t.Errorf("load page %d: %v", stored.number, err)
		} else if got := PageDescriptor(w.h.ns, stored.number, dst); got != stored.page {
			t.Errorf("page %d: wrong bytes", stored.number)
		}
		w.h.tier.Free(stored.ref)
		w.live[i] = w.live[len(w.live)-1]
		w.live = w.live[:len(w.live)-1]
	}
}

// testCancelledContext checks that calls with a cancelled context either succeed or return ErrExpired.
func (s Subject) testCancelledContext(t *testing.T) {
	h := s.open(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	p, b := Page(h.ns, 1, 4096)
	refs := make([]storage.Ref, 1)
	err := h.tier.Store(ctx, []storage.Page{p}, [][]byte{b}, []uint32{1}, refs)
	if (err != nil && !errors.Is(err, paging.ErrExpired)) || (err == nil) != (refs[0] != 0) {
		t.Errorf("Store: got ref %d and error %v, want either a ref or ErrExpired", refs[0], err)
	}

	awaitPendingIO(err)
	p, r := h.mustStore(2, 4096)
	err = h.tier.Load(ctx, p, r, b)
	if err != nil && !errors.Is(err, paging.ErrExpired) {
		t.Errorf("load: %v", err)
	}
	awaitPendingIO(err)
	h.mustLoad(2, p, r)
}

// awaitPendingIO waits for any abandoned I/O.
func awaitPendingIO(err error) {
	if c := paging.PendingIO(err); c != nil {
		<-c
	}
}

// testCloseWhileBusy checks that closing under load only produces ErrClosed.
func (s Subject) testCloseWhileBusy(t *testing.T) {
	h := s.open(t)
	page, ref := h.mustStore(1, 50_000)
	var wg sync.WaitGroup

	// Even goroutines load and odd ones store. Close is called once all have run a few rounds.
	started := make(chan struct{}, 16)
	for worker := range 16 {
		wg.Go(func() {
			reportStarted := sync.OnceFunc(func() { started <- struct{}{} })
			defer reportStarted() // a goroutine that fails early must not block Close

			for round := uint64(0); ; round++ {
				var err error
				if worker%2 == 0 {
					err = h.tier.Load(t.Context(), page, ref, make([]byte, page.Bytes))
				} else {
					newPage, content := Page(h.ns, uint64(worker)<<32|round, 30_000)
					refs := make([]storage.Ref, 1)
					err = h.tier.Store(t.Context(), []storage.Page{newPage}, [][]byte{content}, []uint32{7}, refs)
					h.tier.Free(refs...)
				}

				h.tier.Usage()
				if round == 3 {
					reportStarted()
				}

				awaitPendingIO(err)
				if errors.Is(err, paging.ErrClosed) {
					return
				}
				if err != nil && !errors.Is(err, paging.ErrNoSpace) {
					t.Errorf("while closing: %v", err)
					return
				}
			}
		})
	}

	for range 16 {
		<-started
	}

	if err := h.tier.Close(); err != nil {
		t.Errorf("close: %v", err)
	}
	wg.Wait()
}

// testAfterClose checks that Close is idempotent and that later calls fail with ErrClosed.
func (s Subject) testAfterClose(t *testing.T) {
	h := s.open(t)
	p, r := h.mustStore(1, 4096)
	for range 2 {
		if err := h.tier.Close(); err != nil {
			t.Fatalf("close: %v", err)
		}
	}

	if err := h.tier.Load(t.Context(), p, r, make([]byte, p.Bytes)); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("load: got %v, want %v", err, paging.ErrClosed)
	}
	if _, err := h.store(p, make([]byte, p.Bytes), 1); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("store: got %v, want %v", err, paging.ErrClosed)
	}

	h.tier.Free(r)
	if u := h.tier.Usage(); u.State != storage.Closed {
		t.Errorf("usage: state %v, want %v", u.State, storage.Closed)
	}
}

// testReclaim fills a tier with small pages and makes room for a large one.
func (s Subject) testReclaim(t *testing.T) {
	const bigNumber, bigBytes = 1 << 40, 4 << 20 // the page number and size of the large page
	h := s.open(t)
	reclaim := func(evictable func(uint32) bool) ([]uint32, bool) {
		switch tr := h.tier.(type) {
		case storage.Durable:
			return tr.Reclaim(bigBytes, evictable)
		case storage.Arena:
			return tr.Reclaim(Namespace(1).Tenant, bigBytes, evictable)
		}
		return nil, false
	}

	// Fill the tier with 256 KiB pages. The owner of each is its page number.
	refs := map[uint32]storage.Ref{}
	for number := uint32(0); ; number++ {
		page, content := Page(h.ns, uint64(number), 256<<10)
		ref, err := h.store(page, content, number)
		if errors.Is(err, paging.ErrNoSpace) {
			break
		}
		if err != nil {
			t.Fatal(err)
		}
		refs[number] = ref
	}

	if owners, ok := reclaim(func(uint32) bool { return false }); ok && len(owners) > 0 {
		t.Errorf("Reclaim returned %d owners although none is evictable", len(owners))
	}

	// Allow retries, because the first freed space may go to the tier's own reserve.
	big, content := Page(h.ns, bigNumber, bigBytes)
	for range 3 {
		// Every seventh of the first 32 pages cannot be moved, so Reclaim has to work around them.
		isEvictable := func(owner uint32) bool { return (refs[owner] != 0 && owner%7 != 3) || owner > 31 }
		owners, ok := reclaim(isEvictable)
		if !ok {
			t.Fatalf("nothing to reclaim among %d pages", len(refs))
		}

		for _, owner := range owners {
			if refs[owner] == 0 {
				t.Fatalf("owner %d has no page", owner)
			}
			h.tier.Free(refs[owner])
			delete(refs, owner)
		}

		// With the selected owners freed, the large page should fit.
		ref, err := h.store(big, content, 1)
		if err == nil {
			h.mustLoad(bigNumber, big, ref)
			return
		}
		if !errors.Is(err, paging.ErrNoSpace) {
			t.Fatal(err)
		}
	}
	t.Errorf("no room for 4 MiB after reclaiming three times")
}
