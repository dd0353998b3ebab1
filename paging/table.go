package paging

// tableChunk is the number of entries that a table allocates at a time.
const tableChunk = 256

// table stores entries under small integer ids. Unlike a slice, it never copies them when it grows,
// which would pause an allocator with millions of slabs.
type table[T any] struct {
	chunks []*[tableChunk]T
	size   int32   // ids handed out so far
	unused []int32 // released ids
}

func (t *table[T]) at(id int32) *T { return &t.chunks[uint32(id)/tableChunk][uint32(id)%tableChunk] }

// add returns an unused id. Its entry is zero, or as it was when the id was released.
func (t *table[T]) add() int32 {
	if n := len(t.unused); n > 0 {
		id := t.unused[n-1]
		t.unused = t.unused[:n-1]
		return id
	}

	if t.size%tableChunk == 0 {
		t.chunks = append(t.chunks, new([tableChunk]T))
	}
	t.size++
	return t.size - 1
}

// release makes an id available to add again.
func (t *table[T]) release(id int32) { t.unused = append(t.unused, id) }
