package tier

import (
	"fmt"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	// TestMetaRoundTrip covers the reader.
	meta := newIndex().packMeta(&block{lastUsed: 0x01020304, position: 5, hits: 6, priority: 7})
	frozen.Text(t, "page metadata", fmt.Sprintf("%016x", meta))
	frozen.Text(t, "parent fingerprint", fmt.Sprintf("%016x", fingerprint(new(paging.BlockHash(frozen.ID(1))))))
}
