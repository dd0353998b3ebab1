package demo

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/tier/policy/sim"
)

// The demo takes the requests of a file that fit on its disk, at the file's block size.
func TestOpenInput(t *testing.T) {
	// prompt returns a request whose 16-token blocks are numbered from first.
	prompt := func(first, blocks, statedBlockTokens int64) sim.Request {
		r := sim.Request{InputTokens: 16 * blocks, BlockTokens: statedBlockTokens}
		for i := range blocks {
			r.Blocks = append(r.Blocks, uint64(first+i))
		}
		return r
	}
	full := prompt(0, demoMaxBlocks, 0)

	for _, c := range []struct {
		requests     []sim.Request
		wantRequests int    // 0 for an error
		want         string // in the trace's name or in the error
	}{
		{[]sim.Request{full, full}, 2, "file"},
		{[]sim.Request{full, full, prompt(demoMaxBlocks, 1, 0)}, 2, "2 of 3 requests"},
		{[]sim.Request{prompt(0, 1, 16)}, 1, "file"},
		{[]sim.Request{prompt(0, demoMaxBlocks+1, 0)}, 0, "the first prompt exceeds"},
		{[]sim.Request{prompt(0, 1, 16), prompt(1, 1, 32)}, 0, "mixes block sizes"},
	} {
		var text strings.Builder
		for _, r := range c.requests {
			if err := json.NewEncoder(&text).Encode(r); err != nil {
				t.Fatal(err)
			}
		}
		path := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(path, []byte(text.String()), 0o600); err != nil {
			t.Fatal(err)
		}

		in, err := OpenInput(path)
		switch {
		case err != nil:
			if c.wantRequests != 0 || !strings.Contains(err.Error(), c.want) {
				t.Errorf("error %v, want %d requests and %q", err, c.wantRequests, c.want)
			}
		case len(in.Trace.Requests) != c.wantRequests || in.BlockTokens != 16 || !strings.Contains(in.Trace.Name, c.want):
			t.Errorf("%q has %d requests and blocks of %d tokens, want %q, %d and 16",
				in.Trace.Name, len(in.Trace.Requests), in.BlockTokens, c.want, c.wantRequests)
		}
	}
}
