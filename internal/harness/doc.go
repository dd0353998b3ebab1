// Package harness starts, monitors and kills the kvtier daemons that benchmarks run against.
package harness
