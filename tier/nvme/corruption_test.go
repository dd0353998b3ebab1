package nvme

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// These tests corrupt a tier's pages, index records and directory, and check that the tier detects
// it and loses only the affected pages. A ref is the address of a page in a segment file.

// diskConfig configures a small tier in a new directory.
func diskConfig(t testing.TB) Config {
	return Config{
		Dir:              filepath.Join(t.TempDir(), "tier"),
		BudgetBytes:      testBudgetBytes,
		SegmentBytes:     testSegmentBytes,
		PreallocateBytes: testSegmentBytes,
	}
}

// populateTier stores n pages of the given length in a new tier, closes it, and returns the pages
// and their refs.
func populateTier(t *testing.T, cfg Config, n int, bytes uint32) ([]storage.Page, []storage.Ref) {
	t.Helper()
	tr := mustOpen(t, cfg)
	pages := make([]storage.Page, n)
	refs := make([]storage.Ref, n)
	for i := range pages {
		pages[i], refs[i] = mustStore(t, tr, uint64(i), bytes)
	}
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}
	return pages, refs
}

// editSegment opens the segment file that holds r, and calls edit with the file and the page's
// offset.
func editSegment(t *testing.T, cfg Config, r storage.Ref, edit func(f *os.File, offset int64)) {
	t.Helper()
	p := locationOf(r)
	f, err := os.OpenFile(filepath.Join(cfg.Dir, segmentName(p.Extent)), os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	edit(f, int64(p.Offset))
}

// reopen opens an existing tier, runs recovery, and returns the recovered pages with their refs.
func reopen(t *testing.T, cfg Config) (*Tier, map[storage.Page]storage.Ref) {
	t.Helper()
	tr := mustOpenUnrecovered(t, cfg)
	found := map[storage.Page]storage.Ref{}
	err := tr.Recover(t.Context(), func(rec storage.Record) (uint32, bool) {
		found[rec.Page] = rec.Ref
		return 1, true
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	return tr, found
}

// hungIndexReads blocks reads of the index's table files, while enabled, until release is closed.
type hungIndexReads struct {
	enabled atomic.Bool
	release chan struct{}
}

// MaybeError implements errorfs.Injector.
func (h *hungIndexReads) MaybeError(op errorfs.Op) error {
	if h.enabled.Load() && op.Kind.ReadOrWrite() == errorfs.OpIsRead && strings.HasSuffix(op.Path, ".sst") {
		<-h.release
	}
	return nil
}

func (h *hungIndexReads) String() string { return "hung index" }

// After a checksum mismatch, Load searches the index for the page that the bytes belong to. It must
// report the corruption even if that search hangs.
func TestCorruptPageWithHungIndex(t *testing.T) {
	t.Parallel()
	index := &hungIndexReads{release: make(chan struct{})}
	cfg := diskConfig(t)
	pages, refs := populateTier(t, cfg, 1, 10_000)
	editSegment(t, cfg, refs[0], func(f *os.File, offset int64) { f.WriteAt([]byte("damage"), offset) })
	cfg.index = errorfs.Wrap(vfs.Default, index)
	tr := mustOpenUnrecovered(t, cfg)
	var ref storage.Ref
	err := tr.Recover(t.Context(), func(rec storage.Record) (uint32, bool) { ref = rec.Ref; return 1, true }, nil)
	if err != nil {
		t.Fatal(err)
	}

	unblock := sync.OnceFunc(func() { close(index.release) })
	t.Cleanup(unblock)        // runs before the tier's Close
	mustStore(t, tr, 7, 4096) // its record is in an uncached table
	if err := tr.index.Pebble().Flush(); err != nil {
		t.Fatal(err)
	}

	// Load the corrupt page while index reads hang.
	index.enabled.Store(true)
	ended := make(chan error, 1)
	go func() {
		_, err := load(t.Context(), tr, pages[0], ref)
		ended <- err
	}()

	select {
	case err = <-ended:
	case <-time.After(time.Minute):
		unblock()
		err = errors.Join(<-ended, errors.New("Load only returned after the index responded"))
		t.Error(err)
	}

	if !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("got %v, want %v", err, paging.ErrCorrupt)
	}
	if !tr.searchingIndex.Load() {
		t.Error("the index was not queried, or did not hang")
	}

	// That search has used the whole budget, so further corrupt pages do not slow the disk down.
	now := tr.searchTime.since
	if left := tr.searchTime.charge(now, 0); left > 0 {
		t.Errorf("%v is left for searches, want none", left)
	}
	if left := tr.searchTime.charge(now.Add(searchPeriod), 0); left != searchBudget {
		t.Errorf("%v is left in the next period, want %v", left, searchBudget)
	}
}

// Short reads of any length are reassembled correctly.
func TestShortReads(t *testing.T) {
	t.Parallel()
	disk := make([]byte, 3*paging.UnitBytes)
	for i := range disk {
		disk[i] = byte(i * 7 >> 3)
	}

	f := &diskFile{bounceBuffers: &bouncePool{}}
	defer f.bounceBuffers.close()

	for _, bytes := range []int{100, paging.UnitBytes, paging.UnitBytes + 3000, 2*paging.UnitBytes + 4000} {
		for maxRead := 512; maxRead <= 3*paging.UnitBytes; maxRead += 512 {
			shortRead := func(_ int, iovs [][]byte, offset int64) (n int, _ error) {
				for _, b := range iovs {
					n += copy(b[:min(len(b), maxRead-n)], disk[offset+int64(n):])
				}
				return n, nil
			}
			got := make([]byte, bytes)
			if err := f.readAligned(shortRead, [][]byte{got}, 0); err != nil || !slices.Equal(got, disk[:bytes]) {
				t.Fatalf("%d bytes in pieces of %d: wrong bytes, %v", bytes, maxRead, err)
			}
		}
	}
}

// A flipped bit fails the load of its page with ErrCorrupt, and affects no other page.
func TestFlippedBit(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	pages, refs := populateTier(t, cfg, 3, 10_000)
	editSegment(t, cfg, refs[1], func(f *os.File, offset int64) {
		b := make([]byte, 1)
		f.ReadAt(b, offset+5000)
		b[0] ^= 1 << 3
		f.WriteAt(b, offset+5000)
	})

	tr, found := reopen(t, cfg)
	_, err := load(t.Context(), tr, pages[1], found[pages[1]])
	if !errors.Is(err, paging.ErrCorrupt) || errors.Is(err, paging.ErrWrongPage) {
		t.Errorf("load of a flipped bit: got %v, want %v", err, paging.ErrCorrupt)
	}
	if m := tr.Metrics(); m.CorruptPages != 1 || m.WrongPages != 0 {
		t.Errorf("counted %d corrupt and %d wrong pages, want 1 and 0", m.CorruptPages, m.WrongPages)
	}

	mustLoad(t, tr, 0, pages[0], found[pages[0]])
	mustLoad(t, tr, 2, pages[2], found[pages[2]])
	tr.Free(found[pages[1]])
	if u := tr.Usage(); u.Pages != 2 {
		t.Errorf("%d pages after the corrupt one was freed, want 2", u.Pages)
	}
}

// A slot that holds the intact bytes of another page is reported as ErrWrongPage.
func TestSwappedPages(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	pages, refs := populateTier(t, cfg, 3, 8192)

	// Swap the bytes of the first and the last page on disk.
	var a, b [8192]byte
	editSegment(t, cfg, refs[0], func(f *os.File, offset int64) { f.ReadAt(a[:], offset) })
	editSegment(t, cfg, refs[2], func(f *os.File, offset int64) {
		f.ReadAt(b[:], offset)
		f.WriteAt(a[:], offset)
	})

	editSegment(t, cfg, refs[0], func(f *os.File, offset int64) { f.WriteAt(b[:], offset) })

	tr, found := reopen(t, cfg)
	for _, i := range []int{0, 2} {
		_, err := load(t.Context(), tr, pages[i], found[pages[i]])
		if !errors.Is(err, paging.ErrWrongPage) {
			t.Errorf("load of swapped page %d: got %v, want %v", i, err, paging.ErrWrongPage)
		}
	}

	if m := tr.Metrics(); m.CorruptPages != 2 || m.WrongPages != 2 {
		t.Errorf("counted %d corrupt and %d wrong pages, want 2 and 2", m.CorruptPages, m.WrongPages)
	}
	mustLoad(t, tr, 1, pages[1], found[pages[1]])
}

// A page of which one 4 KiB unit was never written fails its checksum.
func TestTornWrite(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	pages, refs := populateTier(t, cfg, 2, 20_000)
	editSegment(t, cfg, refs[0], func(f *os.File, offset int64) { f.WriteAt(make([]byte, 4096), offset+8192) })
	tr, found := reopen(t, cfg)
	if _, err := load(t.Context(), tr, pages[0], found[pages[0]]); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("load of a torn page: got %v, want %v", err, paging.ErrCorrupt)
	}
	mustLoad(t, tr, 1, pages[1], found[pages[1]])
}

// Recovery keeps the pages before the point of truncation and drops the rest.
func TestTruncatedSegment(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	pages, refs := populateTier(t, cfg, 6, 20_480)
	truncatedAt := locationOf(refs[3])
	editSegment(t, cfg, refs[3], func(f *os.File, offset int64) { f.Truncate(offset + 100) })
	tr, found := reopen(t, cfg)
	for i, p := range pages {
		if _, ok := found[p]; ok != (locationOf(refs[i]).Offset < truncatedAt.Offset) {
			t.Errorf("page %d at %v, truncation at %v: recovered = %v", i, locationOf(refs[i]), truncatedAt, ok)
		}
		if r := found[p]; r != 0 {
			mustLoad(t, tr, uint64(i), p, r)
		}
	}

	if m := tr.Metrics(); m.RecordsDropped != int64(len(pages)-len(found)) {
		t.Errorf("counted %d dropped records, want %d", m.RecordsDropped, len(pages)-len(found))
	}

	// If the segment is truncated while the tier is open, Load reports corruption.
	editSegment(t, cfg, refs[0], func(f *os.File, _ int64) { f.Truncate(0) })
	if _, err := load(t.Context(), tr, pages[0], found[pages[0]]); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("load past the end of a file: got %v, want %v", err, paging.ErrCorrupt)
	}

	// At startup, a segment shorter than one unit counts as missing.
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	editSegment(t, cfg, refs[0], func(f *os.File, _ int64) { f.Truncate(4095) })
	tr, found = reopen(t, cfg)
	if len(found) != 0 {
		t.Errorf("recovered %d pages from a segment shorter than one unit, want 0", len(found))
	}
	if _, r := mustStore(t, tr, 100, 20_480); locationOf(r).Extent == locationOf(refs[0]).Extent {
		t.Errorf("segment %d was reused", locationOf(r).Extent)
	}
}

// openFailingVolume is a volume on which opening the named segment fails with err.
type openFailingVolume struct {
	volume
	segment string
	err     error
}

func (v openFailingVolume) Open(name string) (file, error) {
	if name == v.segment {
		return nil, v.err
	}
	return v.volume.Open(name)
}

// A corrupt segment loses only its own pages. An I/O error fails Open and loses nothing.
func TestSegmentThatCannotBeOpened(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	disk := mustOpen(t, memConfig(mem, nil))
	page, ref := mustStore(t, disk, 1, 4096)
	otherPage, _ := mustStore(t, disk, 2, testSegmentBytes) // in another segment
	if err := disk.Close(); err != nil {
		t.Fatal(err)
	}

	// EIO may be transient, so Open fails, and a later Open finds both pages.
	cfg := memConfig(mem, nil)
	cfg.volume = openFailingVolume{cfg.volume, segmentName(locationOf(ref).Extent), unix.EIO}
	if _, err := Open(t.Context(), cfg); !errors.Is(err, paging.ErrIO) {
		t.Errorf("open on a disk that fails: %v, want %v", err, paging.ErrIO)
	}

	disk, found := reopen(t, memConfig(mem, nil))
	if err := disk.Close(); err != nil || len(found) != 2 {
		t.Fatalf("got %d pages after a transient I/O error, want 2; Close: %v", len(found), err)
	}

	// EUCLEAN means that the file is corrupt, so Open skips that segment.
	cfg.volume = openFailingVolume{memConfig(mem, nil).volume, segmentName(locationOf(ref).Extent), unix.EUCLEAN}
	disk, found = reopen(t, cfg)
	if len(found) != 1 || found[page] != 0 {
		t.Errorf("got %d pages with one corrupt segment, want 1", len(found))
	}
	mustLoad(t, disk, 2, otherPage, found[otherPage])
	mustStore(t, disk, 3, 4096)
}

// A deleted segment file loses only its own pages.
func TestMissingSegment(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	pages, refs := populateTier(t, cfg, 30, 20_480) // 12 per segment
	missing := locationOf(refs[0]).Extent
	if err := os.Remove(filepath.Join(cfg.Dir, segmentName(missing))); err != nil {
		t.Fatal(err)
	}

	tr, found := reopen(t, cfg)
	for i, p := range pages {
		if _, ok := found[p]; ok != (locationOf(refs[i]).Extent != missing) {
			t.Errorf("page %d of segment %d: found %v", i, locationOf(refs[i]).Extent, ok)
		}
	}

	// The number of the lost segment is not used again.
	newRefs := fillTier(t, tr, 1000, 20_480)
	for _, r := range newRefs {
		if locationOf(r).Extent == missing {
			t.Fatalf("segment %d was reused", missing)
		}
	}

	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}

	_, reopened := reopen(t, cfg)
	if want := len(found) + len(newRefs); len(reopened) != want {
		t.Errorf("%d pages after another restart, want %d", len(reopened), want)
	}
}

// Recovery drops invalid records.
func TestForeignRecords(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	disk := mustOpen(t, memConfig(mem, nil))
	page, ref := mustStore(t, disk, 1, 4096)
	index := disk.index

	// Write five well-formed records that each contradict the tier's state.
	valid := record{ref: refOf(paging.Location{Extent: 1, Offset: 4096}), namespace: 1, bytes: 4096}
	// Adding to a ref moves it by that many 4 KiB units within its segment.
	overrunning := valid
	unknownNamespace := valid
	outsideSegment := valid
	zeroKey := valid
	wrongKey := valid
	overrunning.ref = ref + 100
	overrunning.bytes = 8192 // beyond the end of the segment
	unknownNamespace.namespace = 99
	unknownNamespace.ref = ref + 2
	outsideSegment.ref = refOf(paging.Location{Extent: 1, Offset: 1 << 30})
	zeroKey.ref = ref + 5
	zeroKey.bytes = 4096 * 4
	wrongKey.ref = ref + 4
	wrongKey.key = page.Key // the key of another page
	invalid := []record{overrunning, unknownNamespace, outsideSegment, zeroKey, wrongKey}
	if err := index.commit(invalid, nil); err != nil {
		t.Fatal(err)
	}

	// Add four entries that do not decode.
	raw := map[string][]byte{
		"p":                               []byte("short key"),
		"p12345678":                       []byte("no record"),
		string(appendPageKey(nil, ref+7)): withBitFlipped(appendRecord(nil, &valid)), // fails its checksum
		string(appendPageKey(nil, ref+8)): appendRecord(nil, &valid),                 // stored under another slot's key
	}

	err := index.Do(nil, func(db *pebble.DB) error {
		for k, v := range raw {
			if err := db.Set([]byte(k), v, pebble.Sync); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}

	if err := disk.Close(); err != nil {
		t.Fatal(err)
	}

	// Recovery must keep the real page and drop all nine invalid entries.
	reopened, found := reopen(t, memConfig(mem, nil))
	if len(found) != 1 || found[page] != ref {
		t.Errorf("recovered %d pages, want the 1 that was stored", len(found))
	}
	if n := reopened.Metrics().RecordsDropped; n != 9 {
		t.Errorf("%d records dropped, want 9", n)
	}

	mustLoad(t, reopened, 1, page, ref)
	testutil.Eventually(t, "records removed", func() bool { return reopened.Usage().DeadBytes == 0 })
	if err := reopened.Close(); err != nil {
		t.Fatal(err)
	}

	// The dropped entries have been deleted, so the next recovery does not see them again.
	third, _ := reopen(t, memConfig(mem, nil))
	if n := third.Metrics().RecordsDropped; n != 1 { // the malformed key cannot be deleted
		t.Errorf("%d records dropped by the second restart, want 1", n)
	}
}

// withBitFlipped flips one bit in the middle of b and returns b.
func withBitFlipped(b []byte) []byte {
	b[len(b)/2] ^= 4
	return b
}

// hashDirectory returns a hash of the names, modes, modification times and contents of the files
// under dir.
func hashDirectory(t *testing.T, dir string) string {
	t.Helper()
	h := sha256.New()
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}

		info, err := d.Info()
		if err != nil {
			return err
		}

		fmt.Fprintln(h, path, info.Mode(), info.Size(), info.ModTime())
		if !d.IsDir() {
			b, err := os.ReadFile(path)
			if err != nil {
				return err
			}
			h.Write(b)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return hex.EncodeToString(h.Sum(nil))
}

// Foreign directories and unknown formats are rejected and left unmodified.
func TestRefusedDirectories(t *testing.T) {
	t.Parallel()
	for name, modify := range map[string]func(t *testing.T, dir string){
		"newer format": func(t *testing.T, dir string) {
			writeFile(t, filepath.Join(dir, formatName), "kvtier-nvme 2\n")
		},
		"no format":    func(t *testing.T, dir string) { os.Remove(filepath.Join(dir, formatName)) },
		"empty format": func(t *testing.T, dir string) { writeFile(t, filepath.Join(dir, formatName), "") },
		"foreign file": func(t *testing.T, dir string) {
			writeFile(t, filepath.Join(dir, "thesis.doc"), "years of work")
		},
		"foreign segment": func(t *testing.T, dir string) {
			writeFile(t, filepath.Join(dir, segmentDir, "holiday.jpg"), "sun")
		},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := diskConfig(t)
			populateTier(t, cfg, 3, 5000)
			modify(t, cfg.Dir)
			if err := os.Remove(filepath.Join(cfg.Dir, lockName)); err != nil { // Open must not recreate it
				t.Fatal(err)
			}

			before := hashDirectory(t, cfg.Dir)
			tr, err := Open(t.Context(), cfg)
			if !errors.Is(err, paging.ErrIncompatible) {
				t.Errorf("open: %v, %v, want %v", tr, err, paging.ErrIncompatible)
			}
			if after := hashDirectory(t, cfg.Dir); after != before {
				t.Error("the refused directory has changed")
			}
		})
	}

	t.Run("directory of another program", func(t *testing.T) {
		cfg := diskConfig(t)
		writeFile(t, filepath.Join(cfg.Dir, "index", "000001.sst"), "of another program")
		before := hashDirectory(t, cfg.Dir)
		if _, err := Open(t.Context(), cfg); !errors.Is(err, paging.ErrIncompatible) {
			t.Errorf("open: %v, want %v", err, paging.ErrIncompatible)
		}
		if after := hashDirectory(t, cfg.Dir); after != before {
			t.Error("the refused directory has changed")
		}
	})
}

// writeFile creates a file and its parent directories.
func writeFile(t *testing.T, name, content string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(name), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(name, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

// Open handles a crash after any step of creation.
func TestInterruptedCreation(t *testing.T) {
	t.Parallel()
	for name, files := range map[string][]string{
		"empty directory":     {},
		"lock file only":      {lockName},
		"format half written": {lockName, formatName + tmpSuffix},
		"lost+found":          {"lost+found"},
	} {
		t.Run(name, func(t *testing.T) {
			cfg := diskConfig(t)
			for _, f := range files {
				writeFile(t, filepath.Join(cfg.Dir, f), "")
			}
			tr := mustOpen(t, cfg)
			mustStore(t, tr, 1, 4096)
		})
	}

	t.Run("format, no index", func(t *testing.T) {
		cfg := diskConfig(t)
		writeFile(t, filepath.Join(cfg.Dir, formatName), formatText)
		mustStore(t, mustOpen(t, cfg), 1, 4096)
	})

	t.Run("segment half written", func(t *testing.T) {
		cfg := diskConfig(t)
		pages, _ := populateTier(t, cfg, 2, 4096)
		tmp := filepath.Join(cfg.Dir, segmentName(77)+tmpSuffix)
		writeFile(t, tmp, "half")
		tr, found := reopen(t, cfg)
		mustLoad(t, tr, 1, pages[1], found[pages[1]])
		if _, err := os.Stat(tmp); !errors.Is(err, os.ErrNotExist) {
			t.Errorf("%s is still there: %v", tmp, err)
		}
	})
}

// A directory can be open in only one tier at a time.
func TestTwoOpeners(t *testing.T) {
	t.Parallel()
	cfg := diskConfig(t)
	tr := mustOpen(t, cfg)
	if _, err := Open(t.Context(), cfg); !errors.Is(err, ErrInUse) || !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("second Open: got %v, want %v", err, ErrInUse)
	}

	mustStore(t, tr, 1, 4096)
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}
	if _, found := reopen(t, cfg); len(found) != 1 {
		t.Errorf("got %d pages after the first tier closed, want 1", len(found))
	}
}

// One error names all invalid fields of a Config.
func TestConfig(t *testing.T) {
	t.Parallel()
	_, err := Open(t.Context(), Config{BudgetBytes: 1, SegmentBytes: 100, ReadDepth: -1, HangTimeout: -1})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Fatalf("open: %v, want %v", err, paging.ErrInvalid)
	}
	for _, field := range []string{"Dir", "BudgetBytes", "SegmentBytes", "ReadDepth", "HangTimeout"} {
		if !strings.Contains(err.Error(), field) {
			t.Errorf("the error does not name %s: %v", field, err)
		}
	}
}

// Any input either fails to decode or round-trips exactly.
func FuzzRecord(f *testing.F) {
	page, _ := tiertest.Page(testNS, 3, 5000)
	valid := record{
		ref:       1<<32 | 7,
		namespace: 2,
		hash:      page.ID.Hash,
		part:      5,
		bytes:     5000,
		sum:       page.Checksum,
		key:       page.Key,
		meta:      9,
	}

	f.Add(appendPageKey(nil, valid.ref), appendRecord(nil, &valid))
	f.Add([]byte("p"), []byte{recordV1})
	f.Fuzz(func(t *testing.T, key, value []byte) {
		rec, err := decodeRecord(key, value)
		if err != nil {
			if !errors.Is(err, paging.ErrCorrupt) && !errors.Is(err, paging.ErrIncompatible) {
				t.Errorf("got error %v, want ErrCorrupt or ErrIncompatible", err)
			}
			return
		}
		if string(appendPageKey(nil, rec.ref)) != string(key) || string(appendRecord(nil, &rec)) != string(value) {
			t.Errorf("%x = %x decodes to %+v, which does not round-trip", key, value, rec)
		}
	})
}

// Every single-bit flip in a record is detected.
func TestRecordCorruptionIsDetected(t *testing.T) {
	t.Parallel()
	page, _ := tiertest.Page(testNS, 3, 5000)
	valid := record{
		ref:       1<<32 | 7,
		namespace: 2,
		hash:      page.ID.Hash,
		part:      5,
		bytes:     5000,
		sum:       page.Checksum,
		key:       page.Key,
		meta:      9,
	}

	key := appendPageKey(nil, valid.ref)
	value := appendRecord(nil, &valid)
	if rec, err := decodeRecord(key, value); err != nil || rec != valid {
		t.Fatalf("decoded %+v, %v, want %+v", rec, err, valid)
	}

	for bit := range 8 * len(value) {
		value[bit/8] ^= 1 << (bit % 8)
		if _, err := decodeRecord(key, value); err == nil {
			t.Errorf("bit %d flipped: no error", bit)
		}
		value[bit/8] ^= 1 << (bit % 8)
	}

	key[5] ^= 1
	if _, err := decodeRecord(key, value); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("under the key of another slot: %v, want %v", err, paging.ErrCorrupt)
	}
}
