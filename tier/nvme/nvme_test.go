package nvme

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func TestMain(m *testing.M) {
	if testutil.IsChild() {
		os.Exit(m.Run())
	}
	goleak.VerifyTestMain(m)
}

// Small dimensions for tests in memory.
const (
	testBudgetBytes  = 4 << 20
	testSegmentBytes = 256 << 10
)

// memConfig configures an in-memory tier.
func memConfig(fs vfs.FS, f *faults) Config {
	if f == nil {
		f = &faults{}
	}

	return Config{
		Dir:              "tier",
		BudgetBytes:      testBudgetBytes,
		SegmentBytes:     testSegmentBytes,
		PreallocateBytes: 2 * testSegmentBytes,
		ReadDepth:        4,
		testingKnobs: testingKnobs{
			volume: &memVolume{fs: fs, dir: "tier", faults: f}, index: fs,
			maintenanceInterval: 5 * time.Millisecond, headroomBytes: 1,
		},
	}
}

// mustOpen opens a tier, recovers it and registers namespace 1.
func mustOpen(t testing.TB, cfg Config) *Tier {
	t.Helper()
	tr := mustOpenUnrecovered(t, cfg)
	if err := tr.Recover(t.Context(), func(storage.Record) (uint32, bool) { return 1, true }, nil); err != nil {
		t.Fatal(err)
	}
	return tr
}

// mustOpenUnrecovered opens a tier and registers namespace 1, but does not call Recover.
func mustOpenUnrecovered(t testing.TB, cfg Config) *Tier {
	t.Helper()
	tr, err := Open(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { tr.Close() })
	if err := tr.PutNamespace(tiertest.Namespace(1), 0); err != nil {
		t.Fatal(err)
	}
	return tr
}

var testNS = tiertest.Namespace(1).ID()

// store stores generated test page number n, with n as its owner. It waits for any abandoned I/O.
func store(ctx context.Context, tr *Tier, n uint64, bytes uint32) (storage.Page, storage.Ref, error) {
	p, b := tiertest.Page(testNS, n, bytes)
	refs := make([]storage.Ref, 1)
	err := tr.Store(ctx, []storage.Page{p}, [][]byte{b}, []uint32{uint32(n)}, refs)
	if c := paging.PendingIO(err); c != nil {
		<-c
	}
	return p, refs[0], err
}

// mustStore is like store, but fails the test on an error.
func mustStore(t testing.TB, tr *Tier, n uint64, bytes uint32) (storage.Page, storage.Ref) {
	t.Helper()
	p, r, err := store(t.Context(), tr, n, bytes)
	if err != nil {
		t.Fatalf("store page %d: %v", n, err)
	}
	return p, r
}

// load returns a page's bytes. It waits for any abandoned I/O.
func load(ctx context.Context, tr *Tier, p storage.Page, r storage.Ref) ([]byte, error) {
	dst := make([]byte, p.Bytes)
	err := tr.Load(ctx, p, r, dst)
	if c := paging.PendingIO(err); c != nil {
		<-c
	}
	return dst, err
}

// mustLoad loads p and checks that it has the contents of test page number n.
func mustLoad(t testing.TB, tr *Tier, n uint64, p storage.Page, r storage.Ref) {
	t.Helper()
	dst, err := load(t.Context(), tr, p, r)
	if err != nil {
		t.Fatalf("load page %d: %v", n, err)
	}
	if tiertest.PageDescriptor(testNS, n, dst) != p {
		t.Fatalf("page %d: wrong bytes", n)
	}
}

// TestConformanceInMemory runs the tiertest conformance suite on an in-memory file system.
func TestConformanceInMemory(t *testing.T) {
	t.Parallel()
	var fs vfs.FS
	budget := int64(0)
	config := func() Config {
		cfg := memConfig(fs, nil)
		cfg.BudgetBytes = budget
		cfg.SegmentBytes = 0
		cfg.PreallocateBytes = 0
		return cfg
	}

	tiertest.Run(t, conformanceSubject(func(_ *testing.T, b int64) {
		fs = vfs.NewMem()
		budget = b
	}, config))
}

// TestConformanceOnDisk runs the suite on the file system of the temporary directory, with direct
// I/O if that is supported.
func TestConformanceOnDisk(t *testing.T) {
	t.Parallel()
	cfg := Config{}
	reset := func(t *testing.T, b int64) { cfg = Config{Dir: filepath.Join(t.TempDir(), "tier"), BudgetBytes: b} }
	tiertest.Run(t, conformanceSubject(reset, func() Config { return cfg }))
}

// TestConformanceBuffered runs the suite on disk without direct I/O.
func TestConformanceBuffered(t *testing.T) {
	t.Parallel()
	cfg := Config{}
	reset := func(t *testing.T, b int64) {
		dir := filepath.Join(t.TempDir(), "tier")
		bounceBuffers := &bouncePool{}
		cfg = Config{
			Dir:         dir,
			BudgetBytes: b,
			testingKnobs: testingKnobs{
				bounceBuffers: bounceBuffers,
				volume:        &diskVolume{dir: dir, bounceBuffers: bounceBuffers},
			},
		}
	}
	tiertest.Run(t, conformanceSubject(reset, func() Config { return cfg }))
}

// conformanceSubject adapts the tier to the tiertest conformance suite. reset prepares empty
// storage with the given budget, and config returns the configuration that opens that storage.
func conformanceSubject(reset func(t *testing.T, budget int64), config func() Config) tiertest.Subject {
	return tiertest.Subject{
		Open: func(t *testing.T, budget int64, namespaces ...*paging.Namespace) tiertest.Driver {
			reset(t, budget)
			tr, err := Open(t.Context(), config())
			if err != nil {
				t.Fatal(err)
			}

			for _, ns := range namespaces {
				if err := tr.PutNamespace(ns, 0); err != nil {
					t.Fatal(err)
				}
			}

			if err := tr.Recover(t.Context(), nil, nil); err != nil {
				t.Fatal(err)
			}
			return tr
		},
		Reopen: func(t *testing.T) storage.Durable {
			tr, err := Open(t.Context(), config())
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { tr.Close() })
			return tr
		},
	}
}

// A call interrupted by a very short bypass still gets an error.
func TestShortBypass(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &faults{}
		tr := mustOpen(t, memConfig(vfs.NewMem(), f))
		release := make(chan struct{})
		f.set(func(f *faults) {
			f.beforeWrite = func(name string, _ int64) error {
				if strings.HasSuffix(name, segSuffix) {
					<-release
				}
				return nil
			}
		})

		page, b := tiertest.Page(testNS, 1, 4096)
		refs := make([]storage.Ref, 1)
		result := make(chan error)
		go func() { result <- tr.Store(t.Context(), []storage.Page{page}, [][]byte{b}, []uint32{1}, refs) }()
		synctest.Wait()
		tr.mu.Lock() // end the bypass before the call can observe it
		close(tr.bypassed)
		tr.bypassed = make(chan struct{})
		tr.mu.Unlock()

		err := <-result
		close(release)
		if !errors.Is(err, paging.ErrUnavailable) || refs[0] != 0 {
			t.Errorf("Store = ref %d, %v; want ref 0, %v", refs[0], err, paging.ErrUnavailable)
		}
		if ioDone := paging.PendingIO(err); ioDone != nil {
			<-ioDone
		}
	})
}
