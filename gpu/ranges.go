package gpu

import "slices"

// Ranges is a driver's address map: live allocations sorted by address. It is not safe for
// concurrent use.
type Ranges[M interface {
	Addr() Addr
	Size() int64
}] []M

// Find returns the memory that holds n bytes at a.
func (r Ranges[M]) Find(a Addr, n int64) (m M, ok bool) {
	i := r.floorIndex(a)
	if i < 0 || n < 0 {
		return m, false
	}
	end := r[i].Addr() + Addr(r[i].Size())
	if a >= end || uint64(n) > uint64(end-a) {
		return m, false
	}
	return r[i], true
}

// Insert adds m. It returns false if m overlaps an existing allocation.
func (r *Ranges[M]) Insert(m M) bool {
	if !r.IsFree(m.Addr(), m.Size()) {
		return false
	}
	*r = slices.Insert(*r, r.floorIndex(m.Addr())+1, m)
	return true
}

// IsFree reports whether the n bytes at a are unmapped. n must be positive.
func (r Ranges[M]) IsFree(a Addr, n int64) bool {
	i := r.floorIndex(a + Addr(n) - 1)
	return i < 0 || r[i].Addr()+Addr(r[i].Size()) <= a
}

// Delete removes the memory that starts at a.
func (r *Ranges[M]) Delete(a Addr) {
	if i := r.floorIndex(a); i >= 0 && (*r)[i].Addr() == a {
		*r = slices.Delete(*r, i, i+1)
	}
}

// floorIndex returns the index of the last allocation that starts at or before a, or -1.
func (r Ranges[M]) floorIndex(a Addr) int {
	i, exact := slices.BinarySearchFunc(r, a, func(m M, a Addr) int {
		switch {
		case m.Addr() < a:
			return -1
		case m.Addr() > a:
			return 1
		}
		return 0
	})

	if exact {
		return i
	}
	return i - 1
}
