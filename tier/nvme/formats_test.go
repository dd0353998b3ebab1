package nvme

import (
	"fmt"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	// TestFrozenDirectory reads a whole directory.
	frozen.Text(t, formatName, formatText)
	frozen.Text(t, "files", fmt.Sprint([]string{lockName, ownerName, indexName, speedProbeName, segmentName(1)}))
	frozen.Text(t, "counter key", counterKey)
	frozen.Bytes(t, "namespace key", appendNamespaceKey(nil, 1, 2))

	r := record{
		ref: refOf(paging.Location{Extent: 1, Offset: 8192}), namespace: 3, hash: frozen.ID(4), part: 5,
		bytes: 6, sum: 7, key: paging.StorageKey(frozen.ID(8), frozen.ID(4), 5), meta: 9, parent: 10,
	}
	key := appendPageKey(nil, r.ref)
	frozen.Bytes(t, "page key", key)
	decode := func(value []byte) (record, error) { return decodeRecord(key, value) }
	frozen.Codec(t, "page record", r, appendRecord(nil, &r), decode)
}
