//go:build !race

package check

// Race reports whether the race detector is compiled in, which slows code down and adds allocations.
const Race = false
