// Package sessions manages sessions: named, append-only chains of blocks, each owned by one node
// for one epoch. A session only names its chain: the blocks are pooled and evicted as if the session
// did not exist, and may be on any node.
//
// The directory holds a small record per session. Every change names the owner, epoch and sequence
// that it expects, so the Raft log alone orders appends, freezes and takeovers.
//
// The block hashes are too large for the directory. Before proposing an append, the owner writes
// them to its hashdb.Store and to a backup node. Any copy can later be verified against the running hash
// in the record. Copies are stored per epoch, so a delayed write from a former owner cannot alter a
// newer epoch.
//
// Each of the following types has its own state and lock, and uses only those listed below it:
//
//   - Service is the API for engines, operators and peers.
//   - reconciler reacts to directory changes and runs periodic maintenance.
//   - hashRepairer restores hashes that a damaged Store has lost.
//   - migrator runs outgoing migrations; package migrate makes the decisions.
//   - hashStore caches, persists, backs up and recovers block hashes.
//   - recordView reads and updates session records.
package sessions
