package drain

import (
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/tier"
)

// groupBlocks splits the blocks of a drained node into groups, each of which goes to one target. It
// treats blocks with the same last-use time as one prompt, and keeps them together.
//
// In the table, each letter is one 10-byte block, and equal letters have the same last-use time. A
// space in want separates two groups. The limit is in bytes.
func TestGroupBlocks(t *testing.T) {
	for _, test := range []struct {
		name   string
		blocks string
		limit  int64
		want   string
	}{
		{"no blocks", "", 20, ""},
		{"each prompt over the limit gets its own group", "aaaabbbcc", 10, "aaaa bbb cc"},
		{"small prompts share a group", "aabbccdde", 40, "aabb ccdd e"},
		{"the prompt that exceeds the limit is not split", "abbbbbccc", 40, "abbbbb ccc"},
	} {
		// The backlog is sorted by last use, most recent first, so later letters get earlier times.
		var backlog []unreplicatedBlock
		for _, letter := range test.blocks {
			backlog = append(backlog, unreplicatedBlock{Worth: tier.Worth{LastUsed: int64('z' - letter)}, bytes: 10})
		}

		var groups []string
		for _, group := range groupBlocks(backlog, test.limit) {
			letters := ""
			for _, block := range group {
				letters += string('z' - rune(block.LastUsed))
			}
			groups = append(groups, letters)
		}

		if got := strings.Join(groups, " "); got != test.want {
			t.Errorf("%s: got groups %q, want %q", test.name, got, test.want)
		}
	}
}

// Even a throttled drain copies all blocks of a prompt to the same target, and spreads the prompts
// evenly over the targets.
func TestDrainKeepsPromptsWhole(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, func(t *testing.T, tc *testCluster) {
		drained := tc.Follower()
		targets := tc.Running(drained)
		const prompts, blocks = 12, 30
		for prompt := range prompts {
			drained.put(10+prompt, blocks)
		}

		// Give each prompt a different last-use time.
		for prompt := range prompts {
			time.Sleep(time.Second)
			drained.fetch(10+prompt, blocks)
		}

		targets[0].waitForPlanState(targets[0].startDrain(drained, throttledOptions), planDone)
		promptsOnFirst := 0
		for prompt := range prompts {
			onFirst := targets[0].countHeld(10+prompt, blocks)
			onSecond := targets[1].countHeld(10+prompt, blocks)
			if onFirst != blocks && onSecond != blocks {
				t.Errorf(
					"prompt %d: the targets have %d and %d of %d blocks, want all on one",
					prompt,
					onFirst,
					onSecond,
					blocks,
				)
			} else if onFirst == blocks {
				promptsOnFirst++
			}
		}

		if promptsOnFirst < prompts/3 || promptsOnFirst > prompts-prompts/3 {
			t.Errorf("the first of two targets has %d of %d prompts, want between one and two thirds",
				promptsOnFirst, prompts)
		}
	})
}
