// Package replay sends the requests of a trace to real nodes, as engines would, and verifies every page
// that they serve. It can kill nodes along the way.
package replay
