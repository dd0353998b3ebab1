//go:build platforms

package platforms

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
)

// Each round commits two blocks to each file system: block 2*round without durability, and the next
// one with it.
const (
	roundsBeforeCut = 30
	maxRounds       = 500 // they fit on the disk, so no durable block is evicted
	roundsDone      = "rounds done: %d"
)

func TestPowerCut(t *testing.T) {
	if console := cutPowerAndReadBack(t, newMachine(t, linux61, "kvtier"), ""); !passed(console) {
		t.Error("the read-back in the guest failed")
	}
}

// The negative control: a node that does not sync must lose durable blocks, but serve no wrong page.
func TestPowerCutDetectsMissingSync(t *testing.T) {
	m := newMachine(t, linux61, "kvtier-failpoints")
	console := cutPowerAndReadBack(t, m, "KVTIER_FAILPOINTS=skip-disk-sync")
	for _, fileSystem := range fileSystems {
		if !strings.Contains(console, fileSystem+" lost durable blocks") {
			t.Errorf("the read-back found no loss on %s", fileSystem)
		}
	}
	if strings.Contains(console, "wrong page") {
		t.Error("the node served a wrong page")
	}
}

// cutPowerAndReadBack cuts the power while the guest writes, and boots it again to read the blocks. It
// returns the console of the second boot.
func cutPowerAndReadBack(t *testing.T, m *machine, env string) string {
	rounds := 0
	_, discarded := m.boot(t, "GUEST_TESTS=^TestGuestWriteUntilCut "+env, func(line string) bool {
		// The cut may truncate the last line.
		var done int
		if _, err := fmt.Sscanf(line, roundsDone, &done); err == nil {
			rounds = max(rounds, done)
		}
		return rounds >= roundsBeforeCut
	})
	if rounds < roundsBeforeCut || discarded == 0 {
		t.Fatalf("the guest stopped after %d rounds, with %d unflushed sectors", rounds, discarded)
	}

	t.Logf("cut the power after %d rounds, discarding %d unflushed sectors", rounds, discarded)
	console, _ := m.boot(t, fmt.Sprint("GUEST_TESTS=^TestGuestReadBackAfterCut GUEST_ROUNDS=", rounds), nil)
	return console
}

func TestGuestWriteUntilCut(t *testing.T) {
	requireGuest(t)
	var nodes []*node
	for _, fileSystem := range fileSystems {
		nodes = append(nodes, startDiskNode(t, fileSystem))
	}

	for round := range maxRounds {
		for _, n := range nodes {
			n.store(t, 2*round, false /* durable */)
			n.store(t, 2*round+1, true /* durable */)
		}
		fmt.Printf(roundsDone+"\n", round+1)
	}
}

func TestGuestReadBackAfterCut(t *testing.T) {
	requireGuest(t)
	rounds, err := strconv.Atoi(os.Getenv("GUEST_ROUNDS"))
	check(t, err)

	// Other blocks, including those of the interrupted round, may be missing but not wrong.
	for _, fileSystem := range fileSystems {
		n := startDiskNode(t, fileSystem)
		lost := 0
		for block := range 2 * (rounds + 2) {
			isDurable := block%2 == 1 && block < 2*rounds
			if !n.has(t, block, client.TierRAM) && isDurable {
				lost++
			}
		}
		if lost > 0 {
			t.Errorf("%s lost durable blocks: %d of %d", fileSystem, lost, rounds)
		}
	}
}
