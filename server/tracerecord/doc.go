// Package tracerecord records the requests that engines look up in a cluster, for capacity planning.
//
// The node that the operator has called runs the recording (record.go). It draws a random key, and polls every node
// with it, including itself. While it is polled, a node's Tap queues the engines' calls (tap.go), and replaces their
// block hashes by digests under that key (stream.go). So equal blocks have equal digests on all nodes, but only
// within one tenant and one recording. The recording node merges the calls by time, and replaces the digests by
// sequence numbers (numbers.go). Neither the key nor a digest is written to disk or returned to the operator.
//
// One request causes many calls. It is recorded from its one counted lookup, which also names the blocks that the
// engine has in its own cache. Saves are observed too, because a reply takes space although no lookup names it.
package tracerecord
