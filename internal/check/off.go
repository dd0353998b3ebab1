//go:build !race && !invariants

package check

// Enabled reports whether assertions are compiled in.
const Enabled = false
