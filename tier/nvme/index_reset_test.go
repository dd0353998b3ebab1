package nvme

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// storeAndClose leaves a tier with 200 pages in an sstable of the index and 10 in its WAL.
func storeAndClose(t *testing.T, cfg Config) {
	t.Helper()
	tr := mustOpen(t, cfg)
	storeBatch(t, tr, 1, 200, 4096)
	err := tr.index.Pebble().Flush()
	storeBatch(t, tr, 201, 10, 4096)
	if err := errors.Join(err, tr.Close()); err != nil {
		t.Fatal(err)
	}
}

// countPages opens, recovers and closes a tier.
func countPages(t *testing.T, cfg Config) (pages int, err error) {
	tr, err := Open(t.Context(), cfg)
	if err != nil {
		return 0, err
	}
	err = tr.Recover(t.Context(), func(storage.Record) (uint32, bool) { pages++; return 1, true }, nil)
	return pages, errors.Join(err, tr.Close())
}

// After each kind of index corruption, opening the tier fails once with ErrCorrupt and wipes it. The
// next attempt succeeds, and the tier is empty.
func TestCorruptIndexResetsTheDisk(t *testing.T) {
	if !testutil.InChild(t) { // Pebble leaks goroutines when it fails to open
		return
	}

	truncate := func(name string) error { return os.Truncate(name, 20) }
	garble := func(name string) error { return os.WriteFile(name, []byte(strings.Repeat("garbage", 99)), 0o600) }
	flipBit := func(name string) error {
		b, err := os.ReadFile(name)
		return errors.Join(err, os.WriteFile(name, withBitFlipped(b), 0o600))
	}

	for _, c := range []struct {
		name, files string
		corrupt     func(name string) error
	}{
		{"flipped bit", "index/*.sst", flipBit},
		{"missing table", "index/*.sst", os.Remove},
		{"truncated table", "index/*.sst", truncate},
		{"missing manifest", "index/MANIFEST*", os.Remove},
		{"truncated manifest", "index/MANIFEST*", truncate},
		{"garbled manifest", "index/MANIFEST*", garble},
		{"garbled options", "index/OPTIONS*", garble},
		{"missing manifest marker", "index/marker.manifest*", os.Remove},
		{"missing version marker", "index/marker.format*", os.Remove},
		{"empty index", "index/*", os.Remove},
		{"missing index", "index", os.RemoveAll},
		{"owner file names another node", ownerName, garble},
	} {
		cfg := diskConfig(t)
		cfg.Owner = "node"
		storeAndClose(t, cfg)
		files, _ := filepath.Glob(filepath.Join(cfg.Dir, c.files))
		for _, name := range files {
			if err := c.corrupt(name); err != nil {
				t.Fatal(err)
			}
		}

		// Add a file that does not belong to the tier. The wipe must leave it in place.
		foreign := filepath.Join(cfg.Dir, indexName, "notes.txt")
		if c.files == indexName {
			foreign = filepath.Join(cfg.Dir, "lost+found", "#12")
		}
		writeFile(t, foreign, "not ours")

		if pages, err := countPages(t, cfg); !errors.Is(err, paging.ErrCorrupt) {
			t.Errorf("%s: %d pages, %v, want %v", c.name, pages, err, paging.ErrCorrupt)
			continue
		}
		storeAndClose(t, cfg)
		if pages, err := countPages(t, cfg); pages != 210 || err != nil {
			t.Errorf("%s: %d pages, want only the 210 stored after the reset: %v", c.name, pages, err)
		}
		if _, err := os.Stat(foreign); err != nil {
			t.Errorf("%s: the reset deleted a foreign file: %v", c.name, err)
		}
	}
}

// An I/O error must not be mistaken for corruption. The test injects an error into each index read
// during startup, one per run, and checks that the next startup still finds all pages.
func TestTransientErrorsNeverResetTheDisk(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	original := vfs.NewCrashableMem()
	storeAndClose(t, memConfig(original, nil))
	for failAt := int64(1); ; failAt++ {
		var reads atomic.Int64
		mem := original.CrashClone(vfs.CrashCloneCfg{})
		cfg := memConfig(mem, nil)
		cfg.index = errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind.ReadOrWrite() == errorfs.OpIsRead && reads.Add(1) == failAt {
				return unix.EIO
			}
			return nil
		}))

		_, failure := countPages(t, cfg)
		if pages, err := countPages(t, memConfig(mem, nil)); pages != 210 || err != nil {
			t.Errorf("after read %d failed with %q: %d pages, want 210: %v", failAt, failure, pages, err)
		}
		if reads.Load() < failAt {
			return
		}
	}
}

// The disk is reported as lost if its files are removed or its reads keep failing.
func TestLostDisk(t *testing.T) {
	for _, test := range []struct {
		name       string
		removePath string // relative to the tier's directory; empty to make reads fail instead
	}{
		{"directory removed", "."},
		{"index removed", indexName},
		{"segment removed", segmentName(1)},
		{"reads keep failing", ""},
	} {
		synctest.Test(t, func(t *testing.T) {
			mem, f := vfs.NewMem(), &faults{}
			cfg := memConfig(mem, f)
			cfg.maintenanceInterval = time.Second
			tr := mustOpen(t, cfg)
			p, r := mustStore(t, tr, 1, 4096)
			// loadWithReadError makes all reads return err, or succeed if it is nil, and loads the page.
			loadWithReadError := func(err error) {
				f.set(func(f *faults) { f.beforeRead = func(string) error { return err } })
				load(t.Context(), tr, p, r)
			}

			// A brief read failure must not count as a loss.
			loadWithReadError(unix.EIO)
			loadWithReadError(nil)
			<-time.After(time.Minute)
			if len(tr.Lost()) != 0 {
				t.Fatalf("lost after a brief fault: %v", <-tr.Lost())
			}

			if test.removePath == "" {
				loadWithReadError(unix.EIO)
			} else if err := mem.RemoveAll(filepath.Join("tier", test.removePath)); err != nil {
				t.Fatal(err)
			}
			<-time.After(time.Minute)
			if _, _, err := store(t.Context(), tr, 2, 4096); len(tr.Lost()) == 0 || err == nil {
				t.Errorf("%s: the disk is not reported as lost; Store returned %v", test.name, err)
			}
		})
	}
}

// ramfs reports a size of zero, which must not be mistaken for a full disk.
func TestFileSystemWithoutASize(t *testing.T) {
	dir := t.TempDir()
	if err := unix.Mount("kvtier-test", dir, "ramfs", 0, ""); err != nil {
		t.Skipf("cannot mount a ramfs: %v", err)
	}
	t.Cleanup(func() { unix.Unmount(dir, unix.MNT_DETACH) })

	tr := mustOpen(t, Config{Dir: dir, BudgetBytes: testBudgetBytes, MustExist: true, ProbeFirst: true})
	p, r := mustStore(t, tr, 1, 5000)
	mustLoad(t, tr, 1, p, r)
}
