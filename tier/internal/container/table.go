// Package container has the tables and queues that hold the records of blocks. None is safe for concurrent use.
package container

import "reflect"

// tableChunkBits makes a table grow by 1,024 rows at a time.
const tableChunkBits = 10

// Table is the slab allocator behind the index and the levels. It allocates rows of one value
// each, and identifies them by dense numbers, starting at 1. Rows never move, and growth never
// copies them. If T has no pointers, the garbage collector does not scan the table.
//
// The zero value is ready to use.
type Table[T any] struct {
	chunks [][]T
	free   []uint32
	Last   uint32 // highest row number used so far; read-only
}

// Alloc returns an unused row. A reused row keeps its previous contents.
func (t *Table[T]) Alloc() uint32 {
	if n := len(t.free); n > 0 {
		row := t.free[n-1]
		t.free = t.free[:n-1]
		return row
	}

	t.Last++
	if int(t.Last>>tableChunkBits) == len(t.chunks) {
		t.chunks = append(t.chunks, make([]T, 1<<tableChunkBits))
	}
	return t.Last
}

// Release makes a row available for reuse.
func (t *Table[T]) Release(row uint32) { t.free = append(t.free, row) }

// At returns the value in a row.
func (t *Table[T]) At(row uint32) *T {
	return &t.chunks[row>>tableChunkBits][row&(1<<tableChunkBits-1)]
}

// Len returns the number of rows in use.
func (t *Table[T]) Len() int { return int(t.Last) - len(t.free) }

// Bytes returns the table's memory use.
func (t *Table[T]) Bytes() int64 {
	if len(t.chunks) == 0 {
		return 0
	}
	return int64(len(t.chunks)*len(t.chunks[0]))*int64(reflect.TypeFor[T]().Size()) + 4*int64(cap(t.free))
}
