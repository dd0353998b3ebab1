package container

import (
	"math/bits"
	"reflect"
	"slices"
)

// rowChunkValues bounds the values in a chunk, so that a table with a few wide rows stays small.
const rowChunkValues = 2048

// Rows is like Table, for rows of several values. Unlike a Table, it can give memory back, by moving rows. Each
// row therefore has an owner, which is told of a move. The zero value is ready to use.
type Rows[T any] struct {
	width     int
	chunkBits int // a chunk has 1<<chunkBits rows
	chunks    []rowChunk[T]
	end       uint32   // the rows before it are in use or free
	used      int      // rows that have an owner
	free      []uint32 // may also list rows that Shrink has cut off
}

type rowChunk[T any] struct {
	values []T
	owners []uint32 // 0 for a free row
}

// Alloc returns an unused row for an owner, which is not 0. Every call must pass the same width. A reused row
// keeps the contents with which it was released, and a new one is zero.
func (r *Rows[T]) Alloc(width int, owner uint32) uint32 {
	row, isReused := r.takeFree()
	if !isReused {
		row = r.grow(width)
	}
	*r.ownerOf(row) = owner
	r.used++
	return row
}

// takeFree removes a row from the free list. If it finds none, the list is empty afterwards, so no outdated
// entry can come to name a new row.
func (r *Rows[T]) takeFree() (row uint32, found bool) {
	for len(r.free) > 0 && !found {
		row = r.free[len(r.free)-1]
		r.free = r.free[:len(r.free)-1]
		found = row < r.end
	}
	return row, found
}

// grow adds a row at the end.
func (r *Rows[T]) grow(width int) uint32 {
	r.width = width
	r.chunkBits = bits.Len(uint(rowChunkValues / width / 2))
	if int(r.end>>r.chunkBits) == len(r.chunks) {
		rows := 1 << r.chunkBits
		r.chunks = append(r.chunks, rowChunk[T]{values: make([]T, rows*width), owners: make([]uint32, rows)})
	}
	r.end++
	return r.end - 1
}

// Release makes a row available for reuse.
func (r *Rows[T]) Release(row uint32) {
	*r.ownerOf(row) = 0
	r.used--
	r.free = append(r.free, row)
}

// At returns the values of a row. They are valid until the next Shrink.
func (r *Rows[T]) At(row uint32) []T {
	start := r.indexInChunk(row) * r.width
	return r.chunks[row>>r.chunkBits].values[start : start+r.width]
}

func (r *Rows[T]) ownerOf(row uint32) *uint32 {
	return &r.chunks[row>>r.chunkBits].owners[r.indexInChunk(row)]
}

func (r *Rows[T]) indexInChunk(row uint32) int { return int(row & (1<<r.chunkBits - 1)) }

// IsSparse reports whether more rows are free than ordinary evictions leave: a chunk, and a quarter of those in use.
func (r *Rows[T]) IsSparse() bool { return int(r.end)-r.used > 1<<r.chunkBits+r.used/4 }

// Shrink cuts off the last row of a sparse table. If that is in use, it moves it to a free row, and calls moved.
func (r *Rows[T]) Shrink(moved func(owner, row uint32)) {
	r.end--
	last := r.end
	if owner := *r.ownerOf(last); owner != 0 {
		row, _ := r.takeFree()
		copy(r.At(row), r.At(last))
		*r.ownerOf(row) = owner
		moved(owner, row)
	}

	clear(r.At(last))
	if r.indexInChunk(last) == 0 {
		r.chunks = slices.Delete(r.chunks, len(r.chunks)-1, len(r.chunks))
	}
	if cap(r.free) > 4*int(r.end) {
		r.free = slices.Clone(slices.DeleteFunc(r.free, func(row uint32) bool { return row >= r.end }))
	}
}

// Bytes returns the table's memory use.
func (r *Rows[T]) Bytes() int64 {
	rowBytes := int64(r.width)*int64(reflect.TypeFor[T]().Size()) + 4
	return int64(len(r.chunks)<<r.chunkBits)*rowBytes + 4*int64(cap(r.free))
}
