package container

import (
	"math/rand/v2"
	"slices"
	"testing"
)

// Rows keep their contents while the table grows and shrinks, and its memory follows the rows in use.
func TestRowsShrink(t *testing.T) {
	for _, width := range []int{1, 3, 72, 256} {
		random := rand.New(rand.NewPCG(1, uint64(width)))
		var table Rows[uint32]
		rowOf := map[uint32]uint32{}
		moved := func(owner, row uint32) { rowOf[owner] = row }

		for _, percentUsed := range []int{100, 10, 60, 1, 90, 0} {
			for _, i := range random.Perm(20_000 / min(width, 10)) {
				owner := uint32(i + 1)
				contents := slices.Repeat([]uint32{owner}, width)
				row, exists := rowOf[owner]
				if exists && !slices.Equal(table.At(row), contents) {
					t.Fatalf("the row of owner %d holds %v", owner, table.At(row))
				}

				isWanted := random.IntN(100) < percentUsed
				switch {
				case exists && !isWanted:
					clear(table.At(row))
					table.Release(row)
					delete(rowOf, owner)
				case !exists && isWanted:
					rowOf[owner] = table.Alloc(width, owner)
					if old := slices.Max(table.At(rowOf[owner])); old != 0 {
						t.Fatalf("a new row holds the values of owner %d", old)
					}
					copy(table.At(rowOf[owner]), contents)
				case table.IsSparse():
					table.Shrink(moved)
				}
			}

			for table.IsSparse() {
				table.Shrink(moved)
			}
			if limit := int64(len(rowOf)*(5*width+25) + 64<<10); table.Bytes() > limit {
				t.Errorf("%d rows of width %d take %d bytes, want at most %d", len(rowOf), width, table.Bytes(), limit)
			}
		}
	}
}
