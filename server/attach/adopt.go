package attach

import (
	"fmt"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// An engine with several ranks (worker processes) fetches a prompt once. Its scheduler calls Fetch
// for the whole group and passes the returned adopt token to the ranks. Each rank then adopts the
// fetch: it exchanges the token for a lease on the parts that it reads.

// minTokenTTL is the minimum lifetime of an adopt token. A token alone grants no access to pages,
// so expiring it never takes memory from a reader.
const minTokenTTL = 10 * time.Minute

// sharedPins is a reference-counted set of pinned pages.
type sharedPins struct {
	*tier.PinnedPages
	pool HBM // the HBM tier that holds the pages; nil if they are in RAM
	refs atomic.Int32
}

// ref adds a reference. The new owner must call Release exactly once.
func (s *sharedPins) ref() *sharedPins {
	s.refs.Add(1)
	return s
}

// Release drops one reference, and unpins the pages if it was the last. It reports whether all
// slots stayed valid while they were pinned.
func (s *sharedPins) Release() (intact bool) {
	intact = s.Intact()
	if s.refs.Add(-1) == 0 {
		s.PinnedPages.Release()
	}
	return intact
}

// groupFetch is the result of a scheduler's Fetch, shared with the ranks of its group through an
// adopt token.
//
// The token holds one reference to the pins until every rank has adopted its parts, the scheduler
// releases it, it expires or the group ends. Each adopted lease holds its own reference.
type groupFetch struct {
	pins           *sharedPins
	layout         *paging.Layout
	usableBlocks   int // number of leading blocks that were fetched
	deadline       time.Time
	costPages      int                       // bookkeeping cost, charged against the group's limit
	unadoptedParts map[uint32]paging.PartSet // by rank; guarded by group.mu
}

// anyRank is the only key of groupFetch.unadoptedParts in a group whose members declared no ranks.
const anyRank = ^uint32(0)

// partsByRankLocked returns the subset of parts that each rank reads. A replicated part must be
// adopted by every rank.
func (g *group) partsByRankLocked(l *paging.Layout, parts paging.PartSet) map[uint32]paging.PartSet {
	if len(g.ranks) == 0 {
		return map[uint32]paging.PartSet{anyRank: parts}
	}
	byRank := make(map[uint32]paging.PartSet, len(g.ranks))
	for rank := range g.ranks {
		if subset := l.PartsOfRanks([]uint32{rank}).Intersect(parts); !subset.IsEmpty() {
			byRank[rank] = subset
		}
	}
	return byRank
}

// markAdopted records that ranks have adopted parts. An empty list means all ranks.
func (f *groupFetch) markAdopted(parts paging.PartSet, ranks []uint32) {
	clearParts := func(rank uint32) {
		f.unadoptedParts[rank] = f.unadoptedParts[rank].Minus(parts)
		if f.unadoptedParts[rank].IsEmpty() {
			delete(f.unadoptedParts, rank)
		}
	}

	if _, unranked := f.unadoptedParts[anyRank]; unranked {
		clearParts(anyRank)
		return
	}
	if len(ranks) > 0 {
		for _, rank := range ranks {
			clearParts(rank)
		}
		return
	}

	for rank := range f.unadoptedParts {
		clearParts(rank)
	}
}

// registerFetch stores a group fetch and returns its adopt token.
func (g *group) registerFetch(fetch *groupFetch, parts paging.PartSet) (ID, error) {
	token := randomID()
	g.mu.Lock()
	defer g.mu.Unlock()

	switch {
	case g.fetches == nil:
		return ID{}, fmt.Errorf("the group has ended: %w", paging.ErrUnknownAttachment)
	case len(g.fetches) >= maxAdoptTokens:
		return ID{}, fmt.Errorf("group has reached the limit of %d adopt tokens; adopt or release some: %w",
			maxAdoptTokens, paging.ErrUnavailable)
	}

	// The token keeps the slot table and one entry per rank in memory, so charge for both.
	fetch.unadoptedParts = g.partsByRankLocked(fetch.layout, parts)
	fetch.costPages = len(fetch.pins.Slots) + len(fetch.unadoptedParts)
	if g.costPages+fetch.costPages > maxLeasedPages {
		return ID{}, fmt.Errorf("group's adopt tokens would exceed the limit of %d pages; adopt or release some: %w",
			maxLeasedPages, paging.ErrUnavailable)
	}

	if err := g.quota.acquire(fetch.costPages); err != nil {
		return ID{}, err
	}

	g.costPages += fetch.costPages
	g.fetches[token] = fetch
	return token, nil
}

// acquireFetch returns the fetch for a token, with a new reference to its pins.
func (g *group) acquireFetch(token ID) (*groupFetch, *sharedPins, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	fetch, ok := g.fetches[token]
	if !ok {
		return nil, nil, errUnknownToken
	}
	return fetch, fetch.pins.ref(), nil
}

var errUnknownToken = fmt.Errorf("adopt token was fully adopted, released or has expired: %w", paging.ErrNotFound)

// markAdopted records that ranks now hold leases on parts. The last adoption removes the token and
// drops its reference to the pins.
func (g *group) markAdopted(token ID, parts paging.PartSet, ranks []uint32) {
	g.mu.Lock()
	fetch, ok := g.fetches[token]
	fullyAdopted := false
	if ok {
		fetch.markAdopted(parts, ranks)
		fullyAdopted = len(fetch.unadoptedParts) == 0
		if fullyAdopted {
			g.removeTokenLocked(token, fetch)
		}
	}
	g.mu.Unlock()

	if fullyAdopted {
		fetch.pins.Release()
	}
}

// removeTokenLocked removes a token. The caller must release its pins.
func (g *group) removeTokenLocked(token ID, fetch *groupFetch) {
	delete(g.fetches, token)
	g.quota.release(fetch.costPages)
	g.costPages -= fetch.costPages
}

// releaseToken removes a token and releases its pins. Unknown tokens are ignored.
func (g *group) releaseToken(token ID) {
	g.mu.Lock()
	fetch, ok := g.fetches[token]
	if ok {
		g.removeTokenLocked(token, fetch)
	}
	g.mu.Unlock()
	if ok {
		fetch.pins.Release()
	}
}

// expireTokens releases the tokens whose deadline has passed.
func (g *group) expireTokens(now time.Time) {
	g.mu.Lock()
	var expired []*groupFetch
	for token, fetch := range g.fetches {
		if !now.Before(fetch.deadline) {
			expired = append(expired, fetch)
			g.removeTokenLocked(token, fetch)
		}
	}
	g.mu.Unlock()

	for _, fetch := range expired {
		fetch.pins.Release()
	}
}
