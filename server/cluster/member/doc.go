// Package member runs gossip (hashicorp/memberlist) and publishes immutable views of the cluster. A
// view is only a hint about which nodes are alive and where.
//
// Gossip is labelled with the cluster's UUID and optionally encrypted; other packets are counted
// and dropped. A node's gossip name is its ID, which survives restarts and address changes. The
// highest incarnation wins.
//
// memberlist invokes callbacks under its own lock, so they only record the change and wake the
// goroutine that builds the next view.
package member
