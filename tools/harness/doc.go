// Package harness starts, monitors and kills the kvtier daemons of the benchmarks, the demo and the
// multi-process tests.
//
// Its subpackages simulate engines (workload), replay traces (replay) and format results (report).
package harness
