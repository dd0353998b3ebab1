package tiertest

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// Map is an in-memory storage.Durable, used as a fast substitute for a disk. Like a real disk, it
// rounds each page up to a multiple of paging.UnitBytes when charging its budget. Reopen simulates
// a restart.
type Map struct {
	budget int64

	mu         sync.Mutex
	state      storage.State
	next       storage.Ref // the ref of the next page to be stored
	pages      map[storage.Ref]*mapPage
	used       int64 // slot bytes
	pageBytes  int64
	namespaces map[namespaceKey]*paging.Namespace
}

// namespaceKey identifies one generation of a namespace. A purge starts a new generation.
type namespaceKey struct {
	id         paging.NamespaceID
	generation uint64
}

// mapPage is a stored page with a copy of its contents.
type mapPage struct {
	page  storage.Page
	owner uint32
	bytes []byte
}

var _ storage.Durable = (*Map)(nil)

// NewMap returns an empty Map with this budget, in the state Loading.
func NewMap(budgetBytes int64) *Map {
	return &Map{
		budget: budgetBytes, next: 1,
		pages: map[storage.Ref]*mapPage{}, namespaces: map[namespaceKey]*paging.Namespace{},
	}
}

// Reopen returns a Map with the same pages and namespaces, as after a restart.
// m must be closed.
func (m *Map) Reopen() *Map {
	m.mu.Lock()
	defer m.mu.Unlock()
	return &Map{
		budget: m.budget, next: m.next, pages: m.pages, namespaces: m.namespaces,
		used: m.used, pageBytes: m.pageBytes,
	}
}

// checkReadyLocked returns an error unless the Map accepts writes.
func (m *Map) checkReadyLocked() error {
	switch m.state {
	case storage.Ready:
		return nil
	case storage.Closed:
		return paging.ErrClosed
	}
	return fmt.Errorf("%v: %w", m.state, paging.ErrUnavailable)
}

// slotBytes rounds a page length up to whole units.
func slotBytes(bytes uint32) int64 {
	return (int64(bytes) + paging.UnitBytes - 1) &^ (paging.UnitBytes - 1)
}

// Store implements storage.Durable.
func (m *Map) Store(
	ctx context.Context,
	pages []storage.Page,
	src [][]byte,
	owners []uint32,
	refs []storage.Ref,
) error {
	if len(src) != len(pages) || len(owners) != len(pages) || len(refs) != len(pages) {
		return fmt.Errorf("slices of different lengths: %w", paging.ErrInvalid)
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	if err := m.checkReadyLocked(); err != nil {
		return err
	}

	// Validate the whole batch before storing any of it.
	for i, p := range pages {
		refs[i] = 0
		if len(src[i]) != int(p.Bytes) || p.Bytes == 0 {
			return fmt.Errorf("page has %d bytes but its source has %d: %w", p.Bytes, len(src[i]), paging.ErrInvalid)
		}
		if m.namespaces[namespaceKey{p.ID.Namespace, p.Generation}] == nil {
			return paging.ErrUnknownNamespace
		}
	}

	if ctx.Err() != nil {
		return fmt.Errorf("%w: %w", context.Cause(ctx), paging.ErrExpired)
	}

	var err error
	for i, p := range pages {
		if m.used+slotBytes(p.Bytes) > m.budget {
			err = paging.ErrNoSpace
			continue
		}
		refs[i] = m.next
		m.pages[m.next] = &mapPage{page: p, owner: owners[i], bytes: slices.Clone(src[i])}
		m.next++
		m.used += slotBytes(p.Bytes)
		m.pageBytes += int64(p.Bytes)
	}
	return err
}

// Load implements storage.Durable.
func (m *Map) Load(ctx context.Context, p storage.Page, r storage.Ref, dst []byte) error {
	if len(dst) != int(p.Bytes) {
		return fmt.Errorf("page has %d bytes but the buffer has %d: %w", p.Bytes, len(dst), paging.ErrInvalid)
	}
	if ctx.Err() != nil {
		return fmt.Errorf("%w: %w", context.Cause(ctx), paging.ErrExpired)
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	if m.state == storage.Closed {
		return paging.ErrClosed
	}

	stored, ok := m.pages[r]
	if !ok {
		return paging.ErrNotFound
	}
	if stored.page.Bytes != p.Bytes {
		return fmt.Errorf("stored page has %d bytes, but %d were requested: %w",
			stored.page.Bytes, p.Bytes, paging.ErrInvalid)
	}

	// If the bytes match the checksum that they were stored with, they are intact but belong to
	// another page.
	copy(dst, stored.bytes)
	if sum := paging.Checksum(dst); sum != p.Checksum {
		if sum == stored.page.Checksum {
			return paging.ErrWrongPage
		}
		return paging.ErrCorrupt
	}
	return nil
}

// probeBytes is how much a Probe claims to read.
const probeBytes = 8 << 20

// Probe implements storage.Durable. Like a Load, it takes no time.
func (*Map) Probe(context.Context) (bytes int64, took time.Duration) { return probeBytes, 0 }

// LoadAll implements storage.Durable.
func (m *Map) LoadAll(ctx context.Context, pages []storage.Page, refs []storage.Ref, dst [][]byte, errs []error) {
	for i, p := range pages {
		errs[i] = m.Load(ctx, p, refs[i], dst[i])
	}
}

// UpdateMeta implements storage.Durable.
func (m *Map) UpdateMeta(p storage.Page, r storage.Ref) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if stored, ok := m.pages[r]; ok && m.state != storage.Closed {
		p.Key = stored.page.Key
		stored.page = p
	}
}

// Free implements storage.Tier.
func (m *Map) Free(refs ...storage.Ref) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.state == storage.Closed {
		return
	}
	for _, r := range refs {
		m.freeLocked(r)
	}
}

// freeLocked removes the page at r, if there is one.
func (m *Map) freeLocked(r storage.Ref) {
	if p, ok := m.pages[r]; ok {
		m.used -= slotBytes(p.page.Bytes)
		m.pageBytes -= int64(p.page.Bytes)
		delete(m.pages, r)
	}
}

// Usage implements storage.Tier.
func (m *Map) Usage() storage.Usage {
	m.mu.Lock()
	defer m.mu.Unlock()
	return storage.Usage{
		State: m.state, BudgetBytes: m.budget, AllocatedBytes: m.used, UsedBytes: m.used,
		PageBytes: m.pageBytes, Pages: int64(len(m.pages)),
	}
}

// Close implements storage.Tier.
func (m *Map) Close() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.state = storage.Closed
	return nil
}

// Recover implements storage.Durable. Pages are returned in insertion order.
func (m *Map) Recover(
	ctx context.Context,
	keep func(storage.Record) (uint32, bool),
	progress func(done, total int64),
) error {
	m.mu.Lock()
	if m.state != storage.Loading {
		m.mu.Unlock()
		return fmt.Errorf("recovery has already run: %w", paging.ErrInvalid)
	}

	refs := slices.Sorted(maps.Keys(m.pages))
	m.mu.Unlock()

	// keep runs without the lock, because it may call Load.
	for _, r := range refs {
		if err := ctx.Err(); err != nil {
			return err
		}

		m.mu.Lock()
		rec := storage.Record{Page: m.pages[r].page, Ref: r}
		m.mu.Unlock()

		owner, ok := keep(rec)
		m.mu.Lock()
		if p := m.pages[r]; ok && p != nil {
			p.owner = owner
		} else {
			m.freeLocked(r)
		}
		m.mu.Unlock()
	}

	if progress != nil {
		progress(int64(len(refs)), int64(len(refs)))
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	if m.state == storage.Loading {
		m.state = storage.Ready
	}
	return nil
}

// PutNamespace implements storage.Durable.
func (m *Map) PutNamespace(ns *paging.Namespace, generation uint64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.state == storage.Closed {
		return paging.ErrClosed
	}
	m.namespaces[namespaceKey{ns.ID(), generation}] = ns
	return nil
}

// DropNamespace implements storage.Durable.
func (m *Map) DropNamespace(id paging.NamespaceID, generation uint64) (write func() error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.namespaces, namespaceKey{id, generation})
	return func() error { return nil }
}

// Namespaces implements storage.Durable.
func (m *Map) Namespaces() []storage.StoredNamespace {
	m.mu.Lock()
	defer m.mu.Unlock()
	list := make([]storage.StoredNamespace, 0, len(m.namespaces))
	for key, ns := range m.namespaces {
		list = append(list, storage.StoredNamespace{Namespace: ns, Generation: key.generation})
	}
	return list
}

// Erase implements storage.Durable. There is nothing to erase, because Free discards the bytes.
func (m *Map) Erase(context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.checkReadyLocked()
}

// Reclaim implements storage.Durable. It selects the oldest pages.
func (m *Map) Reclaim(bytes uint32, evictable func(owner uint32) bool) ([]uint32, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	need := m.used + slotBytes(bytes) - m.budget
	refs := slices.Sorted(maps.Keys(m.pages))

	owners := map[uint32]bool{}
	var list []uint32
	for _, r := range refs {
		if need <= 0 {
			break
		}

		p := m.pages[r]
		if !evictable(p.owner) {
			continue
		}

		need -= slotBytes(p.page.Bytes)
		if !owners[p.owner] {
			owners[p.owner] = true
			list = append(list, p.owner)
		}
	}
	return list, need <= 0
}

// Recalled implements storage.Durable. A Map shares no file system.
func (m *Map) Recalled() []uint32 { return nil }
