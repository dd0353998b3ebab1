package bench

import "testing"

func TestEmbeddedTrace(t *testing.T) {
	embedded, err := OpenTrace(ShortTrace)
	if err != nil {
		t.Fatal(err)
	}

	file, err := OpenTrace("testdata/conversation_500.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	if len(embedded.Requests) != 500 || len(file.Requests) != 500 {
		t.Errorf("%d and %d requests, want 500", len(embedded.Requests), len(file.Requests))
	}

	best, err := embedded.ReplayUnlimited(500, DefaultBlockTokens)
	if err != nil || best.HitRate() != .1612 || best.TokenHitRate() != .1639 {
		t.Errorf("best block and token hit rates = %v and %v, want .1612 and .1639; error: %v",
			best.HitRate(), best.TokenHitRate(), err)
	}
}

func TestCompressedTrace(t *testing.T) {
	for _, name := range []string{FullTrace, "testdata/conversation_trace.jsonl.gz"} {
		trace, err := OpenTrace(name)
		if err != nil || len(trace.Requests) != 12031 {
			t.Fatalf("OpenTrace(%s): want 12031 requests; error: %v", name, err)
		}
	}
}

func TestOpenTraceErrors(t *testing.T) {
	for _, file := range []string{"testdata/absent", "testdata", "testdata/README.md", "/dev/null"} {
		if _, err := OpenTrace(file); err == nil {
			t.Errorf("OpenTrace(%s) succeeded, want an error", file)
		}
	}
}
