// Package pebbledb keeps a Pebble database usable on a disk that may fill up, fail or hang. On its
// own, Pebble exits the process when it cannot write its log, retries failed flushes forever, and
// never times out.
//
// With this wrapper, writes to a full disk wait for space. An instance that cannot write its log or
// manifest is abandoned, and the database is reopened with all acknowledged writes once the disk
// recovers. An abandoned instance cannot be closed, so it is leaked. It is also fenced, which
// means that all its further file writes block forever. The number of such leaks is bounded.
//
// The caller must hold a lock on an enclosing directory. A DB is safe for concurrent use.
package pebbledb
