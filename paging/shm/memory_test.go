//go:build linux

package shm

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"testing"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// newExtent creates a sealed extent that is closed when the test ends.
func newExtent(t *testing.T, bytes int64) *Memory {
	t.Helper()
	m, err := CreateExtent("kvtier-test", bytes, Options{NUMANode: -1})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { m.Close() })
	return m
}

func TestExtentIsSharedAndReadOnly(t *testing.T) {
	const size = 1 << 20
	m := newExtent(t, size)
	r, err := MapReadOnly(m.FD(), size)
	requireNoError(t, err)
	defer r.Close()

	copy(m.Bytes()[5000:], "written after sealing")
	if got := string(r.Bytes()[5000:5021]); got != "written after sealing" {
		t.Errorf("the reader sees %q, want the text written after sealing", got)
	}
	if r.FD() != -1 || r.Size() != size || m.Size() != size {
		t.Errorf("got reader descriptor %d and sizes %d and %d, want -1 and 1 MiB each", r.FD(), r.Size(), m.Size())
	}

	clear(m.Bytes()[5000:5021])
	if !bytes.Equal(r.Bytes(), make([]byte, size)) {
		t.Error("the reader still sees bytes that were cleared")
	}
}

// No receiver, not even root, can modify or shrink an extent.
func TestExtentSealsResistAttack(t *testing.T) {
	m := newExtent(t, 1<<20)
	copy(m.Bytes(), "precious")
	f := duplicate(t, m.FD())
	if got := tryToModify(int(f.Fd())); got != "nothing" {
		t.Errorf("attacks that succeeded in this process: %s", got)
	}

	uids := []int{0}
	if os.Getuid() == 0 {
		uids = append(uids, 65534)
	}

	for _, uid := range uids {
		if got := startChild(t, "attack", f, uid).firstLine; got != "nothing" {
			t.Errorf("attacks that succeeded in a child with uid %d: %s", uid, got)
		}
	}

	if string(m.Bytes()[:8]) != "precious" {
		t.Error("the bytes changed")
	}

	// Negative control: the attack works on unsealed memory.
	unsealed, err := memfd("unsealed", 1<<20, 0)
	requireNoError(t, err)
	defer unsealed.Close()

	if got := tryToModify(int(duplicate(t, unsealed.FD()).Fd())); got == "nothing" {
		t.Error("the attack fails on unsealed memory too: it proves nothing")
	}
}

// Without the write seal, another user can do nothing with the readers' descriptor, and nobody can resize.
func TestExtentWithoutWriteSeal(t *testing.T) {
	m, err := CreateExtent("kvtier-test", 1<<20, Options{SealLater: true, NUMANode: -1})
	requireNoError(t, err)
	defer m.Close()
	reader, err := m.Seal(true)
	requireNoError(t, err)

	got := tryToModify(int(duplicate(t, m.FD()).Fd()))
	for attack, want := range map[string]bool{"map writable": true, "shrink": false, "grow": false, "add a seal": false} {
		if strings.Contains(got, attack) != want {
			t.Errorf("%q succeeded: %t, want %t; all that did: %s", attack, !want, want, got)
		}
	}
	if os.Getuid() == 0 {
		if got := startChild(t, "attack", duplicate(t, reader), 65534).firstLine; got != "nothing" {
			t.Errorf("attacks that succeeded with the readers' descriptor: %s", got)
		}
	}
	if err := m.Discard(); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("Discard: %v, want ErrInvalid", err)
	}
}

func TestStagingIsWritableAndKeepsItsSize(t *testing.T) {
	const size = 256 << 10
	s, err := CreateStaging("kvtier-test-staging", size)
	requireNoError(t, err)
	defer s.Close()

	w, err := MapReadWrite(s.FD(), size)
	requireNoError(t, err)
	defer w.Close()

	copy(w.Bytes()[size-6:], "filled")
	if got := string(s.Bytes()[size-6:]); got != "filled" {
		t.Errorf("the daemon sees %q, want the text that the engine wrote", got)
	}

	for _, length := range []int64{0, 4096, 2 * size} {
		if err := unix.Ftruncate(s.FD(), length); !errors.Is(err, unix.EPERM) {
			t.Errorf("resize to %d: %v, want EPERM", length, err)
		}
	}

	if _, err := unix.FcntlInt(uintptr(s.FD()), unix.F_ADD_SEALS, unix.F_SEAL_WRITE); err == nil {
		t.Error("the receiver could seal the daemon's staging")
	}
}

func TestMapRejectsUnsealedMemory(t *testing.T) {
	const size = 64 << 10
	extent := newExtent(t, size)
	staging, err := CreateStaging("kvtier-test-staging", size)
	requireNoError(t, err)
	defer staging.Close()

	unsealed, err := memfd("unsealed", size, 0)
	requireNoError(t, err)
	defer unsealed.Close()

	file, err := os.CreateTemp(t.TempDir(), "")
	requireNoError(t, err)
	defer file.Close()

	requireNoError(t, file.Truncate(size))
	dir, err := os.Open(t.TempDir())
	requireNoError(t, err)
	defer dir.Close()

	before := countOpenFDs(t)
	for _, tc := range []struct {
		what    string
		fd      int
		size    int64
		mapFunc func(int, int64) (*Memory, error)
		want    error
	}{
		{"staging as extent", staging.FD(), size, MapReadOnly, paging.ErrIncompatible},
		{"unsealed memory", unsealed.FD(), size, MapReadOnly, paging.ErrIncompatible},
		{"unsealed memory as staging", unsealed.FD(), size, MapReadWrite, paging.ErrIncompatible},
		{"a file", int(file.Fd()), size, MapReadOnly, paging.ErrIncompatible},
		{"a directory", int(dir.Fd()), size, MapReadOnly, paging.ErrIncompatible},
		{"larger than declared", extent.FD(), size - 4096, MapReadOnly, paging.ErrIncompatible},
		{"smaller than declared", extent.FD(), size + 4096, MapReadOnly, paging.ErrIncompatible},
		{"no size", extent.FD(), 0, MapReadOnly, paging.ErrIncompatible},
		{"no descriptor", -1, size, MapReadOnly, paging.ErrInvalid},
		{"an extent as staging", extent.FD(), size, MapReadWrite, paging.ErrIO},
	} {
		got, err := tc.mapFunc(tc.fd, tc.size)
		wantError(t, tc.what, err, tc.want)
		if got != nil {
			got.Close()
		}
	}

	if after := countOpenFDs(t); after != before {
		t.Errorf("%d descriptors open, %d before", after, before)
	}
}

// Staging must not be hugetlb memory, because touching an unpopulated page can raise SIGBUS.
func TestMapRejectsHugetlb(t *testing.T) {
	fd, err := unix.MemfdCreate("huge", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING|unix.MFD_HUGETLB)
	if err != nil {
		t.Skipf("hugetlb is unavailable: %v", err)
	}
	defer unix.Close(fd)
	requireNoError(t, unix.Ftruncate(fd, ReservedPageBytes()))
	_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, sizeSeals)
	requireNoError(t, err)
	_, err = MapReadWrite(fd, ReservedPageBytes())
	wantError(t, "map", err, paging.ErrIncompatible)
}

func TestCreateRejectsInvalidSize(t *testing.T) {
	for _, size := range []int64{-4096, 0, 1, 4095, 4097} {
		_, err := CreateExtent("x", size, Options{NUMANode: -1})
		wantError(t, fmt.Sprintf("%d bytes", size), err, paging.ErrInvalid)
	}

	before := countOpenFDs(t)
	_, err := CreateExtent("x", 1<<62, Options{NUMANode: -1})
	if err == nil {
		t.Error("an extent of 4 EiB was created")
	}

	_, err = CreateExtent("x", 4096, Options{NUMANode: 5000})
	wantError(t, "NUMA node 5000", err, paging.ErrInvalid)
	if after := countOpenFDs(t); after != before {
		t.Errorf("%d descriptors open, %d before", after, before)
	}
}

func TestPopulate(t *testing.T) {
	const size = 40 << 20 // more than two steps
	m := newExtent(t, size)
	copy(m.Bytes()[size-4:], "kept")
	wantError(t, "Populate with a cancelled context", m.Populate(canceledCtx), context.Canceled)
	requireNoError(t, m.Populate(t.Context()))
	if got := residentPages(t, m); got != size/os.Getpagesize() {
		t.Errorf("%d pages resident of %d", got, size/os.Getpagesize())
	}

	if string(m.Bytes()[size-4:]) != "kept" {
		t.Error("populating changed the contents")
	}

	fresh := newExtent(t, 1<<20)
	requireNoError(t, touch(fresh.Bytes()))
	if got := residentPages(t, fresh); got != 1<<20/os.Getpagesize() {
		t.Errorf("touch made %d pages resident, want all of them", got)
	}
	if !bytes.Equal(fresh.Bytes(), make([]byte, 1<<20)) {
		t.Error("touching changed the contents")
	}
}

// The kernel raises the same SIGBUS past the end of a file as at a cgroup's hugetlb limit.
func TestTouchSurvivesMissingPage(t *testing.T) {
	m, err := memfd("kvtier-test", 1<<20, 0)
	requireNoError(t, err)
	defer m.Close()
	requireNoError(t, unix.Ftruncate(m.FD(), 0))
	wantError(t, "touch", touch(m.Bytes()), unix.EFAULT)
}

// Populate gives both mappings huge pages regardless of shmem_enabled, and keeps the seals.
func TestPopulateFindsHugePages(t *testing.T) {
	hugeBytes := TransparentPageBytes()
	wholeBytes := max(minPopulateStep, hugeBytes) + hugeBytes // more than one step
	size := int64(wholeBytes + 8192)                          // plus a partial huge page
	if !CanCollapseHugePages() {
		t.Skip("this kernel does not support MADV_COLLAPSE on shared memory")
	}

	m := newExtent(t, size)
	copy(m.Bytes()[hugeBytes+5:], "kept")
	requireNoError(t, m.Populate(t.Context()))
	r, err := MapReadOnly(m.FD(), size)
	requireNoError(t, err)
	defer r.Close()

	orOfBytesRead := byte(0)
	for off := 0; off < int(size); off += os.Getpagesize() {
		orOfBytesRead |= r.Bytes()[off]
	}

	if string(r.Bytes()[hugeBytes+5:][:4]) != "kept" || orOfBytesRead != 0 {
		t.Error("populating changed the contents")
	}

	for name, b := range map[string][]byte{"creator": m.Bytes(), "reader": r.Bytes()} {
		if got := hugePageBytes(t, b); got != wholeBytes {
			t.Errorf("%s: %d bytes in huge pages, want %d", name, got, wholeBytes)
		}
	}

	if got := tryToModify(int(duplicate(t, m.FD()).Fd())); got != "nothing" {
		t.Errorf("attacks that succeeded on huge pages: %s", got)
	}

	unpopulated := newExtent(t, size)
	if got := hugePageBytes(t, unpopulated.Bytes()); got != 0 {
		t.Errorf("%d bytes in huge pages before anything was touched", got)
	}
}

// hugePageBytes returns how many bytes of a mapping use huge pages.
func hugePageBytes(t *testing.T, b []byte) int {
	t.Helper()
	text, err := os.ReadFile("/proc/self/smaps")
	requireNoError(t, err)
	_, after, ok := strings.Cut("\n"+string(text), fmt.Sprintf("\n%x-", uintptr(unsafe.Pointer(&b[0]))))
	_, after, found := strings.Cut(after, "ShmemPmdMapped:")
	fields := strings.Fields(after)
	if !ok || !found {
		t.Fatal("the mapping is not in smaps")
	}

	kib, err := strconv.Atoi(fields[0])
	requireNoError(t, err)
	return kib << 10
}

// residentPages returns how many OS pages of m are allocated.
func residentPages(t *testing.T, m *Memory) int {
	t.Helper()
	var st unix.Stat_t
	if err := unix.Fstat(m.FD(), &st); err != nil {
		t.Fatal(err)
	}
	return int(st.Blocks * 512 / int64(os.Getpagesize()))
}

func TestNUMAPreference(t *testing.T) {
	m, err := CreateExtent("kvtier-test-numa", 1<<20, Options{NUMANode: 0})
	if errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EPERM) {
		t.Skipf("no memory policy here: %v", err)
	}
	requireNoError(t, err)
	defer m.Close()
	requireNoError(t, m.Populate(t.Context()))
}

func TestHugePages(t *testing.T) {
	const size = 4 << 20
	m, err := CreateExtent("kvtier-test-huge", size, Options{HugePages: true, NUMANode: -1})
	requireNoError(t, err)
	defer m.Close()

	t.Logf("backing: %s", m.Backing())
	requireNoError(t, m.Populate(t.Context()))
	copy(m.Bytes(), "precious")
	if got := tryToModify(int(duplicate(t, m.FD()).Fd())); got != "nothing" {
		t.Errorf("attacks that succeeded on %s memory: %s", m.Backing(), got)
	}

	r, err := MapReadOnly(m.FD(), size)
	requireNoError(t, err)
	defer r.Close()

	if string(r.Bytes()[:8]) != "precious" {
		t.Error("the reader sees different bytes")
	}
}

func TestCloseTwice(t *testing.T) {
	m := newExtent(t, 4096)
	fd := m.FD()
	requireNoError(t, m.Close())
	if _, err := unix.FcntlInt(uintptr(fd), unix.F_GETFD, 0); !errors.Is(err, unix.EBADF) {
		t.Errorf("descriptor %d after Close: got %v, want EBADF", fd, err)
	}
	requireNoError(t, m.Close())
}

func TestGenerations(t *testing.T) {
	const size = 3 << 20
	m := newExtent(t, size)
	r, err := MapReadOnly(m.FD(), size)
	requireNoError(t, err)
	defer r.Close()

	writer := GenerationsOf(m.Bytes())
	reader := GenerationsOf(r.Bytes())
	tableBytes := GenTableBytes(size)
	const counterBytes = size / paging.UnitBytes * 8 // one uint64 per unit
	if tableBytes%paging.UnitBytes != 0 || tableBytes < counterBytes || tableBytes >= counterBytes+paging.UnitBytes {
		t.Fatalf("the table has %d bytes for an extent of %d, want 8 per unit, rounded up to a unit", tableBytes, size)
	}

	for _, off := range []uint64{uint64(tableBytes), uint64(tableBytes) + 4096, size - 4096} {
		if got := reader.Load(off); got != 0 {
			t.Errorf("a new slot has generation %d, want 0", got)
		}
		if got := writer.Increment(off); got != 1 || reader.Load(off) != 1 || reader.Load(off+100) != 1 {
			t.Errorf("Increment = %d and the reader sees %d, want 1 for both", got, reader.Load(off))
		}
	}

	if m.Bytes()[size/4096*8-8] != 1 || m.Bytes()[size/4096*8-7] != 0 {
		t.Error("the table is not little-endian at offset / 4096 * 8")
	}

	for i := tableBytes; i < size; i++ {
		if m.Bytes()[i] != 0 {
			t.Fatalf("Increment wrote outside the table, at offset %d", i)
		}
	}
}

// A concurrent reader sees a slot's generation only increase, up to its final value.
func TestGenerationsConcurrently(t *testing.T) {
	const size, rounds = 1 << 20, 20000
	m := newExtent(t, size)
	r, err := MapReadOnly(m.FD(), size)
	requireNoError(t, err)
	defer r.Close()

	off := uint64(GenTableBytes(size))
	var wg sync.WaitGroup
	wg.Go(func() {
		writer := GenerationsOf(m.Bytes())
		for range rounds {
			writer.Increment(off)
		}
	})

	last := paging.Generation(0)
	for last < rounds {
		g := GenerationsOf(r.Bytes()).Load(off)
		if g < last {
			t.Fatalf("generation went from %d to %d", last, g)
		}
		last = g
		runtime.Gosched()
	}
	wg.Wait()
}

func TestGenTableBytes(t *testing.T) {
	for _, c := range []struct{ bytes, want int64 }{
		{4096, 4096}, {2 << 20, 4096}, {2<<20 + 4096, 8192}, {8 << 20, 16 << 10}, {1 << 30, 2 << 20},
	} {
		if got := GenTableBytes(c.bytes); got != c.want {
			t.Errorf("GenTableBytes(%d) = %d, want %d", c.bytes, got, c.want)
		}
	}
}
