// Package check provides assertions for internal invariants. They panic if the race or the
// invariants build tag is set, and compile to nothing otherwise.
//
// Bad input from a disk, the network, another process or a caller must be reported as an error,
// never asserted.
package check

import "fmt"

// That panics with the formatted message if ok is false. Guard it with `if check.Enabled` on hot
// paths and wherever the arguments are expensive to evaluate.
func That(ok bool, format string, args ...any) {
	if Enabled && !ok {
		panic("broken invariant: " + fmt.Sprintf(format, args...))
	}
}
