package sim

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/tier/policy"
)

// Guards the default policy's hit rate against regressions of more than 0.002.
func TestDefaultOnPublicTraces(t *testing.T) {
	for file, want := range map[string]map[int64]float64{
		conversationTrace:      {1000: .086, 2000: .114, 4000: .158, 5859: .186, 10000: .231, 50000: .354},
		"agent_trace.jsonl.gz": {1000: .326, 2000: .505, 4000: .733},
	} {
		tr := loadTrace(t, file)
		for capacity, want := range want {
			if check.Race && capacity != 2000 {
				continue // race builds are slow
			}
			t.Run(fmt.Sprint(file, "/", capacity), func(t *testing.T) {
				t.Parallel()
				got := hitRate(t, "default", capacity, tr)
				lru := hitRate(t, "lru", capacity, tr)
				t.Logf("default %.4f, lru %.4f", got, lru)
				if got < want-.002 {
					t.Errorf("hit rate %.4f, want %.4f", got, want)
				}
				if got < lru-.002 {
					t.Errorf("hit rate %.4f, lru has %.4f", got, lru)
				}
			})
		}
	}
}

// hitRate returns the block hit rate of a replay with the named policy.
func hitRate(t *testing.T, name string, capacity int64, tr Trace) float64 {
	t.Helper()
	r, err := Replay(name, capacity, tr)
	if err != nil {
		t.Fatal(err)
	}
	return r.HitRate()
}

// On traces that are too short to learn from, the default policy is within 0.01 of LRU.
func TestDefaultOnShortTraces(t *testing.T) {
	for _, file := range []string{"conversation_500.jsonl", "synthetic_500.jsonl"} {
		tr := loadTrace(t, file)
		for _, capacity := range []int64{100, 300, 500, 1000, 2000, 4000, 8000} {
			got := hitRate(t, "default", capacity, tr)
			lru := hitRate(t, "lru", capacity, tr)
			if got < lru-.01 {
				t.Errorf("%s, %d blocks: hit rate %.4f, lru has %.4f", file, capacity, got, lru)
			}
		}
	}
}

// Results do not depend on the trace's timestamps.
func TestTimestampsDoNotMatter(t *testing.T) {
	tr := Chat().Generate(1, PublicBlockTokens)
	want, err := Replay("default", 3000, tr)
	if err != nil {
		t.Fatal(err)
	}

	tr.Requests = slices.Clone(tr.Requests)
	for i := range tr.Requests {
		tr.Requests[i].Timestamp = 0
	}

	got, err := Replay("default", 3000, tr)
	if err != nil {
		t.Fatal(err)
	}
	if got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestParseTrace(t *testing.T) {
	const text = `{"timestamp": 5, "input_length": 1000, "output_length": 0, "hash_ids": [7, 18446744073709551615]}

{"timestamp": 3, "input_length": 512, "output_length": 2, "hash_ids": [900]}
{"timestamp": 5, "input_length": 0, "output_length": 2, "hash_ids": []}
`
	reqs, err := ParseTrace([]byte(text))
	if err != nil {
		t.Fatal(err)
	}

	var order []int64
	for _, r := range reqs {
		order = append(order, r.InputTokens)
	}

	if len(order) != 3 || order[0] != 512 || order[1] != 1000 || order[2] != 0 {
		t.Errorf("input lengths in order of time: %v, want 512 1000 0", order)
	}

	for _, bad := range []string{
		`{"timestamp": "x", "input_length": 1}`, `{"input_length": -1}`, `{"input_length": 5000}`, `{"hash_ids": [1]}`,
		`{"input_length": 1`, `{}`, `null`, `{"input_length": 1536, "hash_ids": [1, 2, 1]}`,
		`{"input_length": 1024, "hash_ids": [1, null]}`,
	} {
		if _, err := ParseTrace([]byte("\n" + bad)); err == nil || !strings.Contains(err.Error(), "line 2") {
			t.Errorf("ParseTrace(%q) = %v, want an error of line 2", bad, err)
		}
	}
}

// TestReplayByHand checks the counts of a replay against a few requests worked
// out by hand.
func TestReplayByHand(t *testing.T) {
	trace := Trace{BlockTokens: 100, Requests: []Request{
		{InputTokens: 250, Blocks: []uint64{1, 2, 3}},
		{InputTokens: 400, Blocks: []uint64{1, 2, 4, 5}},
		{InputTokens: 250, Blocks: []uint64{1, 2, 3}},
		{},
	}}

	got, err := Replay("lru", 5, trace)
	if err != nil {
		t.Fatal(err)
	}

	want := Result{
		Requests:       4,
		Blocks:         10,
		Hits:           5,
		CachedBlocks:   5,
		InputTokens:    900,
		HitTokens:      200 + 250,
		SubblockTokens: 250 + 250,
	}

	if got != want {
		t.Errorf("5 blocks: %+v, want %+v", got, want)
	}

	trace.FullBlocksOnly = true
	if got, err = Replay("lru", 3, trace); err != nil {
		t.Fatal(err)
	}

	want = Result{
		Requests:       4,
		Blocks:         8,
		Hits:           4,
		CachedBlocks:   4,
		InputTokens:    900,
		HitTokens:      200 + 200,
		SubblockTokens: 250 + 200,
		Evicted:        1,
	}

	// The second request hits blocks 1 and 2, and loses its last block. So the third hits blocks 1 and 2 as well.
	if got != want {
		t.Errorf("3 blocks, full blocks only: %+v, want %+v", got, want)
	}
	if _, err := Replay("clock", 3, trace); err == nil {
		t.Error("unknown policy: no error")
	}
	if _, err := Replay("lru", 0, trace); err == nil {
		t.Error("capacity 0: no error")
	}

	trace.BlockTokens = 0
	if _, err := Replay("lru", 3, trace); err == nil {
		t.Error("blocks of 0 tokens: no error")
	}
}

func TestRate(t *testing.T) {
	for _, c := range []struct {
		part, whole int64
		want        float64
	}{{0, 0, 0}, {1, 3, .3333}, {2, 3, .6667}, {1, 20000, 0}, {3, 20000, .0002}, {5, 20000, .0002}, {1, 1, 1}} {
		if got := Rate(c.part, c.whole); got != c.want {
			t.Errorf("Rate(%d, %d) = %v, want %v", c.part, c.whole, got, c.want)
		}
	}
}

// BenchmarkReplay measures one access of the chat workload at a capacity of 5,859 blocks.
func BenchmarkReplay(b *testing.B) {
	tr := Chat().Generate(1, PublicBlockTokens)
	for _, name := range policy.Names() {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			accesses := int64(0)
			for b.Loop() {
				r, err := Replay(name, 5859, tr)
				if err != nil {
					b.Fatal(err)
				}
				accesses += r.Blocks
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(accesses), "ns/access")
		})
	}
}

func TestFractionalTimestamps(t *testing.T) {
	for line, millis := range map[string]float64{
		`{"timestamp": 1000.25, "input_length": 9}`:            1000.25,
		`{"timestamp": 0.25, "input_length": 9, "chat_id": 0}`: 250,
	} {
		if reqs, err := ParseTrace([]byte(line)); err != nil || reqs[0].Timestamp != millis {
			t.Errorf("%s: got %+v, %v; want %v ms", line, reqs, err, millis)
		}
	}
}

func TestInferBlockTokens(t *testing.T) {
	for _, x := range []struct{ tokens, blocks, want int64 }{
		{10, 0, 512}, {10, 1, 512}, {1000, 2, 512}, {1000, 62, 16}, {1000, 63, 16}, {1000, 10, 512},
	} {
		requests := []Request{{InputTokens: x.tokens, Blocks: make([]uint64, x.blocks)}}
		if got := InferBlockTokens(requests); got != x.want {
			t.Errorf("%d tokens in %d blocks: got %d, want %d", x.tokens, x.blocks, got, x.want)
		}
	}
}

func TestSessionFields(t *testing.T) {
	for _, tc := range []struct {
		first, second    string
		seconds, refused bool
	}{
		{first: `"session_id": null, "chat_id": null`, second: `"session_id": null, "chat_id": null`},
		{`"chat_id": 0, "parent_chat_id": -1`, `"chat_id": 1, "parent_chat_id": -1`, true, false},
		{`"chat_id": 0, "parent_chat_id": -1`, `"chat_id": 1, "parent_chat_id": 0`, true, true},
	} {
		const line = `{"timestamp": 1, "input_length": 1024, "hash_ids": [%s], %s}` + "\n"
		requests, err := ParseTrace(fmt.Appendf(nil, line+line, "1, 2", tc.first, "3, 4", tc.second))
		if err != nil {
			t.Fatal(err)
		}
		if err := CheckPrefixes(requests); (err != nil) != tc.refused || requests[0].InSeconds != tc.seconds {
			t.Errorf("%+v: got %v and %+v", tc, err, requests[0])
		}
	}
}

func TestTracesWithoutWholePrefixesAreRefused(t *testing.T) {
	const first = `{"session_id": "s", "timestamp": 0, "input_length": 1024, "hash_ids": [1, 2]}`
	for second, want := range map[string]string{
		`"session_id": "s", "timestamp": 9, "hash_ids": [1, 3]`: "<nil>",
		`"session_id": "t", "timestamp": 9, "hash_ids": [3, 4]`: "<nil>",
		`"session_id": "s", "timestamp": 9, "hash_ids": [3, 4]`: "only their new blocks",
		`"session_id": "s", "delay": 9, "hash_ids": [3, 4]`:     "relative to the one before",
		`"hash_ids": [1, 3]`:                 "only some lines have a timestamp",
		`"timestamp": 9, "hash_ids": [3, 2]`: "follows different blocks",
	} {
		requests, err := ParseTrace([]byte(first + "\n" + `{"input_length": 1024, ` + second + "}"))
		if err == nil {
			err = CheckPrefixes(requests)
		}
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got %v, want %s", second, err, want)
		}
	}
}
