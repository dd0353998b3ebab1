package attach

import (
	"context"
	"errors"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

// countingContext counts its live child contexts.
type countingContext struct {
	context.Context
	children int
}

func (c *countingContext) Done() <-chan struct{} { return make(chan struct{}) }

// AfterFunc is how package context registers a child with a custom parent.
func (c *countingContext) AfterFunc(func()) (stop func() bool) {
	c.children++
	return func() bool { c.children--; return true }
}

// An Attach that fails, here on a wrong group secret, leaves no child of the manager's context.
func TestRefusedAttachLeaksNoContext(t *testing.T) {
	ctx := &countingContext{Context: context.Background()}
	mgr := &Manager{ctx: ctx, serving: ctx}
	if _, err := mgr.groups.join(groupKey{"t", "g"}, []byte("right"), nil); err != nil {
		t.Fatal(err)
	}

	_, _, err := mgr.Attach(t.Context(), auth.Caller{Tenant: "t"},
		&kvtierv1.Hello{GroupId: "g", GroupSecret: []byte("wrong")})
	if !errors.Is(err, paging.ErrDenied) || ctx.children != 0 {
		t.Errorf("Attach = %v with %d leaked contexts, want ErrDenied and 0", err, ctx.children)
	}
}

// releaseHookRAM calls a hook when staging memory is released.
type releaseHookRAM struct {
	RAM
	onRelease func()
}

func (w *releaseHookRAM) ReleaseStaging(int64) { w.onRelease() }

// When the last commit frees the staging memory, it must hold sendFDMu. Otherwise the closed
// descriptor's number could be reused for other memory while it is being sent to the engine.
func TestStagingCloseExcludesDescriptorSends(t *testing.T) {
	mem, err := shm.CreateStaging("kvtier-test", paging.UnitBytes)
	if err != nil {
		t.Fatal(err)
	}

	a, freed := &Attachment{}, false
	a.mgr = &Manager{
		memory: memoryPool{
			stagingLimiter: auth.NewAccounts(nil, 0).NewLimiter(0),
			ram: &releaseHookRAM{onRelease: func() {
				freed = true
				if a.sendFDMu.TryLock() {
					t.Error("staging was closed without holding sendFDMu")
				}
			}},
		},
	}

	if err := a.staging.addExtent(stagingExtent{id: 1, mem: mem}); err != nil {
		t.Fatal(err)
	}

	// A running commit keeps the memory alive, and frees it when it ends.
	a.staging.commits = 1
	if unused := a.staging.takeExtents(); unused != nil {
		t.Fatal("staging was taken during a commit")
	}

	a.endCommit(ID{}, &reservation{unfinishedRows: 1}, nil)
	if !freed {
		t.Error("staging was not freed")
	}
}

// An engine cannot retain staging memory by keeping its descriptor.
func TestFreedStagingIsEmpty(t *testing.T) {
	mem, err := shm.CreateStaging("kvtier-test", paging.UnitBytes)
	if err != nil {
		t.Fatal(err)
	}

	dupFD, err := syscall.Dup(mem.FD())
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = syscall.Close(dupFD) }()

	mem.Bytes()[0] = 1
	allocatedBlocks := func() int64 {
		var s syscall.Stat_t
		if err := syscall.Fstat(dupFD, &s); err != nil {
			t.Fatal(err)
		}
		return s.Blocks
	}

	if allocatedBlocks() == 0 {
		t.Fatal("no blocks are allocated after a write to staging")
	}

	pool := &memoryPool{
		stagingLimiter: auth.NewAccounts(nil, 0).NewLimiter(0),
		ram:            &releaseHookRAM{onRelease: func() {}},
	}
	pool.freeStaging([]stagingExtent{{id: 1, mem: mem}})
	if got := allocatedBlocks(); got != 0 {
		t.Errorf("%d file system blocks are still allocated after freeing the staging memory", got)
	}
}
