// Package formation gets a node into its cluster.
//
//   - A [Joiner] holds what every member needs to contact its peers, and runs the checks of a restart.
//   - A [Formation] finds or creates the cluster of a node that has never been in one.
//   - [RecoverCluster] makes a stopped node the only voter of a new cluster, after the quorum is lost.
//   - [MissedRecovery] notices that such a recovery has happened without this node.
//
// Package server starts the member's components once this package has found the cluster.
package formation
