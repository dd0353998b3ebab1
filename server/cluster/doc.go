// Package cluster connects a node's local tiers to the rest of the cluster.
//
// Node implements tier.Peers: on a local miss, it looks the blocks up in its directory replica and
// fetches them through the transport. In the other direction, it publishes claims (block location
// records) for local blocks and serves their pages to peers.
//
// Claims are only hints. A peer that turns out not to have a block is briefly skipped for that
// block (hints.go), and a node that is repeatedly asked for a block it lacks reconciles its claims
// with its inventory.
//
// Background goroutines publish claims, offer blocks to peers ahead of their eviction (pool.go), verify
// pages reported as corrupt, probe the links to other nodes (links.go), watch for duplicate node IDs and
// run periodic maintenance. Close waits for them.
package cluster
