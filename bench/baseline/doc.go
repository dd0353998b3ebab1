// Package baseline implements the references that benchmarks compare kvtier with: a raw O_DIRECT
// file, a checksummed TCP copy and iperf3.
package baseline
