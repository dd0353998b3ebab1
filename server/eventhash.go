package server

import (
	"context"
	"fmt"
	"sync"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/tier"
)

// Routers know blocks by the 64-bit hashes of the engines' KV events. The name of a
// block holds that hash where the engine's digest has 32 bytes: a node finds the names
// among those of the blocks that it has.

// eventNames are the names of this node's blocks by event hash. Few nodes are asked for
// them, and those for every request: they are read from all blocks when somebody asks,
// again when they are old, and forgotten when nobody asks any more.
type eventNames struct {
	mu     sync.Mutex
	names  map[paging.NamespaceID]map[uint64]paging.BlockHash
	made   time.Time
	took   time.Duration // to make them
	asked  time.Time
	making chan struct{} // closed when newer ones are there; nil: none are made
}

const (
	eventNamesFresh = time.Second            // blocks that were stored since are not found
	eventNamesShare = 20                     // making them takes one core for one part in so many of the time, at most
	eventNamesKept  = time.Minute            // without a question
	eventNamesWait  = 250 * time.Millisecond // for newer ones; then the old ones answer, or none
)

// sweep forgets names that nobody asks for.
func (x *eventNames) sweep(now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.names != nil && now.Sub(x.asked) >= eventNamesKept {
		x.names, x.made = nil, time.Time{}
	}
}

// readEventNames returns the names of all blocks that have an event hash.
func (n *node) readEventNames() map[paging.NamespaceID]map[uint64]paging.BlockHash {
	type space struct {
		layout *paging.Layout
		names  map[uint64]paging.BlockHash
	}
	spaces := map[paging.NamespaceID]*space{}
	out := map[paging.NamespaceID]map[uint64]paging.BlockHash{}
	for _, ns := range n.hier.Namespaces() {
		id, names := ns.ID(), map[uint64]paging.BlockHash{}
		spaces[id], out[id] = &space{&ns.Layout, names}, names
	}
	n.hier.HeldBlocks(func(b tier.HeldBlock) {
		if s := spaces[b.ID.Namespace]; s != nil {
			if h, ok := eventHash(s.layout, &b.ID.Hash); ok {
				s.names[h] = b.ID.Hash
			}
		}
	})
	return out
}

// eventHash is the hash by which the events of an engine name a block; false: its
// names do not hold it.
func eventHash(l *paging.Layout, name *paging.BlockHash) (uint64, bool) {
	switch l.HashAlgorithm {
	case paging.HashVLLMSHA256:
		return paging.VLLMEventHash(name[:]), true
	case paging.HashSGLang:
		return uint64(paging.SGLangEventHash(*name)), true
	}
	return 0, false
}

// namesHere finds the names of blocks of this node by their event hashes; the zero
// name where it has none.
func (n *node) namesHere(id paging.NamespaceID, hashes []uint64) []paging.BlockHash {
	x := &n.eventNames
	x.mu.Lock()
	now := time.Now()
	x.asked = now
	if x.making == nil && now.Sub(x.made) >= max(eventNamesFresh, eventNamesShare*x.took) {
		x.making = make(chan struct{})
		n.workers.Go(func() { n.makeEventNames(x.making, now) }) // owner: the node; exits with the names; bound: one
	}
	making := x.making
	x.mu.Unlock()
	if making != nil {
		enough := time.NewTimer(eventNamesWait)
		defer enough.Stop()
		select {
		case <-making:
		case <-enough.C:
		}
	}
	x.mu.Lock()
	of := x.names[id] // never changed once it is made
	x.mu.Unlock()
	names := make([]paging.BlockHash, len(hashes))
	for i, h := range hashes {
		names[i] = of[h]
	}
	return names
}

func (n *node) makeEventNames(done chan struct{}, began time.Time) {
	names := n.readEventNames()
	x := &n.eventNames
	x.mu.Lock()
	defer x.mu.Unlock()
	x.names, x.made, x.making = names, time.Now(), nil
	x.took = x.made.Sub(began)
	close(done)
}

// maxNamesAsked bounds the hashes of one question to another node: the answer is a call's.
const maxNamesAsked = 16384

func (s peerService) ResolveEventHashes(_ context.Context, req *kvtierv1.ResolveEventHashesRequest) (*kvtierv1.ResolveEventHashesResponse, error) {
	if len(req.GetNamespaceId()) != len(paging.NamespaceID{}) || len(req.GetEventHashes()) > maxNamesAsked {
		return nil, fmt.Errorf("malformed namespace ID or too many event hashes: %w", paging.ErrInvalid)
	}
	id := paging.NamespaceID(req.GetNamespaceId())
	if _, ok := s.node.hier.Namespace(id); !ok {
		return nil, paging.ErrUnknownNamespace
	}
	return &kvtierv1.ResolveEventHashesResponse{BlockHashes: paging.PackHashes(s.node.namesHere(id, req.GetEventHashes()))}, nil
}

// namesOfHashes finds names by event hashes on all nodes, up to the first that nobody
// has.
func (n *node) namesOfHashes(ctx context.Context, id paging.NamespaceID, hashes []uint64) []paging.BlockHash {
	names := n.namesHere(id, hashes)
	if n.cluster != nil {
		n.namesElsewhere(ctx, id, hashes, names)
	}
	for i, name := range names {
		if name == (paging.BlockHash{}) {
			return names[:i]
		}
	}
	return names
}

func (n *node) namesElsewhere(ctx context.Context, id paging.NamespaceID, hashes []uint64, names []paging.BlockHash) {
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	var mu sync.Mutex
	var asked sync.WaitGroup
	for _, info := range n.cluster.Members().View().Nodes {
		if info.ID == placement.NodeID(n.identity.node) || !n.cluster.Reachable(info.ID) {
			continue
		}
		asked.Go(func() { // owner: this call; exits with ctx; bound: the nodes of a cluster
			for first := 0; first < len(hashes); first += maxNamesAsked {
				step := hashes[first:min(first+maxNamesAsked, len(hashes))]
				resp, err := n.cluster.Peer(info.ID).ResolveEventHashes(ctx, &kvtierv1.ResolveEventHashesRequest{NamespaceId: id[:], EventHashes: step})
				b := resp.GetBlockHashes()
				if err != nil || len(b) != len(step)*len(paging.BlockHash{}) {
					return
				}
				mu.Lock()
				for i := range step {
					if name := &names[first+i]; *name == (paging.BlockHash{}) {
						copy(name[:], b[i*len(name):])
					}
				}
				mu.Unlock()
			}
		})
	}
	asked.Wait()
}
