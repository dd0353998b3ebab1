package tracerecord

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

func TestFetchesAfterALookupAreOneRequest(t *testing.T) {
	anon := anonymizer{blocks: map[uint64]numberedBlock{}, tenants: map[string]uint32{}}
	ns := &paging.Namespace{Layout: paging.Layout{BlockTokens: 16}}
	for i, x := range []struct {
		at       time.Duration
		keys     []uint64
		recorded bool
	}{
		{0, []uint64{7, 8, 9}, true},              // the lookup
		{time.Millisecond, []uint64{7, 8}, false}, // the cached prefix is fetched
		{time.Millisecond, []uint64{7, 5}, true},  // another prompt with the same first block
		{time.Minute, []uint64{7, 8, 9}, true},    // the first prompt again, after repeatWindow
	} {
		request := anon.anonymize(&prompt{at: x.at, ns: ns, keys: x.keys})
		if (request != nil) != x.recorded {
			t.Errorf("call %d: got %v, want recorded=%v", i, request, x.recorded)
		}
	}
}

func TestOverlongPromptIsTruncated(t *testing.T) {
	anon := anonymizer{blocks: map[uint64]numberedBlock{}, tenants: map[string]uint32{}}
	ns := &paging.Namespace{Layout: paging.Layout{BlockTokens: paging.MaxBlockTokens}}
	request := anon.anonymize(&prompt{ns: ns, keys: make([]uint64, 1<<16)})

	if got, want := len(request.GetBlocks()), sim.MaxInputTokens/paging.MaxBlockTokens; got != want {
		t.Errorf("recorded %d blocks, want %d", got, want)
	}
}
