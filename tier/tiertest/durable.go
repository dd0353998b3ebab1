package tiertest

import (
	"errors"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file holds the conformance tests that only apply to a storage.Durable, whose contents survive a
// restart.

// testSurvivesRestart checks that pages survive two restarts, and that Recover can drop them.
func (s Subject) testSurvivesRestart(t *testing.T) {
	h := s.open(t)
	rng := rand.New(rand.NewPCG(testutil.Seed(t), 2))

	// Store 60 pages. Update the metadata of every second one, and free every third.
	want := map[storage.Page]uint64{} // the number of each page that should survive
	var bytes int64
	sizes := [...]uint32{1, 4096, 20_000, 65_536, 100_000}
	for number := range uint64(60) {
		page, ref := h.mustStore(number, sizes[rng.IntN(len(sizes))])
		if number%2 == 0 {
			// The update must survive, but must not bring back a page that is then freed.
			page.Meta++
			update := storage.Page{ID: page.ID, Bytes: page.Bytes, Checksum: page.Checksum, Meta: page.Meta}
			h.tier.(storage.Durable).UpdateMeta(update, ref)
		}
		if number%3 == 0 {
			h.tier.Free(ref)
			continue
		}
		want[page] = number
		bytes += int64(page.Bytes)
	}

	// The first recovery keeps every page. The second drops those with odd numbers.
	for round := range 2 {
		if err := h.tier.Close(); err != nil {
			t.Fatalf("close: %v", err)
		}

		reopened := s.Reopen(t)
		h.tier = reopened
		refs := recoverAll(t, reopened, want, func(page storage.Page) bool { return round == 0 || want[page]%2 == 0 })
		if round == 1 {
			for page := range want {
				if want[page]%2 != 0 {
					bytes -= int64(page.Bytes)
					delete(want, page)
				}
			}
		}

		for page, number := range want {
			h.mustLoad(number, page, refs[page])
		}

		h.checkUsage(int64(len(want)), bytes)
		if err := reopened.Recover(t.Context(), nil, nil); !errors.Is(err, paging.ErrInvalid) {
			t.Errorf("a second Recover: got %v, want %v", err, paging.ErrInvalid)
		}
	}

	// The recovered tier accepts new pages.
	page, ref := h.mustStore(1000, 70_000)
	h.mustLoad(1000, page, ref)
}

// recoverAll runs Recover, checks that it finds exactly the pages of want, and returns their refs.
// keep decides which of them the tier retains.
func recoverAll(
	t *testing.T,
	d storage.Durable,
	want map[storage.Page]uint64,
	keep func(storage.Page) bool,
) map[storage.Page]storage.Ref {
	t.Helper()

	// Until Recover has run, the tier reports Loading and rejects writes.
	if u := d.Usage(); u.State != storage.Loading {
		t.Errorf("before Recover: state %v, want %v", u.State, storage.Loading)
	}

	p, b := Page(Namespace(1).ID(), 1<<50, 4096)
	err := d.Store(t.Context(), []storage.Page{p}, [][]byte{b}, []uint32{1}, make([]storage.Ref, 1))
	if !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("store before Recover: got %v, want %v", err, paging.ErrUnavailable)
	}

	// Each page must be reported once and be loadable from inside the callback. Progress must never
	// go backwards or exceed its total.
	refs := map[storage.Page]storage.Ref{}
	var last int64
	err = d.Recover(t.Context(), func(rec storage.Record) (uint32, bool) {
		if _, ok := want[rec.Page]; !ok {
			t.Errorf("recovered an unexpected page: %+v", rec.Page)
		}
		if refs[rec.Page] != 0 {
			t.Errorf("recovered twice: %+v", rec.Page)
		}
		if err := d.Load(t.Context(), rec.Page, rec.Ref, make([]byte, rec.Bytes)); err != nil {
			t.Errorf("load during Recover: %v", err)
		}
		refs[rec.Page] = rec.Ref
		return uint32(len(refs)), keep(rec.Page)
	}, func(done, total int64) {
		if done < last || total < done {
			t.Errorf("progress %d of %d after %d", done, total, last)
		}
		last = done
	})
	if err != nil {
		t.Fatalf("recover: %v", err)
	}

	if len(refs) != len(want) || last != int64(len(want)) {
		t.Fatalf("recovered %d pages, progress %d, want %d", len(refs), last, len(want))
	}
	return refs
}

// testNamespaces checks that namespaces can be registered, dropped and registered again, and that each
// change survives a restart.
func (s Subject) testNamespaces(t *testing.T) {
	first := Namespace(1)
	second := Namespace(2)
	second.Salt = []byte{1, 2, 3}
	durable, ok := s.Open(t, Budget, first).(storage.Durable)
	if !ok {
		t.Fatal("a tier with Reopen is not Durable")
	}

	t.Cleanup(func() { closeQuietly(durable) })

	// A page can only be stored once its namespace is registered. Registering twice is harmless.
	page, content := Page(second.ID(), 1, 4096)
	const generation = 0
	owners := []uint32{1}
	refs := make([]storage.Ref, 1)
	err := durable.Store(t.Context(), []storage.Page{page}, [][]byte{content}, owners, refs)
	if !errors.Is(err, paging.ErrUnknownNamespace) {
		t.Errorf("store into an unregistered namespace: got %v, want %v", err, paging.ErrUnknownNamespace)
	}

	for range 2 {
		if err := durable.PutNamespace(second, generation); err != nil {
			t.Fatal(err)
		}
	}

	if err := durable.Store(t.Context(), []storage.Page{page}, [][]byte{content}, owners, refs); err != nil {
		t.Fatal(err)
	}

	// Both namespaces and the page survive a restart.
	durable = s.restart(t, durable)
	if err := durable.Recover(t.Context(), func(storage.Record) (uint32, bool) { return 1, true }, nil); err != nil {
		t.Fatal(err)
	}

	checkNamespaces(t, durable, first.ID(), second.ID())
	if err := durable.Load(t.Context(), page, refs[0], content); err != nil {
		t.Errorf("load from the second namespace: %v", err)
	}

	// Drop the namespace, and register it again before the drop has been written.
	durable.Free(refs[0])
	writeDrop := durable.DropNamespace(second.ID(), generation)
	err = durable.Store(t.Context(), []storage.Page{page}, [][]byte{content}, owners, refs)
	if !errors.Is(err, paging.ErrUnknownNamespace) {
		t.Errorf("store into a namespace that was dropped: got %v, want %v", err, paging.ErrUnknownNamespace)
	}

	if err := durable.PutNamespace(second, generation); err != nil {
		t.Fatal(err)
	}
	if err := durable.Store(t.Context(), []storage.Page{page}, [][]byte{content}, owners, refs); err != nil {
		t.Fatal(err)
	}
	if err := writeDrop(); err != nil { // a late delete must not affect the re-registered namespace
		t.Fatal(err)
	}

	durable = s.restart(t, durable)
	pages := 0
	err = durable.Recover(t.Context(), func(storage.Record) (uint32, bool) { pages++; return 1, true }, nil)
	if err != nil || pages != 1 {
		t.Errorf("recovered %d pages of the re-registered namespace, want 1: %v", pages, err)
	}

	checkNamespaces(t, durable, first.ID(), second.ID())

	// A drop that has been written survives a restart too.
	durable.Free(refs[0])
	if err := durable.DropNamespace(second.ID(), generation)(); err != nil {
		t.Fatal(err)
	}
	durable = s.restart(t, durable)
	checkNamespaces(t, durable, first.ID())
}

// restart closes d and reopens it, without calling Recover.
func (s Subject) restart(t *testing.T, d storage.Durable) storage.Durable {
	t.Helper()
	if err := d.Close(); err != nil {
		t.Fatalf("close: %v", err)
	}
	return s.Reopen(t)
}

// checkNamespaces fails the test unless d stores exactly the namespaces in want.
func checkNamespaces(t *testing.T, d storage.Durable, want ...paging.NamespaceID) {
	t.Helper()
	var got []paging.NamespaceID
	for _, ns := range d.Namespaces() {
		got = append(got, ns.ID())
	}
	order := func(a, b paging.NamespaceID) int { return slices.Compare(a[:], b[:]) }
	slices.SortFunc(got, order)
	slices.SortFunc(want, order)
	if !slices.Equal(got, want) {
		t.Errorf("namespaces %v, want %v", got, want)
	}
}
