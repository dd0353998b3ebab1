// Package report collects latencies and formats benchmark results.
package report
