// Package e2e tests real daemon processes under load and injected faults. Run it with
// "make test-e2e". The tests use the daemon at $KVTIER_BIN, or build one if it is unset.
package e2e
