package ram

import (
	"errors"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/fstest"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/storage"
)

// twoSockets is a fake /sys and /proc with the usable NUMA nodes 0 and 2. Node 1 is outside the
// cpuset, and node 3 is GPU memory.
var twoSockets = fstest.MapFS{
	"sys/devices/system/node/has_memory": {Data: []byte("0-3\n")},
	"sys/devices/system/node/has_cpu":    {Data: []byte("0-2\n")},
	"proc/self/status":                   {Data: []byte("Name:\tkvtier\nMems_allowed_list:\t0,2-3\nThreads:\t1\n")},
}

// Alloc uses the caller's preferred NUMA node while that has space, and then any other.
func TestAllocPrefersTheNUMANode(t *testing.T) {
	// Record the node that each extent was requested on, without really binding it. Creation of
	// every extent but the first blocks until proceed is closed.
	var nodeOf sync.Map
	var started atomic.Int32
	proceed := make(chan struct{})
	cfg := Config{BudgetBytes: 64 << 20, StagingBytes: -1, Topology: twoSockets}
	cfg.createExtent = func(name string, bytes int64, o shm.Options) (*shm.Memory, error) {
		if name == "kvtier-ram" && started.Add(1) > 1 {
			select {
			case <-proceed:
			case <-t.Context().Done():
			}
		}
		m, err := shm.CreateExtent(name, bytes, shm.Options{NUMANode: -1})
		nodeOf.Store(m, o.NUMANode)
		return m, err
	}

	// With one worker per node, two extents are in progress. They are blocked, so only the first
	// extent can take pages.
	a := openArena(t, cfg)
	testutil.Eventually(t, "two extents are populated at once", func() bool { return started.Load() == 3 })
	refs, err := allocUntilFull(t, a, "x", 1<<20)
	if !errors.Is(err, storage.ErrGrowing) {
		t.Errorf("while extents are being created: %v, want %v", err, storage.ErrGrowing)
	}
	a.Free(refs...)
	close(proceed)
	awaitFullSize(t, a)

	// allocOnNode allocates pages of 1 MiB that prefer one node, and checks that they are on node want.
	allocOnNode := func(pages, preferred, want int) {
		t.Helper()
		for range pages {
			r, err := a.Alloc("x", 1<<20, 1, preferred)
			if err != nil {
				t.Fatal(err)
			}
			m, _ := a.Memory(r)
			if got, _ := nodeOf.Load(m.Memory); got != want {
				t.Fatalf("a page for node %d is on node %d, want %d", preferred, got, want)
			}
		}
	}

	// Each node has four extents of seven pages.
	allocOnNode(10, 2, 2)
	allocOnNode(10, 0, 0)
	allocOnNode(18, 2, 2)
	allocOnNode(9, 2, 0) // node 2 is full
	allocOnNode(9, 7, 0) // there is no node 7
	if _, err := a.Alloc("x", 1<<20, 1, 0); err == nil || errors.Is(err, storage.ErrGrowing) {
		t.Errorf("Alloc in a full arena: got %v, want an error other than ErrGrowing", err)
	}
}

// If mbind is forbidden, Open falls back to unbound memory, unless the NUMA nodes were configured
// explicitly.
func TestForbiddenNUMABindingFailsOnlyExplicitNodes(t *testing.T) {
	cfg := Config{BudgetBytes: 8 << 20, Topology: twoSockets}
	cfg.createExtent = func(name string, bytes int64, o shm.Options) (*shm.Memory, error) {
		if o.NUMANode >= 0 {
			return nil, syscall.EPERM
		}
		return shm.CreateExtent(name, bytes, o)
	}
	openArena(t, cfg)

	cfg.NUMANodes = []int{0, 2}
	if _, err := Open(t.Context(), cfg); !errors.Is(err, syscall.EPERM) {
		t.Errorf("with explicit nodes: %v, want %v", err, syscall.EPERM)
	}
}
