package sim

import (
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/tier/policy"
)

// Cluster describes a simulated cluster. Each node has its own cache, and each request is served by
// one node.
type Cluster struct {
	Nodes int // 1 to 1,024
	// DiskCapacity gives each node a second cache of this many blocks, which sees the same accesses.
	DiskCapacity int64
	// Route picks the node that serves a request.
	Route func(request int) int
	// Source picks the node to read a block from, among those that have it. load counts the blocks
	// of this request already assigned to each node. If Source is nil, there is no directory and
	// nodes only use their own cache.
	Source func(holders []int, load []int64) int
	// Pool, if set, makes the nodes share the capacity of their last caches. It needs a Source.
	Pool *Pool
}

// ClusterResult is the result of ReplayCluster.
type ClusterResult struct {
	Result
	LocalHits, RemoteHits int64 // together they equal Hits
	DiskHits              int64 // hits that the source had only on disk
	DiskWrites            int64 // blocks
	Spilled               int64 // blocks handed to peers
}

const maxClusterNodes = 1024

// ReplayCluster is like Replay for a cluster with capacity blocks per node. With a directory, a
// block hits if any node has it. The serving node borrows it, and the source node records a hit
// without knowing the request's length, as it would for a real peer fetch. The directory is always
// up to date. The result is deterministic.
func ReplayCluster(name string, capacity int64, t Trace, c Cluster) (ClusterResult, error) {
	var res ClusterResult
	if c.Nodes < 1 || c.Nodes > maxClusterNodes {
		return res, fmt.Errorf("%d nodes: want 1 to %d", c.Nodes, maxClusterNodes)
	}
	if t.BlockTokens < 1 {
		return res, fmt.Errorf("blocks of %d tokens: want at least 1", t.BlockTokens)
	}

	s := clusterReplay{Cluster: c, trace: t, res: &res, headFirst: policy.HeadFirst(name), load: make([]int64, c.Nodes)}
	for range c.Nodes {
		var n nodeCaches
		for i, blocks := range []int64{capacity, c.DiskCapacity} {
			if i > 0 && blocks == 0 {
				break
			}
			tier, err := newCache(name, blocks)
			if err != nil {
				return res, err
			}
			n = append(n, tier)
		}
		s.nodes = append(s.nodes, n)
	}

	if c.Pool != nil && c.Nodes > 1 {
		var last []*cache
		for _, n := range s.nodes {
			last = append(last, n[len(n)-1])
		}
		s.pool = newPool(*c.Pool, last, t, &res)
		s.pool.inRAM = c.DiskCapacity == 0
	}

	for i := range t.Requests {
		s.serve(c.Route(i), &t.Requests[i])
	}

	for _, n := range s.nodes {
		res.Evicted += n[0].evicted
		if len(n) > 1 {
			res.DiskWrites += n[1].inserted
		}
	}
	return res, nil
}

// nodeCaches holds a simulated node's caches: RAM, and optionally a disk.
type nodeCaches []*cache

// tierOf returns the index of the first cache that has a block, or -1.
func (n nodeCaches) tierOf(block uint64) int {
	return slices.IndexFunc(n, func(c *cache) bool { return c.has(block) })
}

// clusterReplay is the state of one ReplayCluster call.
type clusterReplay struct {
	Cluster
	trace     Trace
	res       *ClusterResult
	headFirst bool // a request's blocks are accessed first to last; see policy.HeadFirst
	nodes     []nodeCaches
	pool      *pool // may be nil

	// Scratch space for the current request.
	load    []int64
	holders []int // nodes that have the block being looked up
	sources []int // source node of each block, or -1
}

// serve replays one request on the given node.
func (s *clusterReplay) serve(node int, request *Request) {
	chain := s.trace.chain(request)
	s.sources = s.sources[:0]
	clear(s.load)
	if s.pool != nil {
		s.pool.startRequest(node, request)
		defer s.pool.spillVictims()
	}

	// Find a source for each block. Only the blocks before the first miss count as hits.
	inPrefix, hits, local := true, int64(0), int64(0)
	for _, block := range chain {
		source := s.findSource(node, block)
		s.sources = append(s.sources, source)
		if source >= 0 {
			s.res.CachedBlocks++
		}

		inPrefix = inPrefix && source >= 0
		if !inPrefix {
			continue
		}

		hits++
		if s.nodes[source].tierOf(block) > 0 {
			s.res.DiskHits++
		}
		if source == node {
			local++
		} else {
			s.load[source]++
		}
	}

	s.res.addRequest(&s.trace, request, chain, hits)
	s.res.LocalHits += local
	s.res.RemoteHits += hits - local

	// Record the hits on the source nodes, which remain the owners. So do those of blocks that are computed again.
	for i := range chain {
		if !s.headFirst {
			i = len(chain) - 1 - i
		}
		if s.sources[i] >= 0 && s.sources[i] != node {
			for _, c := range s.nodes[s.sources[i]] {
				if id, ok := c.ids[chain[i]]; ok {
					c.hit(id, policy.Access{Position: int32(i)})
				}
			}
		}
	}

	s.store(node, chain, int(hits))
}

// store makes the serving node borrow or access each block of the current request.
func (s *clusterReplay) store(node int, chain []uint64, hits int) {
	caches := s.nodes[node]
	isBorrowed := make([]bool, len(chain))
	var borrowed []uint64
	for i, block := range chain {
		isBorrowed[i] = s.sources[i] >= 0 && caches.tierOf(block) < 0 && !caches[0].adopts(block, len(chain))
		if isBorrowed[i] && i < hits {
			borrowed = append(borrowed, block)
		}
	}

	for i := range chain {
		if !s.headFirst {
			i = len(chain) - 1 - i
		}
		if !isBorrowed[i] {
			if s.pool != nil {
				s.pool.noteCopy(node, chain[i])
			}
			for _, c := range caches {
				c.access(chain, i, i > 0 && isBorrowed[i-1])
			}
		}

		// The load precedes the request's writes, which then replace the borrowed copies.
		if i == hits-1 {
			caches.borrow(borrowed, hits)
		}
	}
}

// findSource returns the node to read a block from, or -1.
func (s *clusterReplay) findSource(node int, block uint64) int {
	if s.nodes[node].tierOf(block) >= 0 || s.nodes[node][0].borrowed.resident[block] {
		return node
	}
	if s.Source == nil {
		return -1
	}

	s.holders = s.holders[:0]
	for i, n := range s.nodes {
		if n.tierOf(block) >= 0 {
			s.holders = append(s.holders, i)
		}
	}

	if len(s.holders) == 0 {
		return -1
	}
	return s.Source(s.holders, s.load)
}
