// Package demo implements "kvtier demo", which replays a workload while killing nodes, or keeps
// a cluster under load for the web console.
package demo
