// Package demo implements "kvtier demo".
//
// RunCluster is the default demo. It has two parts, each with its own nodes:
//
//   - A scripted scenario (session.go) follows one prompt through the tiers (tiers.go), migrates a
//     session, and rebalances and drains the cluster with the real commands (operator.go). It does
//     not depend on the trace, so every run shows every capability.
//   - A replay of the trace (cluster.go) measures the saved prefill while nodes are killed.
//
// Both parts only record what they observe. steps.go turns those figures into sentences, and
// decides whether each step happened.
//
// Run is the demo of a single node, and RunLive keeps a cluster under load for the web console.
package demo
