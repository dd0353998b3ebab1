package tracerecord

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

// streamTimeout ends a node's part in a recording whose polls have ceased.
const streamTimeout = 15 * time.Second

// Tap observes the calls of a node's engines while a recording polls it. It is safe for concurrent use.
//
// The Observe methods take calls that the node has validated. They neither wait for the recording nor retain their
// arguments, and do nothing on a nil Tap.
type Tap struct {
	namespaceOf func(paging.NamespaceID) (*paging.Namespace, bool)
	current     atomic.Pointer[stream] // nil between recordings

	mu     sync.Mutex // serializes the polls
	expiry *time.Timer
}

// NewTap returns the Tap for a node. namespaceOf finds its registered namespaces.
func NewTap(namespaceOf func(paging.NamespaceID) (*paging.Namespace, bool)) *Tap {
	return &Tap{namespaceOf: namespaceOf}
}

// Poll implements PeerService.PollTrace. selection is the request's selector, as this node resolves it. It returns
// paging.ErrUnavailable while another recording polls the node.
func (t *Tap) Poll(req *kvtierv1.PollTraceRequest, selection paging.Selection) (*kvtierv1.PollTraceResponse, error) {
	if len(req.GetKey()) != keyBytes {
		return nil, fmt.Errorf("the key has %d bytes, want %d: %w", len(req.GetKey()), keyBytes, paging.ErrInvalid)
	}
	t.mu.Lock()
	defer t.mu.Unlock()

	s := t.current.Load()
	if s != nil && !bytes.Equal(s.key, req.GetKey()) {
		return nil, fmt.Errorf("another trace is being recorded, or was cut off less than %v ago: %w",
			streamTimeout, paging.ErrUnavailable)
	}
	if t.expiry != nil {
		t.expiry.Stop()
	}
	if req.GetStop() {
		t.current.Store(nil)
		return &kvtierv1.PollTraceResponse{}, nil
	}

	if s == nil {
		s = newStream(req.GetKey(), selection)
		t.current.Store(s)
	}
	t.expiry = time.AfterFunc(streamTimeout, func() { t.current.CompareAndSwap(s, nil) })
	return s.read(req)
}

// streamFor returns the stream that records a namespace, or nil.
func (t *Tap) streamFor(id paging.NamespaceID) (*stream, *paging.Namespace) {
	if t == nil {
		return nil, nil
	}
	s := t.current.Load()
	if s == nil {
		return nil, nil
	}
	ns, ok := t.namespaceOf(id)
	if !ok || !s.selection.Matches(id, ns) {
		return nil, nil
	}
	return s, ns
}

// standsForAllRanks reports whether a call is the one that counts among those that the ranks of an engine make for
// the same blocks. As in tier.Traffic, that is the call with the first full-attention part.
func standsForAllRanks(layout *paging.Layout, parts paging.PartSet) bool {
	attention := layout.AllParts().Minus(layout.TrailingParts())
	return parts.IsEmpty() || parts.Has(attention.PartAt(0))
}

// ObserveLookup records a lookup that has found usableBlocks. prompt may be nil. If it has the whole chain, req may
// have no hashes.
func (t *Tap) ObserveLookup(req *tier.FetchRequest, prompt *kvtierv1.Prompt, usableBlocks int) {
	s, ns := t.streamFor(req.Namespace)
	if s == nil || req.SkipHitStats || !standsForAllRanks(&ns.Layout, req.Parts) {
		return
	}
	if prompt.GetTransfer() {
		return // the prefill engine's lookup stands for the request
	}
	if req.Mode != tier.ModePrefix {
		s.countSetLookup()
		return
	}

	c := call{
		id:          req.Namespace,
		ns:          ns,
		first:       req.FirstBlock,
		foundBlocks: req.FirstBlock + usableBlocks,
		resumeData:  prompt.GetResumeData(),
	}
	if preceding := prompt.GetPrecedingHashes(); len(preceding) == req.FirstBlock*paging.HashBytes {
		c.first, c.engineBlocks = 0, min(int(prompt.GetEngineBlocks()), req.FirstBlock)
		for hash := range slices.Chunk(preceding, paging.HashBytes) {
			c.hashes = append(c.hashes, paging.BlockHash(hash))
		}
	}
	c.hashes = append(c.hashes, req.Hashes...)
	if len(c.hashes) > 0 {
		s.noteLookup(paging.BlockID{Namespace: c.id, Hash: c.hashes[0]})
		s.add(c)
	}
}

// ObserveFetch records a fetch that has found usableBlocks, if its client fetches without a lookup.
//
// Any other fetch is only a step of a load. It may repeat for each rank, and have placeholders instead of hashes.
func (t *Tap) ObserveFetch(req *tier.FetchRequest, usableBlocks int) {
	s, ns := t.streamFor(req.Namespace)
	if s == nil || req.SkipHitStats || req.IsTransfer || !standsForAllRanks(&ns.Layout, req.Parts) {
		return
	}

	// The adapters for vLLM and SGLang always look up, but their reports may arrive after their loads.
	name := ns.Layout.EngineLayout
	alwaysLooksUp := strings.HasPrefix(name, "vllm-") || strings.HasPrefix(name, "sglang-")
	isWholeChain := req.Mode == tier.ModePrefix && req.FirstBlock == 0 && len(req.Hashes) > 0
	if alwaysLooksUp || !isWholeChain || s.wasLookedUp(paging.BlockID{Namespace: req.Namespace, Hash: req.Hashes[0]}) {
		return
	}
	s.add(call{id: req.Namespace, ns: ns, hashes: slices.Clone(req.Hashes), foundBlocks: usableBlocks})
}

// ObserveSave records the blocks that an engine is about to write.
func (t *Tap) ObserveSave(req *tier.ReserveRequest) {
	s, ns := t.streamFor(req.Namespace)
	if s == nil || !standsForAllRanks(&ns.Layout, req.Parts) {
		return
	}
	s.add(call{
		id:     req.Namespace,
		ns:     ns,
		first:  req.FirstBlock,
		hashes: slices.Clone(req.Hashes),
		isSave: true,
		parent: req.Parent,
	})
}

// ObserveExclusive records that an exclusive engine uses a namespace.
func (t *Tap) ObserveExclusive(id paging.NamespaceID) {
	if s, _ := t.streamFor(id); s != nil {
		s.noteExclusive(id)
	}
}
