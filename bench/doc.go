// Package bench implements the benchmarks behind "kvtier-bench".
//
// Every benchmark follows three rules. Page contents derive from the page's identity, so the reader
// detects any mix-up. Hits count only after the client has verified them. A measurement alternates
// with its baseline within one run, so that both see the same machine load.
//
// Benchmarks run daemons as child processes, and stop them and remove their files even if the
// context is canceled. Types are not safe for concurrent use unless documented otherwise.
//
// Package baseline has the reference measurements, and tools/harness runs the nodes and their load.
package bench
