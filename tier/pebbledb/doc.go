// Package pebbledb keeps a Pebble database in use on a disk that may be full, fail or
// hang. Pebble by itself ends the process when its log cannot be written, repeats a flush
// that fails for ever, and waits for a disk however long that takes.
//
// Here a write that finds the disk full waits for room. A database whose log or manifest
// cannot be written is given up, and opened again, with all that it acknowledged, once the
// disk takes a write and has room. What cannot be closed is cut off its files and stays in
// memory, some MiB each time; that is bounded.
//
// The caller has locked a directory around that of the database. All methods of a DB may be
// called at the same time from many goroutines.
package pebbledb
