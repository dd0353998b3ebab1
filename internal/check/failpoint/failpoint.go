// Package failpoint selects the bugs that a negative control injects. A negative control proves
// that a test or benchmark can detect the fault that it reports as absent.
//
// Production code never imports this package. "make test-failpoints" compiles patched copies of the
// sources, which the overlay command generates; overlay/patches.go lists the failpoints. They are
// enabled by Set or by a comma-separated list in KVTIER_FAILPOINTS.
//
// All functions are safe for concurrent use.
package failpoint

import (
	"os"
	"slices"
	"strings"
	"sync/atomic"
)

var enabled atomic.Pointer[[]string]

func init() { Set(strings.Split(os.Getenv("KVTIER_FAILPOINTS"), ",")...) }

// On reports whether the named failpoint is enabled.
func On(name string) bool { return slices.Contains(*enabled.Load(), name) }

// Set enables the named failpoints and disables all others.
func Set(names ...string) { enabled.Store(&names) }
