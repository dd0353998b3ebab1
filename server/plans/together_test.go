package plans

import (
	"strings"
	"testing"
	"time"
)

func TestTogether(t *testing.T) {
	for _, x := range []struct {
		seconds    string // in which blocks of 10 bytes were used
		most, part int64
		want       string
	}{
		{"", 20, 50, ""},
		{"9999", 10, 50, "9999"},                   // a prompt
		{"999988877", 10, 50, "9999 888 77"},       // one after another
		{"998877665", 40, 50, "9988 7766 5"},       // several are worth a call
		{"9888777", 40, 50, "9888 777"},            // and none of them is cut for it
		{"999999999999", 10, 50, "99999 99999 99"}, // more than a node is to take at once
		{"999999877", 30, 50, "99999 98 77"},
		{"98765", 5, 5, "9 8 7 6 5"}, // a block is never cut
	} {
		var todo []soleBlock
		for _, used := range x.seconds {
			todo = append(todo, soleBlock{used: uint32(used), bytes: 10})
		}
		var got []string
		for _, blocks := range together(todo, x.most, x.part) {
			s := ""
			for _, b := range blocks {
				s += string(rune(b.used))
			}
			got = append(got, s)
		}
		if s := strings.Join(got, " "); s != x.want {
			t.Errorf("%s, most %d, part %d: %s, want %s", x.seconds, x.most, x.part, s, x.want)
		}
	}
}

// What was used together is at one node after a drain, however slow it was, and each node has
// its part.
func TestDrainKeepsPromptsWhole(t *testing.T) {
	inWorld(t, 3, func(t *testing.T, w *world) {
		x := w.Follower()
		rest := w.Running(x)
		const prompts, blocks = 12, 30
		for c := range prompts {
			x.put(10+c, blocks)
		}
		for c := range prompts {
			time.Sleep(time.Second)
			x.fetch(10+c, blocks)
		}
		rest[0].mustEnd(rest[0].drain(x, slow), done)
		first := 0
		for c := range prompts {
			a, b := rest[0].has(10+c, blocks), rest[1].has(10+c, blocks)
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
