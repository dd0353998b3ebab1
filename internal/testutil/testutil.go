// Package testutil provides the polling, seeding and test data helpers shared by kvtier's tests.
package testutil

import (
	"flag"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/loopback"
)

// hangTimeout is long enough that only a hung test reaches it, even on a busy machine.
const hangTimeout = time.Minute

// Eventually polls cond until it is true, and fails the test if that never happens.
func Eventually(t testing.TB, what string, cond func() bool) {
	t.Helper()
	EventuallyWithin(t, hangTimeout, what, cond)
}

// EventuallyWithin is Eventually with an explicit timeout. It returns the time waited. Tight
// timeouts are only meaningful in fake time (testing/synctest).
func EventuallyWithin(t testing.TB, timeout time.Duration, what string, cond func() bool) time.Duration {
	t.Helper()
	start := time.Now()
	for !cond() {
		waited := time.Since(start)
		if waited > timeout {
			t.Fatalf("timed out after %v waiting for: %s", timeout, what)
		}
		time.Sleep(min(time.Millisecond+waited/50, 10*time.Millisecond))
	}
	return time.Since(start)
}

// Seed returns KVTIER_SEED, or a random seed if it is unset or 0. A failing test logs its seed.
func Seed(t testing.TB) uint64 {
	seed, err := strconv.ParseUint(os.Getenv("KVTIER_SEED"), 10, 64)
	if err != nil || seed == 0 {
		seed = rand.Uint64N(1<<62) + 1
	}
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("reproduce with KVTIER_SEED=%d", seed)
		}
	})
	return seed
}

// Short reports whether to leave out long tests and cases. It replaces testing.Short, so that a plain "go test ./..."
// ends within Go's default timeout. LONG_TESTS=1 or KVTIER_TORTURE asks for a long run, and -short overrides both.
func Short() bool {
	wantsLong := os.Getenv("LONG_TESTS") == "1" || os.Getenv("KVTIER_TORTURE") != ""
	return testing.Short() || !wantsLong //nolint:forbidigo // the only use
}

// SkipIfShort leaves a test that takes seconds of CPU time to "make test-e2e".
func SkipIfShort(t testing.TB) {
	t.Helper()
	if Short() {
		t.Skip("a long test: needs LONG_TESTS=1, without -short")
	}
}

// StudyCases returns the cases to run of a study of hit rates. "make bench-studies" sets STUDIES=1, and gets them all.
// The test suites get only the first, which guards against regressions.
func StudyCases[Case any](cases []Case) []Case {
	if os.Getenv("STUDIES") == "1" {
		return cases
	}
	return cases[:1]
}

// TuneForFakeTime saves CPU time in a short run of a package that simulates clusters. Call it from TestMain.
//
// Goroutines in fake time mostly wake each other in turn, so further threads only spin, and their messages are
// short-lived garbage. The long run keeps all threads, to find the bugs that need them.
func TuneForFakeTime() {
	flag.Parse()
	if !Short() {
		return
	}
	runtime.GOMAXPROCS(1)
	debug.SetGCPercent(300)

	// A test in fake time never leaves the thread idle, so parallel tests only take turns on it. They multiply the
	// heap and evict each other's data from the CPU's caches.
	if err := flag.Set("test.parallel", "1"); err != nil {
		panic(err)
	}
}

// Rounds returns the number of rounds for a randomized test: short in a short run, otherwise full
// times KVTIER_TORTURE, if that is set.
func Rounds(short, full int) int {
	if Short() {
		return short
	}
	if factor, err := strconv.Atoi(os.Getenv("KVTIER_TORTURE")); err == nil && factor > 0 {
		return full * factor
	}
	return full
}

// PublicTrace returns the path of a public trace in the directory KVTIER_TRACES, which is absolute
// or relative to the repository's root. It skips the test if the variable is unset.
func PublicTrace(t testing.TB, name string) string {
	t.Helper()
	dir := os.Getenv("KVTIER_TRACES")
	if dir == "" {
		t.Skipf("KVTIER_TRACES is unset; set it to a directory with %s (see docs/benchmark-methods.md)", name)
	}
	if filepath.IsAbs(dir) {
		return filepath.Join(dir, name)
	}

	// A test runs in the directory of its package.
	root, err := os.Getwd()
	if err != nil {
		t.Fatal(err)
	}
	for ; root != "/"; root = filepath.Dir(root) {
		if _, err := os.Stat(filepath.Join(root, "go.mod")); err == nil {
			break
		}
	}
	return filepath.Join(root, dir, name)
}

// ReserveAddress returns a loopback host:port that no other socket gets until the test ends, even
// while no server listens on it.
func ReserveAddress(t testing.TB) string {
	t.Helper()
	port, err := loopback.Reserve()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(port.Close)
	return port.Address.String()
}
