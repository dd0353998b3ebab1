// Package admin implements the AdminService, which operators use to inspect nodes and blocks, drain
// and rebalance the cluster, and back up the cluster's Raft-replicated directory.
package admin
