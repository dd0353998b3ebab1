// Package topology decides about the nodes of a cluster: which are up, which vote in Raft, and which is the
// source of a page.
//
// Everything here is a pure function of its arguments, without goroutines, clocks or I/O, so any
// server package may import it.
package topology
