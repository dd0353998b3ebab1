package tracerecord

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
)

func TestFetchesAfterALookupAreOneRequest(t *testing.T) {
	numbers := numbering{blocks: map[uint64]numberedBlock{}, tenants: map[string]uint32{}}
	for i, x := range []struct {
		at       time.Duration
		keys     []uint64
		recorded bool
	}{
		{0, []uint64{7, 8, 9}, true},
		{time.Millisecond, []uint64{7, 8}, false}, // the cached prefix is fetched
		{time.Millisecond, []uint64{7, 5}, true},
		{time.Minute, []uint64{7, 8, 9}, true},
	} {
		request := numbers.anonymize(&prompt{at: x.at, ns: &paging.Namespace{}, keys: x.keys})
		if (request != nil) != x.recorded {
			t.Errorf("call %d: got %v, want recorded=%v", i, request, x.recorded)
		}
	}
}
