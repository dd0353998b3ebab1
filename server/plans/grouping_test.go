package plans

import (
	"strings"
	"testing"
	"time"
)

func TestGroupBlocks(t *testing.T) {
	for _, x := range []struct {
		seconds                string // last-use second of each 10-byte block
		batchLimit, groupLimit int64
		want                   string
	}{
		{"", 20, 50, ""},
		{"9999", 10, 50, "9999"},                   // a prompt
		{"999988877", 10, 50, "9999 888 77"},       // one after another
		{"998877665", 40, 50, "9988 7766 5"},       // small prompts share a batch
		{"9888777", 40, 50, "9888 777"},            // but are not split to fill one
		{"999999999999", 10, 50, "99999 99999 99"}, // over the group limit
		{"999999877", 30, 50, "99999 98 77"},
		{"98765", 5, 5, "9 8 7 6 5"}, // a block is never split
	} {
		var backlog []unreplicatedBlock
		for _, used := range x.seconds {
			backlog = append(backlog, unreplicatedBlock{lastUsed: uint32(used), bytes: 10})
		}

		var got []string
		for _, blocks := range groupBlocks(backlog, x.batchLimit, x.groupLimit) {
			s := ""
			for _, b := range blocks {
				s += string(rune(b.lastUsed))
			}
			got = append(got, s)
		}

		if s := strings.Join(got, " "); s != x.want {
			t.Errorf("%s with limits %d and %d: got %s, want %s", x.seconds, x.batchLimit, x.groupLimit, s, x.want)
		}
	}
}

// Even a slow drain keeps each prompt on one node and spreads the prompts evenly.
func TestDrainKeepsPromptsWhole(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		x := tc.Follower()
		rest := tc.Running(x)
		const prompts, blocks = 12, 30
		for c := range prompts {
			x.put(10+c, blocks)
		}

		for c := range prompts {
			time.Sleep(time.Second)
			x.fetch(10+c, blocks)
		}

		rest[0].waitForPlanState(rest[0].startDrain(x, throttled), done)
		first := 0
		for c := range prompts {
			a := rest[0].countHeld(10+c, blocks)
			b := rest[1].countHeld(10+c, blocks)
			if a != blocks && b != blocks {
				t.Errorf("prompt %d: the nodes have %d and %d of %d blocks", c, a, b, blocks)
			} else if a == blocks {
				first++
			}
		}

		if first < prompts/3 || first > prompts-prompts/3 {
			t.Errorf("one of two nodes has %d of %d prompts", first, prompts)
		}
	})
}
