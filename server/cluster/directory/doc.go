// Package directory runs the local replica of the cluster directory, which records nodes,
// namespaces, sessions, plans and claims (block locations).
//
// The state machine is in the state subpackage. This package replicates it with hashicorp/raft:
//
//   - Directory.Read serves possibly stale reads from local memory, so cache lookups never wait for
//     Raft. ReadLatest is linearizable and works only on the leader.
//   - Directory.Propose forwards a command to the leader and retries until its outcome is known.
//   - Claimer keeps this node's claims in sync with what it holds.
//   - The leader manages the set of voters (leader.go), and hands over to a voter that more nodes can
//     reach (partition.go). voterchange.go deals with its loss during a change of voters.
//   - StaleReason reports that the replica is cut off or behind (freshness.go).
//   - A replica whose disk hangs or fails isolates itself and restarts Raft when the disk recovers
//     (diskmonitor.go).
//   - Stored data is verified (stores.go), and replicas compare digests of their state (digest.go).
//     A replica that fails either check is replaced by a new one (rebuild.go).
//   - Recover starts a new cluster from one replica after the quorum is lost.
package directory
