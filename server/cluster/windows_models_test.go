package cluster_test

import (
	"container/list"
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
)

// This file models the calls of kvtier's vLLM connector, and Mooncake Store below its own connector. The engines have
// no cache of their own, and Gemma's proportions. "make bench-cluster" measures the real connectors.

const (
	windowParts  = 5 // beside one part of full attention, with pages of the same size
	windowTokens = 1024
	stepTokens   = 8192 // the most that an engine computes, and saves, in one step

	// A request that computes longPromptTokens also saves the window that ends questionTokens before its prompt does.
	longPromptTokens = 8192
	questionTokens   = 1024
)

var (
	attentionPart = paging.PartsOf(0)
	hybridParts   = paging.AllParts(1 + windowParts)
)

// loadableBlocks returns the longest possible hit. An engine always computes a prompt's last token.
func (p prompt) loadableBlocks(blockTokens int) int { return (p.tokens - 1) / blockTokens }

// isInWindow reports whether a block is among the last windowBlocks of a prefix with one of the given lengths.
func isInWindow(block, windowBlocks int, ends []int) bool {
	return slices.ContainsFunc(ends, func(end int) bool { return end-windowBlocks <= block && block < end })
}

// useGemmaLayout adds the windows to the default namespace of a cluster that has not started yet.
func (tc *testCluster) useGemmaLayout(blockTokens int) {
	layout := &tc.Namespace.Layout
	layout.BlockTokens = uint32(blockTokens)
	for i := range windowParts {
		layout.Parts = append(layout.Parts, paging.Part{
			Name:          fmt.Sprint("window", i),
			PageBytes:     pageBytes,
			BlocksPerPage: 1,
			LastBlocks:    uint32(windowTokens / blockTokens),
		})
	}
	tc.NamespaceID = tc.Namespace.ID()
}

// connectorModel makes the calls of the vLLM connector on one node.
type connectorModel struct {
	node             *testNode
	blockTokens      int
	savesEveryWindow bool // as an adapter does that cannot tell where a request resumes
	savedPages       int
}

// serve loads a prompt's longest stored prefix, saves the rest and the reply, and returns the blocks that hit.
func (c *connectorModel) serve(p prompt) (hit int) {
	loadable := p.loadableBlocks(c.blockTokens)
	attentionEnd := c.lookUp(p.hashes[:loadable], attentionPart)
	matched := c.lookUp(p.hashes[:loadable], hybridParts)
	hit = c.load(p.hashes[:matched])

	// Windows are saved where a later request can resume. Attention pages beyond the match reveal a branch point.
	promptEnd := p.tokens / c.blockTokens
	ends := []int{loadable, promptEnd, len(p.hashes)}
	if attentionEnd > matched {
		ends = append(ends, attentionEnd)
	}
	if p.tokens-hit*c.blockTokens >= longPromptTokens {
		ends = append(ends, (p.tokens-questionTokens)/c.blockTokens)
	}

	c.save(p.hashes[:promptEnd], hit, ends)
	c.save(p.hashes, promptEnd, ends)
	return hit
}

func (c *connectorModel) lookUp(hashes []paging.BlockHash, parts paging.PartSet) int {
	if len(hashes) == 0 {
		return 0
	}

	// Only the lookup of all parts is counted as a request.
	req := tier.FetchRequest{Namespace: c.node.tc.NamespaceID, Hashes: hashes, Parts: parts}
	req.SkipHitStats = parts != hybridParts
	req.HasSlidingWindows = true
	found, err := c.node.Tiers.Lookup(req)
	if err != nil {
		c.node.tc.T.Fatal(err)
	}
	return found.UsableBlocks
}

// load fetches what is in the node's RAM, then the other attention pages, and then the window. It returns the length
// of the prefix, or 0 if a page is missing.
func (c *connectorModel) load(hashes []paging.BlockHash) int {
	if len(hashes) == 0 {
		return 0
	}

	resident := c.fetch(tier.FetchRequest{Hashes: hashes, Parts: hybridParts, ResidentOnly: true})
	for _, parts := range []paging.PartSet{attentionPart, hybridParts.Minus(attentionPart)} {
		for next := resident; next < len(hashes); {
			got := c.fetch(tier.FetchRequest{Hashes: hashes[next:], FirstBlock: next, Parts: parts})
			if got == 0 {
				return 0
			}
			next += got
		}
	}
	return len(hashes)
}

func (c *connectorModel) fetch(req tier.FetchRequest) int {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	req.Namespace, req.Chunked = c.node.tc.NamespaceID, true
	pinned, err := c.node.Tiers.Fetch(ctx, req)
	if err != nil {
		c.node.tc.T.Fatal(err)
	}
	defer pinned.Release()
	return pinned.UsableBlocks
}

// save stores the blocks from first on, with the windows of the prefixes whose lengths are in ends.
func (c *connectorModel) save(hashes []paging.BlockHash, first int, ends []int) {
	savedWindow := windowTokens/c.blockTokens + 1 // a spot check loads one block fewer
	partsOf := func(block int) paging.PartSet {
		if c.savesEveryWindow || isInWindow(block, savedWindow, ends) {
			return hybridParts
		}
		return attentionPart
	}

	// A reservation has blocks of one step, all with the same parts.
	for first < len(hashes) {
		parts, end := partsOf(first), first+1
		stepEnd := min(first+stepTokens/c.blockTokens, len(hashes))
		for end < stepEnd && partsOf(end) == parts {
			end++
		}

		req := tier.ReserveRequest{Hashes: hashes[first:end], FirstBlock: first, Parts: parts}
		if first > 0 {
			req.Parent = hashes[first-1]
		}
		c.node.Save(req, clustertest.Page)
		c.savedPages += len(req.Hashes) * parts.Len()
		first = end
		time.Sleep(time.Millisecond) // spills run between the steps
	}
}

// mooncakeModel is one LRU cache for all servers, which loses no space to a watermark. Windows are saved at the ends
// of prompts and replies and at branch points, and a lookup renews every stored page of its prompt.
type mooncakeModel struct {
	blockTokens int
	freePages   int
	order       list.List // of mooncakeKey, the least recently used first
	stored      map[mooncakeKey]*list.Element
}

// mooncakeKey names a block's attention page, or all of its window pages.
type mooncakeKey struct {
	hash     paging.BlockHash
	isWindow bool
}

func (k mooncakeKey) pages() int {
	if k.isWindow {
		return windowParts
	}
	return 1
}

// serve is like that of connectorModel.
func (m *mooncakeModel) serve(p prompt) (hit int) {
	loadable, window := p.loadableBlocks(m.blockTokens), windowTokens/m.blockTokens
	lacksWindow := func(hash paging.BlockHash) bool { return m.stored[mooncakeKey{hash: hash, isWindow: true}] == nil }

	attentionEnd := 0
	for attentionEnd < loadable && m.stored[mooncakeKey{hash: p.hashes[attentionEnd]}] != nil {
		attentionEnd++
	}
	hit = attentionEnd
	for slices.ContainsFunc(p.hashes[max(hit-window, 0):hit], lacksWindow) {
		hit--
	}

	// The first block is used last, so that a chain is evicted from its end.
	ends := []int{attentionEnd, loadable, len(p.hashes)}
	for block, hash := range slices.Backward(p.hashes) {
		savesWindow := block >= hit && isInWindow(block, window, ends)
		if savesWindow || !lacksWindow(hash) {
			m.use(mooncakeKey{hash: hash, isWindow: true})
		}
		m.use(mooncakeKey{hash: hash})
	}

	for m.freePages < 0 {
		victim, _ := m.order.Remove(m.order.Front()).(mooncakeKey)
		delete(m.stored, victim)
		m.freePages += victim.pages()
	}
	return hit
}

// use renews a key, or stores it.
func (m *mooncakeModel) use(key mooncakeKey) {
	if element := m.stored[key]; element != nil {
		m.order.MoveToBack(element)
		return
	}
	m.stored[key] = m.order.PushBack(key)
	m.freePages -= key.pages()
}
