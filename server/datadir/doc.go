// Package datadir manages a node's data directory: its lock, the node identity and the record of
// cluster membership.
package datadir
