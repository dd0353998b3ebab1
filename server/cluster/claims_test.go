package cluster

import "testing"

// Budget that some nodes do not use is divided equally among the rest.
func TestFairShare(t *testing.T) {
	for _, test := range []struct {
		budget int64
		others []int64
		want   int64
	}{
		{600, nil, 600},
		{600, []int64{0, 0}, 500},     // each idle node keeps 50 claims of headroom
		{600, []int64{200, 200}, 200}, // all nodes use their full share
		{600, []int64{250, 0}, 275},   // two nodes split what the idle one leaves
		{600, []int64{500, 50}, 250},  // the node above its share must shrink
		{600, []int64{600, 0}, 275},
	} {
		if got := fairShare(test.budget, test.others); got != test.want {
			t.Errorf("fairShare(%d, %v) = %d, want %d", test.budget, test.others, got, test.want)
		}
	}
}
