package plans

import (
	"strings"
	"testing"
	"time"
)

// groupBlocks keeps blocks with the same last-use time together. In each case a digit is one block
// with that time, and a space in want separates two groups.
func TestGroupBlocks(t *testing.T) {
	for _, test := range []struct {
		seconds                string // last-use second of each 10-byte block
		batchLimit, groupLimit int64
		want                   string
	}{
		{"", 20, 50, ""},
		{"9999", 10, 50, "9999"},                   // one prompt stays whole
		{"999988877", 10, 50, "9999 888 77"},       // each prompt gets its own group
		{"998877665", 40, 50, "9988 7766 5"},       // small prompts share a batch
		{"9888777", 40, 50, "9888 777"},            // a prompt is not split to fill a batch
		{"999999999999", 10, 50, "99999 99999 99"}, // a prompt over the group limit is split
		{"999999877", 30, 50, "99999 98 77"},
		{"98765", 5, 5, "9 8 7 6 5"}, // a block is never split
	} {
		var backlog []unreplicatedBlock
		for _, used := range test.seconds {
			backlog = append(backlog, unreplicatedBlock{lastUsed: uint32(used), bytes: 10})
		}

		var got []string
		for _, blocks := range groupBlocks(backlog, test.batchLimit, test.groupLimit) {
			s := ""
			for _, b := range blocks {
				s += string(rune(b.lastUsed))
			}
			got = append(got, s)
		}

		if s := strings.Join(got, " "); s != test.want {
			t.Errorf("%s with limits %d and %d: got %s, want %s", test.seconds, test.batchLimit, test.groupLimit, s,
				test.want)
		}
	}
}

// Even a slow drain keeps each prompt on one node and spreads the prompts evenly.
func TestDrainKeepsPromptsWhole(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		otherNodes := tc.Running(drained)
		const prompts, blocks = 12, 30
		for prompt := range prompts {
			drained.put(10+prompt, blocks)
		}

		// Give each prompt a different last-use time.
		for prompt := range prompts {
			time.Sleep(time.Second)
			drained.fetch(10+prompt, blocks)
		}

		otherNodes[0].waitForPlanState(otherNodes[0].startDrain(drained, throttledOptions), planDone)
		wholeOnFirst := 0
		for prompt := range prompts {
			onFirst := otherNodes[0].countHeld(10+prompt, blocks)
			onSecond := otherNodes[1].countHeld(10+prompt, blocks)
			if onFirst != blocks && onSecond != blocks {
				t.Errorf("prompt %d: the nodes have %d and %d of %d blocks", prompt, onFirst, onSecond, blocks)
			} else if onFirst == blocks {
				wholeOnFirst++
			}
		}

		if wholeOnFirst < prompts/3 || wholeOnFirst > prompts-prompts/3 {
			t.Errorf("the first of two targets has %d of %d prompts, want between one and two thirds", wholeOnFirst,
				prompts)
		}
	})
}
