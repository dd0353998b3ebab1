package nvme

import (
	"log/slog"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// storeRankedBlocks stores 48 blocks of two pages, scattered over the disk, and returns their pages
// with the most valuable block first.
func storeRankedBlocks(t *testing.T, cfg Config) (pages []storage.Page) {
	t.Helper()
	var src [][]byte

	// Four chains of 12 blocks: two idle ones with a high and a low priority, and a newer and an older one
	// with priority 0.
	now := uint64(time.Now().Unix())
	for _, chain := range []struct{ priority, lastUsed uint64 }{
		{100, now - 3000}, {1, now - 2000}, {0, now - 500}, {0, now - 1000},
	} {
		for position := range uint64(12) {
			block := uint64(len(pages))
			for part, bytes := range []uint32{20_000, 48 << 10} {
				p, b := tiertest.Page(testNS, block, bytes)
				p.ID.Part = part
				p.Key = paging.StorageKey(testNS, p.ID.Hash, part)
				p.Meta = chain.lastUsed<<32 | position<<12 | chain.priority // the layout that tier.MetaRank reads
				pages, src = append(pages, p), append(src, b)
			}
		}
	}

	tr := mustOpen(t, cfg)
	for _, i := range rand.New(rand.NewPCG(1, 1)).Perm(len(pages)) {
		if err := tr.Store(t.Context(), pages[i:i+1], src[i:i+1], []uint32{1}, make([]storage.Ref, 1)); err != nil {
			t.Fatal(err)
		}
	}
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}
	return pages
}

// checkMostValuableKept opens a tier and checks that the pages it kept are a prefix of ranked, and
// that they fill most of the budget.
func checkMostValuableKept(t *testing.T, cfg Config, ranked []storage.Page) {
	t.Helper()
	tr, found := reopen(t, cfg)
	defer tr.Close()

	if u := tr.Usage(); len(found)%2 != 0 || u.UsedBytes < cfg.BudgetBytes*2/3 {
		t.Errorf("kept %d pages, want whole blocks that fill 2/3 of the budget: %+v", len(found), u)
	}
	for i, p := range ranked[:len(found)] {
		if _, err := load(t.Context(), tr, p, found[p]); err != nil {
			t.Fatalf("page %d of the %d most valuable: %v", i, len(found), err)
		}
	}

	files, _ := tr.vol.List(segmentDir)
	var fileBytes int64
	for _, f := range files {
		fileBytes += f.bytes
	}
	if fileBytes > cfg.BudgetBytes {
		t.Errorf("the files have %d bytes, the budget is %d", fileBytes, cfg.BudgetBytes)
	}
}

func TestShrinkKeepsTheMostValuableBlocks(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	cfg.SegmentBytes = 1 << 20
	ranked := storeRankedBlocks(t, cfg)

	cfg.SegmentBytes = 0
	for _, cfg.BudgetBytes = range []int64{3 << 20, 1_800_000, 700_000} { // the last is below one segment
		var log strings.Builder
		cfg.Logger = slog.New(slog.NewTextHandler(&log, nil))
		checkMostValuableKept(t, cfg, ranked)
		if !strings.Contains(log.String(), "dropped_blocks") {
			t.Errorf("the loss was not logged: %q", log.String())
		}
	}
}

// A shrink completes correctly after a crash before any of its segment syncs or directory
// operations.
func TestCrashDuringShrink(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	ranked := storeRankedBlocks(t, memConfig(mem, nil))
	halfBudgetConfig := func(fs vfs.FS, f *faults) Config {
		cfg := memConfig(fs, f)
		cfg.BudgetBytes /= 2
		return cfg
	}

	var mu sync.Mutex
	var crashes []*vfs.MemFS
	saveCrashState := func(string) error {
		mu.Lock()
		defer mu.Unlock()
		crashes = append(crashes, mem.CrashClone(vfs.CrashCloneCfg{}))
		return nil
	}

	f := &faults{beforeSync: saveCrashState, beforeDirOp: func(_, name string) error { return saveCrashState(name) }}
	checkMostValuableKept(t, halfBudgetConfig(mem, f), ranked)
	for _, fs := range crashes {
		checkMostValuableKept(t, halfBudgetConfig(fs, nil), ranked)
	}
}
