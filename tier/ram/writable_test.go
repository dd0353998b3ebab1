package ram

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tier/storage"
)

// An engine may have pinned the pages that it punches out, so the node must never replace them.
func TestPunchedMemoryIsNotReplaced(t *testing.T) {
	const extentBytes, pageBytes = 1 << 20, 512 << 10 // one page in each extent
	a := awaitFullSize(t, openArena(t, Config{
		BudgetBytes: 3 * extentBytes, ExtentBytes: extentBytes, MaxPageBytes: pageBytes, StagingBytes: -1,
		WritableTenants: []string{"x"},
	}))
	mapper := a.NewMapper("x")
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	for _, punch := range []func(fd int, mapped []byte) error{
		func(_ int, mapped []byte) error { return unix.Madvise(mapped[pageBytes/2:], unix.MADV_REMOVE) },
		func(fd int, _ []byte) error {
			return unix.Fallocate(fd, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, pageBytes/2, pageBytes)
		},
	} {
		ref, err := a.Alloc("x", pageBytes, 7, storage.AnyNUMANode)
		check(err)
		mapper.Update()
		slot := a.Slot(ref, pageBytes, 0)
		writable, _ := mapper.Writable(slot.Extent)
		mapped, err := unix.Mmap(writable.FD, 0, extentBytes, unix.PROT_WRITE, unix.MAP_SHARED)
		check(err)
		check(punch(writable.FD, mapped))
		check(unix.Munmap(mapped))

		testutil.Eventually(t, "the page is to be evicted", func() bool { return len(a.TakeRecalled()) == 1 })
		testutil.Eventually(t, "new readers reject the page", func() bool { return a.Slot(ref, pageBytes, 0) != slot })
		clear(a.Bytes(ref, pageBytes))
		if hole, err := unix.Seek(writable.FD, 0, unix.SEEK_HOLE); hole != pageBytes/2 {
			t.Errorf("the first hole is at %d (%v): the node has filled it", hole, err)
		}
		a.Free(ref)
	}

	// Only the third extent is left, also once the engine has gone.
	used := a.Usage().UsedBytes
	mapper.Close()
	testutil.Eventually(t, "both generation tables are freed", func() bool { return a.Usage().UsedBytes == used/3 })
	if u := a.Usage(); a.AllocatedBytesOf("x") != 2*extentBytes || !strings.Contains(u.Reason, `"x" has punched`) {
		t.Errorf("x is charged %d bytes, want two extents and a warning; usage: %+v", a.AllocatedBytesOf("x"), u)
	}
}

// A tenant that is removed and added again keeps its extents, but must not keep its write access.
func TestWritableDescriptorsFollowTheTenants(t *testing.T) {
	a := openArena(t, Config{BudgetBytes: 8 << 20, StagingBytes: -1, WritableTenants: []string{"x"}})
	if _, err := a.Alloc("x", 4096, 1, storage.AnyNUMANode); err != nil {
		t.Fatal(err)
	}
	own, other := a.NewMapper("x"), a.NewMapper("y")
	extents, _ := own.Update()
	other.Update()

	_, before := own.Writable(extents[0].ID)
	_, foreign := other.Writable(extents[0].ID)
	a.SetWritableTenants(nil)
	if _, after := own.Writable(extents[0].ID); !before || foreign || after {
		t.Errorf("writable for its tenant: %t, for another: %t, after the change: %t", before, foreign, after)
	}
}

// Unmapping a forfeited extent gives no memory back, so a process that keeps it must not stop its tenant's writes.
func TestTenantGrowsWhileAForfeitedExtentIsMapped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := awaitFullSize(t, openArena(t, Config{
			BudgetBytes: 2 << 20, ExtentBytes: 1 << 20, MaxPageBytes: 4096, StagingBytes: -1,
		}))
		ref, err := a.Alloc("x", 4096, 1, storage.AnyNUMANode)
		if err != nil {
			t.Fatal(err)
		}
		extents, _ := a.NewMapper("x").Update()
		a.Free(ref)
		a.Forfeit(extents[0].ID)

		time.Sleep(10 * time.Second)
		if _, err := a.Alloc("x", 4096, 1, storage.AnyNUMANode); err != nil {
			t.Errorf("the other extent is not used: %v", err)
		}
	})
}
