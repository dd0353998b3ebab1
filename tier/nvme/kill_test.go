//go:build e2e

package nvme

import (
	"bufio"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tier/storage"
)

// killDirEnv is set in the child process, and names the tier's directory.
const killDirEnv = "KVTIER_NVME_TEST_KILL_DIR"

// TestKill repeatedly kills a process that uses a real file system. Acknowledged pages must
// survive, and every page must be correct.
func TestKill(t *testing.T) {
	if os.Getenv(killDirEnv) != "" {
		runUntilKilled(t)
		return
	}

	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	dir := filepath.Join(t.TempDir(), "tier")
	for round := range testutil.Rounds(1, 4) {
		acknowledged := runAndKill(t, dir, uint64(round)<<32, 20+rng.IntN(400))
		tr, found := reopen(t, Config{Dir: dir, BudgetBytes: testBudgetBytes, SegmentBytes: testSegmentBytes})

		// Verify every recovered page, and free a third of them.
		recovered := map[uint64]bool{}
		for p, r := range found {
			recovered[pageNumber(p)] = true
			mustLoad(t, tr, pageNumber(p), p, r)
			if pageNumber(p)%3 == 0 {
				tr.Free(r)
			}
		}

		for n := range acknowledged {
			if !recovered[n] {
				t.Errorf("round %d: page %x was acknowledged but not recovered", round, n)
			}
		}

		if len(acknowledged) == 0 {
			t.Errorf("round %d: nothing was stored", round)
		}
		if err := tr.Close(); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("seed %d", seed)
}

// runAndKill runs runUntilKilled in a child process and kills it after the given number of output
// lines. It returns the numbers of the pages that were stored and not freed. The child numbers its
// pages from first+1.
func runAndKill(t *testing.T, dir string, first uint64, lines int) map[uint64]bool {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestKill$")
	cmd.Env = append(os.Environ(), killDirEnv+"="+dir, fmt.Sprintf("KVTIER_SEED=%d", first+1))
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	acknowledged := map[uint64]bool{}
	scanner := bufio.NewScanner(out)
	for scanner.Scan() {
		var sign rune
		var n uint64
		if _, err := fmt.Sscanf(scanner.Text(), "%c%d", &sign, &n); err != nil {
			t.Fatalf("unexpected output from the child: %q", scanner.Text())
		}

		acknowledged[n] = true
		if sign == '-' {
			delete(acknowledged, n)
		}

		lines--
		if lines == 0 {
			if err := cmd.Process.Kill(); err != nil { // keep reading its remaining output
				t.Fatal(err)
			}
		}
	}

	if err := cmd.Wait(); err == nil || lines > 0 {
		t.Fatalf("the child ended by itself, %d lines early: %v", lines, err)
	}
	return acknowledged
}

// runUntilKilled stores and frees pages until it is killed. It prints "+N" after storing page N,
// and "-N" before freeing it.
func runUntilKilled(t *testing.T) {
	tr, found := reopen(t, Config{
		Dir:              os.Getenv(killDirEnv),
		BudgetBytes:      testBudgetBytes,
		SegmentBytes:     testSegmentBytes,
		PreallocateBytes: testSegmentBytes,
	})
	var live []storage.Page
	refs := map[storage.Page]storage.Ref{}
	for p, r := range found {
		live, refs[p] = append(live, p), r
	}

	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	sizes := [...]uint32{100, 4096, 20_000, 65_536}
	for n := seed; ; n++ {
		if p, r, err := store(t.Context(), tr, n, sizes[rng.IntN(len(sizes))]); err == nil {
			fmt.Printf("+%d\n", n)
			live, refs[p] = append(live, p), r
		}

		// Free random pages so that the tier does not fill up.
		for len(live) > 60 {
			i := rng.IntN(len(live))
			p := live[i]
			fmt.Printf("-%d\n", pageNumber(p))
			tr.Free(refs[p])
			delete(refs, p)
			live[i] = live[len(live)-1]
			live = live[:len(live)-1]
		}
	}
}
