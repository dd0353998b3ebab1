//go:build failpoint

package nvme

import (
	"errors"
	"math/rand/v2"
	"os"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/internal/check/failpoint"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests are negative controls. Each enables a failpoint, a deliberate bug that a build
// overlay inserts, and checks that the bug has the effect that other tests rely on detecting.

// withFailpoint enables the named failpoint until the test ends.
func withFailpoint(t *testing.T, name string) {
	failpoint.Set(name)
	t.Cleanup(func() { failpoint.Set() })
}

// Without checksum verification, a corrupt page reaches the caller.
func TestFailpointSkipDiskChecksum(t *testing.T) {
	cfg := diskConfig(t)
	pages, refs := populateTier(t, cfg, 1, 10_000)
	editSegment(t, cfg, refs[0], func(f *os.File, offset int64) { f.WriteAt([]byte("x"), offset+77) })
	withFailpoint(t, "skip-disk-checksum")
	tr, found := reopen(t, cfg)
	dst, err := load(t.Context(), tr, pages[0], found[pages[0]])
	if err != nil || tiertest.PageDescriptor(testNS, 0, dst) == pages[0] {
		t.Errorf("load of a corrupt page: got %v or intact bytes, want wrong bytes and no error", err)
	}
}

// If reads use the offset of an adjacent slot, another page's bytes reach the caller.
func TestFailpointReadAdjacentSlot(t *testing.T) {
	tr := mustOpen(t, memConfig(vfs.NewMem(), nil))
	wrongReads := 0
	withFailpoint(t, "read-adjacent-slot")
	for n := range uint64(4) {
		p, r := mustStore(t, tr, n, 4096)
		if dst, err := load(t.Context(), tr, p, r); err == nil && tiertest.PageDescriptor(testNS, n, dst) != p {
			wrongReads++
		}
	}

	if wrongReads == 0 {
		t.Error("the failpoint caused no wrong read")
	}
}

// If records are committed before their data is written, both an immediate load and the crash test
// detect it.
func TestFailpointCommitBeforeWrite(t *testing.T) {
	withFailpoint(t, "commit-before-write")
	tr := mustOpen(t, memConfig(vfs.NewMem(), nil))
	p, r := mustStore(t, tr, 1, 20_000)
	if _, err := load(t.Context(), tr, p, r); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("load before the data is written: got %v, want %v", err, paging.ErrCorrupt)
	}

	c := &crashTest{
		rng:  rand.New(rand.NewPCG(testutil.Seed(t), 0)),
		fs:   vfs.NewCrashableMem(),
		refs: map[storage.Page]storage.Ref{},
	}

	problems := 0
	for range 10 {
		problems += len(c.runRound(t))
	}

	if problems == 0 {
		t.Error("10 crashes did not expose the failpoint")
	}
}
