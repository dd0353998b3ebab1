// Package scale measures the metadata of a large node and of a large cluster. Run it with
// "make bench-scale".
package scale
