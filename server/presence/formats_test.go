package presence

import (
	"encoding/binary"
	"fmt"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	frozen.Text(t, "header", fmt.Sprint(headerVersion, headerPeers, headerNamespaces, headerFilterFull))

	table, err := newTable(t.Context(), 64<<10)
	frozen.NoError(t, err)
	defer table.mem.Close()

	const digest = 0x0123456789abcdef
	table.set(digest, 0, 7|5<<memoryShift|onDevices)
	table.set(digest, 5, groupOf(paging.PartsOf(61).With(70), 5))
	table.set(digest, remoteGroup, 31)
	table.addToFilter(0x89abcdef)

	words := map[int]uint64{} // by offset
	for offset := 0; offset < len(table.mem.Bytes()); offset += 8 {
		if word := binary.LittleEndian.Uint64(table.mem.Bytes()[offset:]); word != 0 {
			words[offset] = word
		}
	}
	frozen.Text(t, "table", fmt.Sprintf("%x", words))
}
