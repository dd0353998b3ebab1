package arena

import (
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
)

// Mapper tracks the extents (shared-memory allocations) that one engine process may have mapped.
// When the arena recalls an extent to give its memory to another tenant, the process must unmap it.
// An extent's descriptors stay open while any Mapper references it. A Mapper is safe for concurrent
// use.
type Mapper interface {
	// Update returns the descriptors that the process has not been given yet, and the extents that it
	// must now be asked to unmap. The descriptors are valid until the next Update or Close.
	Update() (added []shm.Extent, recalled []paging.ExtentID)
	// Writable returns a writable descriptor of an extent that the process has been given, unless the
	// extent is sealed. It is valid until the next Update or Close.
	Writable(id paging.ExtentID) (_ shm.Extent, ok bool)
	// Unmapped records that the process has unmapped an extent. It ignores one that Update has not
	// reported as recalled.
	Unmapped(id paging.ExtentID)
	// Close records that the process has unmapped everything.
	Close()
}

// mapper implements Mapper. Guarded by Arena.mu.
type mapper[M Memory] struct {
	arena    *Arena[M]
	tenant   *tenant[M]
	mapped   map[paging.ExtentID]*extent[M] // given to the process
	recalled map[paging.ExtentID]*extent[M] // reported as recalled, but not confirmed as unmapped
}

// NewMapper returns a Mapper for a process of a tenant. The caller must close it.
func (a *Arena[M]) NewMapper(tenant string) Mapper {
	a.mu.Lock()
	defer a.mu.Unlock()
	return &mapper[M]{
		arena:    a,
		tenant:   a.tenantLocked(tenant),
		mapped:   map[paging.ExtentID]*extent[M]{},
		recalled: map[paging.ExtentID]*extent[M]{},
	}
}

func (m *mapper[M]) Update() (added []shm.Extent, recalled []paging.ExtentID) {
	a := m.arena
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.mu.closed {
		return nil, nil
	}

	// A recalled extent is reported once it is empty (retired). It still counts this process as a
	// mapper until Unmapped is called.
	for id, e := range m.mapped {
		if e.state == retired {
			delete(m.mapped, id)
			m.recalled[id] = e
			recalled = append(recalled, id)
		}
	}

	// Count the process as a mapper before it receives the descriptors, which keeps them open.
	for _, e := range m.tenant.extents {
		if m.mapped[e.id] == nil {
			m.mapped[e.id] = e
			e.mappers++
			e.shared = true
			added = append(added, a.cfg.Descriptors(e.id, e.mem)...)
		}
	}
	return added, recalled
}

func (m *mapper[M]) Writable(id paging.ExtentID) (shm.Extent, bool) {
	a := m.arena
	a.mu.Lock()
	defer a.mu.Unlock()

	e := m.mapped[id]
	if e == nil || a.mu.closed || a.cfg.WritableFD == nil {
		return shm.Extent{}, false
	}
	fd, ok := a.cfg.WritableFD(id, e.mem, m.tenant.name)
	return shm.Extent{ID: id, Kind: shm.KindWritable, Bytes: e.size, FD: fd}, ok
}

func (m *mapper[M]) Unmapped(id paging.ExtentID) {
	m.arena.mu.Lock()
	defer m.arena.mu.Unlock()
	if e := m.recalled[id]; e != nil {
		delete(m.recalled, id)
		e.mappers--
		wake(m.arena.release)
	}
}

func (m *mapper[M]) Close() {
	m.arena.mu.Lock()
	defer m.arena.mu.Unlock()
	for _, extents := range []map[paging.ExtentID]*extent[M]{m.mapped, m.recalled} {
		for _, e := range extents {
			e.mappers--
		}
		clear(extents)
	}
	wake(m.arena.release)
}
