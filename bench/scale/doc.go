// Package scale measures the metadata of a large node and of a large cluster. Run it with
// "make bench-scale"; docs/benchmarks.md has the results.
package scale
