package nvme

import (
	"archive/zip"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
)

// fixturePageSizes are the lengths of the pages in a fixture, indexed by page number.
var fixturePageSizes = []uint32{1, 4095, 4096, 5000, 12_288}

// TestFrozenDirectory checks that a saved directory of each on-disk format can still be read and written.
func TestFrozenDirectory(t *testing.T) {
	t.Parallel()
	const name = "testdata/format6.zip"
	if frozen.MayRecord(name) {
		makeFixture(t, name)
	}

	dir := filepath.Join(t.TempDir(), "tier")
	unzip(t, name, dir)
	tr, found := reopen(t, Config{Dir: dir, BudgetBytes: 96 << 10, SegmentBytes: 16 << 10})
	if len(found) != len(fixturePageSizes) || tr.Metrics().RecordsDropped != 0 {
		t.Errorf("%d pages, %d records dropped, want %d and 0",
			len(found), tr.Metrics().RecordsDropped, len(fixturePageSizes))
	}

	for p, r := range found {
		n := pageNumber(p)
		if n >= uint64(len(fixturePageSizes)) || p.Bytes != fixturePageSizes[n] {
			t.Errorf("page %d of %d bytes is not in the fixture", n, p.Bytes)
		}
		mustLoad(t, tr, n, p, r)
	}
	mustStore(t, tr, 100, 4096)
}

// makeFixture stores fixturePageSizes, plus one page that it frees, and zips the directory to the file
// name.
func makeFixture(t *testing.T, name string) {
	t.Helper()
	cfg := Config{
		Dir:              filepath.Join(t.TempDir(), "tier"),
		BudgetBytes:      96 << 10,
		SegmentBytes:     16 << 10,
		PreallocateBytes: 1,
	}

	tr := mustOpen(t, cfg)
	for n, bytes := range fixturePageSizes {
		mustStore(t, tr, uint64(n), bytes)
	}

	_, freed := mustStore(t, tr, 99, 4096)
	tr.Free(freed)
	if err := tr.Close(); err != nil {
		t.Fatal(err)
	}
	if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
		t.Fatal(err)
	}

	f, err := os.Create(name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()

	w := zip.NewWriter(f)
	if err := w.AddFS(os.DirFS(cfg.Dir)); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
}

// unzip extracts the archive name into dir.
func unzip(t *testing.T, name, dir string) {
	t.Helper()
	z, err := zip.OpenReader(name)
	if err != nil {
		t.Fatal(err)
	}
	defer z.Close()

	for _, f := range z.File {
		if f.FileInfo().IsDir() {
			continue
		}

		r, err := f.Open()
		if err != nil {
			t.Fatal(err)
		}

		b, err := io.ReadAll(r)
		if err != nil {
			t.Fatal(err)
		}
		writeFile(t, filepath.Join(dir, f.Name), string(b))
	}
}
