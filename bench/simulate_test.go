package bench

import (
	"reflect"
	"testing"
)

// With a directory, ten randomly routed nodes behave like one large cache. Without it, they do no
// better than a single node.
func TestSimulatedDirectory(t *testing.T) {
	trace, err := OpenTrace(ChatWorkload, 1 /* seed */, DefaultBlockTokens)
	if err != nil {
		t.Fatal(err)
	}

	cfg := SimulateConfig{
		Trace:       trace,
		Policy:      "lru_rev",
		Capacity:    5859,
		BlockTokens: DefaultBlockTokens,
		Nodes:       10,
		Route:       "random",
		Seed:        1,
	}

	if testing.Short() {
		cfg.Trace = &Trace{Name: trace.Name, Requests: trace.Requests[:4000]}
	}

	withDirectory, err := Simulate(cfg)
	if err != nil || withDirectory.Err() != nil {
		t.Fatal(err, withDirectory.Err())
	}

	repeated, err := Simulate(cfg)
	if err != nil || !reflect.DeepEqual(withDirectory, repeated) {
		t.Errorf("results differ for the same seed: %+v, %+v", withDirectory, repeated)
	}

	cfg.NoDirectory = true
	noDirectory, err := Simulate(cfg)
	if err != nil || noDirectory.Err() != nil {
		t.Fatal(err, noDirectory.Err())
	}
	if testing.Short() {
		if withDirectory.HitRate < 2*noDirectory.HitRate {
			t.Errorf("hit rate %v with a directory, want at least twice the %v without",
				withDirectory.HitRate, noDirectory.HitRate)
		}
		return
	}

	if withDirectory.HitRate < .35 || noDirectory.HitRate < .09 || noDirectory.HitRate > .11 {
		t.Errorf("hit rate %v with a directory, want at least .35; %v without, want about .1",
			withDirectory.HitRate, noDirectory.HitRate)
	}
}
