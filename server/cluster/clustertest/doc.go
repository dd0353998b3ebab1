// Package clustertest runs whole clusters in one process and in fake time (testing/synctest). It
// provides a network with fault injection, simulated gossip, in-memory Raft storage, and a harness
// that starts, crashes and restarts nodes.
package clustertest
