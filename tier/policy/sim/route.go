package sim

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// Request routing strategies.
const (
	RouteRandom     = "random"
	RouteRoundRobin = "round-robin"
	// RoutePrefix sends a request to the node that served most of its prompt before, if that is more
	// than half of it. Other requests go to the nodes in turn.
	RoutePrefix = "prefix"
	// RouteRecorded sends a request to the node that its Recording names. It is not among the Routes, because
	// other traces cannot use it.
	RouteRecorded = "recorded"
)

// Routes returns the supported routing strategies.
func Routes() []string { return []string{RouteRandom, RouteRoundRobin, RoutePrefix} }

// NewRoute returns a Cluster.Route for one replay of requests. It fails for an unknown name.
func NewRoute(name string, nodes int, seed uint64, requests []Request) (func(request int) int, error) {
	switch name {
	case RouteRandom:
		random := rand.New(rand.NewPCG(seed, 0))
		return func(int) int { return random.IntN(nodes) }, nil
	case RouteRoundRobin:
		return func(i int) int { return i % nodes }, nil
	case RoutePrefix:
		return prefixRoute(nodes, requests), nil
	case RouteRecorded:
		if !slices.ContainsFunc(requests, func(r Request) bool { return r.Recording == nil }) {
			return func(i int) int { return requests[i].Recording.Node % nodes }, nil
		}
	}
	return nil, fmt.Errorf("route %q: want one of %s", name, strings.Join(Routes(), ", "))
}

// prefixRoute implements RoutePrefix.
func prefixRoute(nodes int, requests []Request) func(request int) int {
	servedBy := map[uint64]int{} // the node that last served each block
	nextNode := 0
	return func(i int) int {
		blocks := requests[i].Blocks

		// Count the leading blocks that were served before.
		matched := slices.IndexFunc(blocks, func(block uint64) bool { _, ok := servedBy[block]; return !ok })
		if matched < 0 {
			matched = len(blocks)
		}

		// A short match is usually a system prompt, which would draw all traffic to one node.
		var node int
		if 2*matched > len(blocks) {
			node = servedBy[blocks[matched-1]]
		} else {
			node, nextNode = nextNode%nodes, nextNode+1
		}

		for _, block := range blocks {
			servedBy[block] = node
		}
		return node
	}
}
