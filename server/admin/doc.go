// Package admin implements the AdminService, which operators use to inspect nodes and blocks, drain
// and rebalance the cluster, and back up the directory.
package admin
