package hashdb

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

func TestMain(m *testing.M) {
	if testutil.IsChild() { // the test may leak an abandoned Store
		os.Exit(m.Run())
	}
	goleak.VerifyTestMain(m)
}

// testHashes returns the hashes of blocks from to to-1. Different salts give different chains.
func testHashes(salt byte, from, to int) (out []paging.BlockHash) {
	for i := from; i < to; i++ {
		out = append(out, paging.BlockHash{salt, byte(i >> 16), byte(i >> 8), byte(i)})
	}
	return out
}

// mustOpenStore opens the store in the directory "hashes" of fs.
func mustOpenStore(t *testing.T, fs vfs.FS) *Store {
	t.Helper()
	s, err := Open("hashes", fs, nil)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// Random writes and restarts match a model, and gaps are rejected.
func TestStoreKeepsHashes(t *testing.T) {
	seed := testutil.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 1))
	fs := vfs.NewMem()
	store := mustOpenStore(t, fs)
	type key struct {
		session string
		epoch   uint64
	}

	want := map[key][]paging.BlockHash{}
	for step := range 400 {
		// Write at or near the end of a random chain, or occasionally anywhere in it.
		chain := key{fmt.Sprintf("t/s%d", rng.IntN(3)), 1 + rng.Uint64N(2)}
		stored := want[chain]
		first := max(0, len(stored)-rng.IntN(40))
		if rng.IntN(10) == 0 {
			first = rng.IntN(len(stored) + 1)
		}

		maxAdded := []int{3, 300, 2500}[rng.IntN(3)]
		added := testHashes(byte(step), first, first+1+rng.IntN(maxAdded))
		if len(stored) > 8000 {
			first = 0
			added = added[:1]
		}
		err := store.Put(chain.session, chain.epoch, uint64(len(stored)+1), added)
		if !errors.Is(err, paging.ErrNotFound) {
			t.Fatalf("Put after a gap: got %v, want ErrNotFound", err)
		}

		if err := store.Put(chain.session, chain.epoch, uint64(first), added); err != nil {
			t.Fatal(err)
		}

		want[chain] = append(slices.Clone(stored[:first]), added...)

		// Occasionally truncate the chain, drop an epoch or reopen the store.
		if rng.IntN(20) == 0 {
			to := rng.IntN(len(want[chain]) + 1)
			if err := store.Truncate(chain.session, chain.epoch, uint64(to)); err != nil {
				t.Fatal(err)
			}
			want[chain] = want[chain][:to]
			if to == 0 {
				delete(want, chain)
			}
		}

		if rng.IntN(50) == 0 {
			if err := store.Drop(chain.session, 2); err != nil {
				t.Fatal(err)
			}
			delete(want, key{chain.session, 1})
		}
		if rng.IntN(20) == 0 {
			if err := store.Close(); err != nil {
				t.Fatal(err)
			}
			store = mustOpenStore(t, fs)
		}

		for storedChain, stored := range want {
			got, err := store.Hashes(storedChain.session, storedChain.epoch)
			if err != nil || !slices.Equal(got, stored) {
				t.Fatalf("step %d: %v: %d hashes, want %d, %v", step, storedChain, len(got), len(stored), err)
			}
		}
	}

	// Each lists exactly the chains of the model.
	seen := 0
	if err := store.Each(func(session string, epoch uint64) {
		if _, ok := want[key{session, epoch}]; !ok {
			t.Errorf("Each listed %s at epoch %d, which is not in the model", session, epoch)
		}
		seen++
	}); err != nil || seen != len(want) {
		t.Errorf("Each listed %d chains, want %d: %v", seen, len(want), err)
	}

	if err := store.Drop("t/s0", math.MaxUint64); err != nil {
		t.Fatal(err)
	}
	if epochs, err := store.Epochs("t/s0"); err != nil || len(epochs) != 0 {
		t.Errorf("Epochs after Drop = %v, %v; want none", epochs, err)
	}
	if err := store.Close(); err != nil {
		t.Fatal(err)
	}
}

// LongestVerified picks the epoch whose hashes match the longest prefix of the recorded chain.
func TestLongestVerifiedAcrossEpochs(t *testing.T) {
	s := mustOpenStore(t, vfs.NewMem())
	defer s.Close()

	c := paging.NewSessionChain()
	end := c.Append(testHashes(1, 0, 2000), 2000)
	for epoch, kept := range [][]paging.BlockHash{
		testHashes(1, 0, 1500), testHashes(1, 0, 2100), testHashes(2, 0, 2000),
	} {
		if err := s.Put("t/s", uint64(epoch+1), 0, kept); err != nil {
			t.Fatal(err)
		}
	}

	if got, verified, err := s.LongestVerified("t/s", end); err != nil || verified != 2000 || len(got) != 2000 {
		t.Errorf("got %d hashes, %d verified, %v; want 2000", len(got), verified, err)
	}

	// With the best copy overwritten, only the first complete segment can be verified.
	if err := s.Put("t/s", 2, 1024, testHashes(7, 1024, 1030)); err != nil {
		t.Fatal(err)
	}
	if _, verified, err := s.LongestVerified("t/s", end); err != nil || verified != 1024 {
		t.Errorf("%d hashes verified, %v; want 1024", verified, err)
	}
}

// If the disk rejects writes, they return errors and reads keep working.
func TestStoreWriteFailure(t *testing.T) {
	if !testutil.InChild(t) {
		return
	}

	var diskFull atomic.Bool
	s := mustOpenStore(t, errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if diskFull.Load() && op.Kind.ReadOrWrite() == errorfs.OpIsWrite {
			return errorfs.ErrInjected
		}
		return nil
	})))

	if err := s.Put("t/s", 1, 0, testHashes(1, 0, 3)); err != nil {
		t.Fatal(err)
	}

	diskFull.Store(true)
	for range 2 {
		if err := s.Put("t/s", 1, 3, testHashes(1, 3, 5)); !errors.Is(err, paging.ErrIO) {
			t.Errorf("write to a failed disk: got %v, want ErrIO", err)
		}
		if got, err := s.Hashes("t/s", 1); err != nil || !slices.Equal(got[:3], testHashes(1, 0, 3)) {
			t.Errorf("got %d hashes, %v; want the 3 stored before the failure", len(got), err)
		}
	}

	if err := s.Close(); err == nil {
		t.Error("Close hid the write failure")
	}
}

// The store recovers from a full disk without a restart or data loss.
func TestStoreRecoversFromFullDisk(t *testing.T) {
	if !testutil.InChild(t) { // Pebble leaks goroutines here
		return
	}

	for what, shouldFail := range map[string]func(op errorfs.Op) bool{
		"all writes": func(op errorfs.Op) bool { return op.Kind.ReadOrWrite() == errorfs.OpIsWrite },
		"syncs": func(op errorfs.Op) bool {
			return op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData || op.Kind == errorfs.OpFileSyncTo
		},
	} {
		var diskFull atomic.Bool
		mem := vfs.NewMem()
		s := mustOpenStore(t, errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if diskFull.Load() && shouldFail(op) {
				return syscall.ENOSPC
			}
			return nil
		})))

		if err := s.Put("t/s", 1, 0, testHashes(1, 0, 3)); err != nil {
			t.Fatal(err)
		}

		diskFull.Store(true)
		for range 3 {
			if err := s.Put("t/s", 1, 3, testHashes(1, 3, 5)); !errors.Is(err, paging.ErrIO) {
				t.Errorf("%s fail: Put succeeded on a full disk: %v", what, err)
			}
			if err := s.PutIfChanged("t/s", 1, 3, testHashes(1, 3, 5)); !errors.Is(err, paging.ErrIO) {
				t.Errorf("%s fail: unsynced hashes were reported as stored: %v", what, err)
			}
		}

		// Writes succeed again soon after space is freed, and survive a reopen.
		diskFull.Store(false)
		err := s.Put("t/s", 1, 3, testHashes(1, 3, 5))
		tick, deadline := time.NewTicker(10*time.Millisecond), time.Now().Add(20*time.Second)
		for ; err != nil && time.Now().Before(deadline); <-tick.C {
			err = s.Put("t/s", 1, 3, testHashes(1, 3, 5))
		}
		if err != nil {
			t.Fatalf("%s failed: Put still fails after space was freed: %v", what, err)
		}

		if err := s.Close(); err != nil {
			t.Errorf("%s failed: %v", what, err)
		}

		s = mustOpenStore(t, mem)
		if got, err := s.Hashes("t/s", 1); err != nil || !slices.Equal(got, testHashes(1, 0, 5)) {
			t.Errorf("%s failed: %d hashes are left, %v", what, len(got), err)
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	}
}

// Opening on a full disk fails promptly and loses nothing.
func TestOpenStoreOnFullDisk(t *testing.T) {
	if !testutil.InChild(t) { // Pebble leaks goroutines here
		return
	}

	mem := vfs.NewCrashableMem()
	if err := mustOpenStore(t, mem).Put("t/s", 1, 0, testHashes(1, 0, 100)); err != nil {
		t.Fatal(err)
	}

	crashed := mem.CrashClone(vfs.CrashCloneCfg{}) // drops the file lock
	opened := make(chan error, 1)
	go func() {
		_, err := Open("hashes", errorfs.Wrap(crashed, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind.ReadOrWrite() == errorfs.OpIsWrite && strings.HasSuffix(op.Path, ".sst") {
				return syscall.ENOSPC
			}
			return nil
		})), nil)
		opened <- err
	}()

	select {
	case err := <-opened:
		if !errors.Is(err, paging.ErrIO) || !errors.Is(err, syscall.ENOSPC) {
			t.Errorf("got %v, want ErrIO with ENOSPC", err)
		}
	case <-time.After(20 * time.Second):
		t.Fatal("Open did not return within 20 s")
	}

	s := mustOpenStore(t, cloneFS(t, crashed))
	if got, err := s.Hashes("t/s", 1); err != nil || !slices.Equal(got, testHashes(1, 0, 100)) {
		t.Errorf("got %d hashes, %v; want 100", len(got), err)
	}
	if err := s.Close(); err != nil {
		t.Error(err)
	}
}

// cloneFS copies a file system without its locks.
func cloneFS(t *testing.T, from vfs.FS) vfs.FS {
	t.Helper()
	to := vfs.NewMem()
	if ok, err := vfs.Clone(from, to, "hashes", "hashes"); err != nil || !ok {
		t.Fatalf("Clone = %v, %v; want success", ok, err)
	}
	return to
}

// Repeating an old write leaves later hashes in place. Only different hashes replace the tail.
func TestDelayedBackupWriteDoesNotTruncate(t *testing.T) {
	s, err := Open("names", vfs.NewMem(), nil)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	putAndCheck := func(first uint64, hashes []paging.BlockHash, want []paging.BlockHash) {
		t.Helper()
		if err := s.PutIfChanged("s", 1, first, hashes); err != nil {
			t.Fatal(err)
		}
		if got, err := s.Hashes("s", 1); err != nil || !slices.Equal(got, want) {
			t.Errorf("%d hashes from %d: %d are stored, want %d; %v", len(hashes), first, len(got), len(want), err)
		}
	}

	all := testHashes(1, 0, 2100)
	putAndCheck(0, all[:1000], all[:1000])
	putAndCheck(1000, all[1000:2100], all)
	putAndCheck(1000, all[1000:1001], all)
	putAndCheck(0, all[:1000], all)
	putAndCheck(5, testHashes(2, 5, 6), slices.Concat(all[:5], testHashes(2, 5, 6)))
}
