// Package shmmap maps a node's shared memory into the client and validates slot references into it.
//
// The node sends its memory as extents, each with its own file descriptor. A slot is the location of
// one page in an extent. Each slot has a generation counter, which the node increments before it
// reuses the slot. Staging is the writable memory in which the client prepares new pages.
package shmmap

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// extentTimeout limits the wait for a descriptor. It travels on the fd socket and can arrive after
// the response that refers to it.
const extentTimeout = 5 * time.Second

// maxExtents is a sanity limit on the mappings of one attachment.
const maxExtents = 1 << 16

// Mapping is an extent or staging area received from the node.
type Mapping struct {
	ID          paging.ExtentID
	staging     bool
	mem         *shm.Memory // nil for memory that is not mapped here, such as a GPU's
	File        *os.File    // the descriptor, if the memory is not mapped
	pool        *PoolRange  // the pool range that contains mem, if any
	table       *shm.Memory // the generation table, if it is separate from mem
	bytes       []byte
	Size        uint64
	Generations shm.Generations // not set for staging memory
	firstSlot   uint64          // offset of the first slot, past the generation table

	// Guarded by Set.mu.
	refs       int
	exported   bool   // the application has a copy of File
	onUnmapped func() // set by Remove
}

// Page returns the memory of a slot that Resolve has validated, or nil if it is on a GPU.
func (m *Mapping) Page(s paging.Slot) []byte {
	if m.bytes == nil {
		return nil
	}
	end := s.Offset + uint64(s.Bytes)
	return m.bytes[s.Offset:end:end]
}

// Set holds the mappings of one attachment. Mappings are reference counted: the set holds one
// reference until Retire, and each lease or reservation holds another.
type Set struct {
	byID   atomic.Pointer[map[paging.ExtentID]*Mapping] // copy-on-write under mu
	Pool   *PoolRange                                   // nil without a device pool
	onIdle func()

	mu              sync.Mutex
	changed         chan struct{}                   // closed and replaced at each change
	retired         bool                            // Retire has been called
	reportedIdle    bool                            // onIdle has been called, or is about to be
	readableExtents int                             // number of mapped RAM and pool extents
	tables          map[paging.ExtentID]*shm.Memory // generation tables waiting for their extents
}

// NewSet returns an empty set. pool may be nil. onIdle is called once, after Retire, when the
// last readable extent has been unmapped.
func NewSet(pool *PoolRange, onIdle func()) *Set {
	s := &Set{Pool: pool, onIdle: onIdle, changed: make(chan struct{}), tables: map[paging.ExtentID]*shm.Memory{}}
	s.byID.Store(&map[paging.ExtentID]*Mapping{})
	return s
}

// Add maps a received extent and takes ownership of its descriptor. A retired set discards it.
func (s *Set) Add(e *shm.Extent) error {
	if e.Kind == shm.KindPoolTable {
		return s.addTable(e)
	}

	m, err := s.open(e)
	if err != nil {
		return fmt.Errorf("map extent %d: %w", e.ID, err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	old := *s.byID.Load()
	if s.retired {
		return m.close()
	}
	if _, dup := old[m.ID]; dup || len(old) >= maxExtents {
		_ = m.close()
		return fmt.Errorf("extent %d is a duplicate or exceeds the limit of %d: %w",
			m.ID, maxExtents, paging.ErrInvalid)
	}

	// Publish a new copy of the map, so that lookups need no lock.
	next := maps.Clone(old)
	next[m.ID] = m
	s.byID.Store(&next)
	if !m.staging {
		s.readableExtents++
	}
	s.notifyLocked()
	return nil
}

// addTable stores the generation table of a pool extent, which arrives next.
func (s *Set) addTable(e *shm.Extent) error {
	id := e.ID
	table, err := e.Map()
	if err != nil {
		return fmt.Errorf("map the table of extent %d: %w", id, err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if s.retired {
		return table.Close()
	}
	if s.tables[id] != nil || len(s.tables) >= maxPoolExtents {
		_ = table.Close()
		return fmt.Errorf("unexpected generation table for extent %d: %w", id, paging.ErrInvalid)
	}
	s.tables[id] = table
	return nil
}

// open maps an extent according to its kind.
func (s *Set) open(e *shm.Extent) (m *Mapping, err error) {
	m = &Mapping{
		ID:      e.ID,
		staging: e.Kind == shm.KindStaging || e.Kind == shm.KindFences,
		refs:    1,
		Size:    uint64(e.Bytes),
	}

	if e.Kind == shm.KindFences {
		// Keep only the descriptor. Each user maps the fences for its own lifetime.
		m.File = e.File()
		return m, nil
	}
	if e.Kind == shm.KindPool {
		return m, s.openPool(m, e)
	}

	if m.mem, err = e.Map(); err != nil {
		return nil, err
	}

	// A readable extent begins with its generation table, and its slots follow. Staging has no
	// table.
	m.bytes = m.mem.Bytes()
	if !m.staging {
		m.Generations = shm.GenerationsOf(m.bytes)
		m.firstSlot = uint64(shm.GenTableBytes(m.mem.Size()))
	}
	return m, nil
}

// openPool maps a device pool extent and pairs it with the generation table that preceded it.
func (s *Set) openPool(m *Mapping, e *shm.Extent) error {
	s.mu.Lock()
	m.table = s.tables[e.ID]
	delete(s.tables, e.ID)
	s.mu.Unlock()

	if s.Pool == nil || m.table == nil || m.table.Size() < shm.GenTableBytes(e.Bytes) {
		return errors.Join(fmt.Errorf("pool extent is unexpected or has no generation table: %w", paging.ErrInvalid),
			m.close())
	}

	m.Generations = shm.TableOf(m.table.Bytes())
	if err := s.Pool.add(m, e); err != nil {
		return errors.Join(err, m.close())
	}
	if m.mem != nil {
		m.pool, m.bytes = s.Pool, m.mem.Bytes()
	}
	return nil
}

// close unmaps the memory and closes the descriptor.
func (m *Mapping) close() (err error) {
	if m.mem != nil {
		err = m.mem.Close()
	}
	if m.pool != nil {
		m.pool.extentUnmapped()
	}
	if m.table != nil {
		err = errors.Join(err, m.table.Close())
	}

	if m.File != nil {
		err = errors.Join(err, m.File.Close())
	}
	return err
}

// notifyLocked wakes the callers of Await.
func (s *Set) notifyLocked() {
	close(s.changed)
	s.changed = make(chan struct{})
}

func (s *Set) lookup(id paging.ExtentID) *Mapping { return (*s.byID.Load())[id] }

// Await returns an extent's mapping, waiting up to extentTimeout for its descriptor to arrive.
func (s *Set) Await(ctx context.Context, id paging.ExtentID) (*Mapping, error) {
	ctx, cancel := context.WithTimeout(ctx, extentTimeout)
	defer cancel()

	for {
		s.mu.Lock()
		changed := s.changed
		retired := s.retired
		s.mu.Unlock()

		if retired {
			return nil, fmt.Errorf("attachment ended: %w", paging.ErrUnavailable)
		}
		if m := s.lookup(id); m != nil {
			return m, nil
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return nil, fmt.Errorf("timed out waiting for the descriptor of extent %d: %w", id, paging.ErrInvalid)
		}
	}
}

// Remove drops the set's reference to an extent that the node has recalled, and calls onUnmapped
// once it is unmapped. exported reports whether MarkExported was called for it.
func (s *Set) Remove(id paging.ExtentID, onUnmapped func(exported bool)) {
	s.mu.Lock()
	m := s.lookup(id)
	if m == nil || m.staging {
		s.mu.Unlock()
		return
	}

	next := maps.Clone(*s.byID.Load())
	delete(next, id)
	s.byID.Store(&next)
	m.onUnmapped = func() { onUnmapped(m.exported) }
	s.unrefAndUnlock([]*Mapping{m})
}

// MarkExported records that the application has its own descriptor of a referenced mapping.
func (s *Set) MarkExported(m *Mapping) {
	s.mu.Lock()
	defer s.mu.Unlock()
	m.exported = true
}

// Ref adds a reference to each mapping. It returns false if the set has been retired, or one of them
// has been unmapped.
func (s *Set) Ref(mappings []*Mapping) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.retired || slices.ContainsFunc(mappings, func(m *Mapping) bool { return m.refs == 0 }) {
		return false
	}
	for _, m := range mappings {
		m.refs++
	}
	return true
}

// Unref removes the references added by Ref.
func (s *Set) Unref(mappings []*Mapping) {
	s.mu.Lock()
	s.unrefAndUnlock(mappings)
}

// Retire drops the set's own references. Mappings still in use are unmapped by their last Unref.
func (s *Set) Retire() {
	s.mu.Lock()
	if s.retired {
		s.mu.Unlock()
		return
	}

	s.retired = true
	all := slices.Collect(maps.Values(*s.byID.Load()))
	s.byID.Store(&map[paging.ExtentID]*Mapping{})
	tables := s.tables
	s.tables = nil
	s.notifyLocked()
	s.unrefAndUnlock(all)
	for _, t := range tables {
		_ = t.Close()
	}
	s.Pool.close()
}

// unrefAndUnlock drops one reference from each mapping. s.mu must be held, and is released before
// anything is unmapped.
func (s *Set) unrefAndUnlock(mappings []*Mapping) {
	var unreferenced []*Mapping
	for _, m := range mappings {
		m.refs--
		if m.refs > 0 {
			continue
		}
		unreferenced = append(unreferenced, m)
		if !m.staging {
			s.readableExtents--
		}
	}

	// Decide under the lock whether this call made the set idle, so that onIdle runs only once. It
	// runs last, because the memory must be unmapped by then.
	idle := s.retired && s.readableExtents == 0 && !s.reportedIdle
	s.reportedIdle = s.reportedIdle || idle
	s.mu.Unlock()

	for _, m := range unreferenced {
		_ = m.close()
		if m.onUnmapped != nil {
			m.onUnmapped()
		}
	}

	if idle {
		s.onIdle()
	}
}

// IsIdle reports whether the set is retired and no readable extent is still mapped.
func (s *Set) IsIdle() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.reportedIdle
}

// MappedBytes returns the size of the mappings available to new leases.
func (s *Set) MappedBytes() int64 {
	var n int64
	for _, m := range *s.byID.Load() {
		n += int64(len(m.bytes))
	}
	return n
}

// PageLength returns the page length in an encoded slot reference.
func PageLength(ref []byte) uint32 { return binary.LittleEndian.Uint32(ref[4:]) }

// Resolve validates an untrusted table of slot references. It appends the mappings that the table
// uses to dst, once each and sorted by ID. Every non-empty slot must be aligned and lie inside a
// mapping, past its generation table. The mapping must be staging memory if and only if staging is
// set.
func (s *Set) Resolve(ctx context.Context, slots []byte, staging bool, dst []*Mapping) ([]*Mapping, error) {
	var last *Mapping
	for pos := 0; pos+paging.SlotBytes <= len(slots); pos += paging.SlotBytes {
		ref := slots[pos : pos+paging.SlotBytes : pos+paging.SlotBytes]
		bytes := PageLength(ref)
		if bytes == 0 {
			continue // no page here
		}

		id := paging.ExtentID(binary.LittleEndian.Uint32(ref))

		// Consecutive slots usually share an extent, so skip the lookup for them.
		if last == nil || last.ID != id {
			m := s.lookup(id)
			if m == nil {
				var err error
				if m, err = s.Await(ctx, id); err != nil {
					return dst, err
				}
			}
			if m.staging != staging {
				return dst, fmt.Errorf("slot %d in extent %d, which is of the wrong kind: %w",
					pos/paging.SlotBytes, id, paging.ErrInvalid)
			}

			last = m
			if at, found := Search(dst, id); !found {
				dst = slices.Insert(dst, at, m)
			}
		}

		// The bounds check subtracts instead of adding, so that a huge offset cannot overflow.
		offset := binary.LittleEndian.Uint64(ref[8:])
		size := last.Size
		inBounds := offset >= last.firstSlot && offset <= size && uint64(bytes) <= size-offset
		if offset%paging.UnitBytes != 0 || !inBounds {
			return dst, fmt.Errorf("slot %d: invalid range of %d bytes at offset %d in extent %d (%d bytes): %w",
				pos/paging.SlotBytes, bytes, offset, id, size, paging.ErrInvalid)
		}
	}
	return dst, nil
}

// Search returns the position of an extent in the result of Resolve, and whether it is there.
func Search(sorted []*Mapping, id paging.ExtentID) (int, bool) {
	compareID := func(m *Mapping, id paging.ExtentID) int { return cmp.Compare(m.ID, id) }
	return slices.BinarySearchFunc(sorted, id, compareID)
}
