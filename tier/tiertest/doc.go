// Package tiertest provides the conformance suite for tier drivers, an in-memory driver, and a
// fault-injecting wrapper.
package tiertest
