package tier

import "reflect"

// tableChunkBits makes a table grow by 1,024 rows at a time.
const tableChunkBits = 10

// table is the slab allocator behind the index and the levels. It allocates rows of a fixed number
// of values and identifies them by dense numbers, starting at 1. Rows never move, and growth never
// copies them. If T has no pointers, the garbage collector does not scan the table.
//
// Every call must pass the same width. The zero value is ready to use.
type table[T any] struct {
	chunks [][]T
	free   []uint32
	last   uint32 // highest row number used so far
}

// alloc returns an unused row. A reused row keeps its previous contents.
func (t *table[T]) alloc(width int) uint32 {
	if n := len(t.free); n > 0 {
		row := t.free[n-1]
		t.free = t.free[:n-1]
		return row
	}

	t.last++
	if int(t.last>>tableChunkBits) == len(t.chunks) {
		t.chunks = append(t.chunks, make([]T, width<<tableChunkBits))
	}
	return t.last
}

// release makes a row available for reuse.
func (t *table[T]) release(row uint32) { t.free = append(t.free, row) }

// row returns the values of a row.
func (t *table[T]) row(row uint32, width int) []T {
	start := int(row&(1<<tableChunkBits-1)) * width
	return t.chunks[row>>tableChunkBits][start : start+width]
}

// at returns the value in a row of a table of width 1.
func (t *table[T]) at(row uint32) *T {
	return &t.chunks[row>>tableChunkBits][row&(1<<tableChunkBits-1)]
}

// len returns the number of rows in use.
func (t *table[T]) len() int { return int(t.last) - len(t.free) }

// bytes returns the table's memory use.
func (t *table[T]) bytes() int64 {
	if len(t.chunks) == 0 {
		return 0
	}
	return int64(len(t.chunks)*len(t.chunks[0]))*int64(reflect.TypeFor[T]().Size()) + 4*int64(cap(t.free))
}
