package attach

import (
	"crypto/subtle"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/auth"
)

// maxAdoptTokens limits a group's outstanding tokens. An engine needs one per request that is
// scheduled but not yet read.
const maxAdoptTokens = 16384

// groupKey identifies a group. Names are scoped to a tenant.
type groupKey struct{ tenant, name string }

// group is the set of attachments that make up one engine: its scheduler and its ranks (worker
// processes). The members share fetches through adopt tokens; see groupFetch. A group ends when its
// last member detaches, after which the name can be reused with a different secret.
type group struct {
	key    groupKey
	secret []byte

	mu        sync.Mutex
	members   int                // attachments with an open stream
	ranks     map[uint32]int     // number of members that declared each rank
	fetches   map[ID]*groupFetch // by adopt token; nil once the group has ended
	costPages int                // total bookkeeping cost of the adopt tokens
	quota     pageQuota
}

// groupTable holds the groups of a node.
type groupTable struct {
	pageLimiter *auth.FairLimiter // node-wide limit on pages in leases and adopt tokens

	mu    sync.Mutex
	byKey map[groupKey]*group
}

// join adds a member, creating the group if needed. It returns paging.ErrDenied for a wrong secret.
func (gs *groupTable) join(key groupKey, secret []byte, ranks []uint32) (*group, error) {
	gs.mu.Lock()
	defer gs.mu.Unlock()

	// The first member sets the secret, and later members must know it.
	g := gs.byKey[key]
	if g == nil {
		g = &group{
			key:     key,
			secret:  append([]byte(nil), secret...),
			ranks:   map[uint32]int{},
			fetches: map[ID]*groupFetch{},
			quota:   pageQuota{gs.pageLimiter, key.tenant},
		}
		if gs.byKey == nil {
			gs.byKey = map[groupKey]*group{}
		}
		gs.byKey[key] = g
	}

	if subtle.ConstantTimeCompare(g.secret, secret) != 1 {
		return nil, fmt.Errorf("wrong secret for group %q: %w", key.name, paging.ErrDenied)
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	// Several members may declare the same rank, so only new ranks count against the limit.
	newRanks := slices.DeleteFunc(slices.Clone(ranks), func(r uint32) bool { return g.ranks[r] > 0 })
	if len(g.ranks)+len(newRanks) > wire.MaxRanks {
		return nil, fmt.Errorf("group %q has %d ranks; adding %d would exceed the limit of %d: %w",
			key.name, len(g.ranks), len(newRanks), wire.MaxRanks, paging.ErrInvalid)
	}

	g.members++
	for _, r := range ranks {
		g.ranks[r]++
	}
	return g, nil
}

// leave removes a member. When the last one leaves, the group's adopt tokens are released.
func (gs *groupTable) leave(g *group, ranks []uint32) {
	gs.mu.Lock()
	g.mu.Lock()
	g.members--
	for _, r := range ranks {
		g.ranks[r]--
		if g.ranks[r] == 0 {
			delete(g.ranks, r)
		}
	}

	// Take the tokens under the locks, and unpin their pages afterwards.
	var endedFetches []*groupFetch
	if g.members == 0 {
		delete(gs.byKey, g.key)
		for _, fetch := range g.fetches {
			endedFetches = append(endedFetches, fetch)
		}
		g.fetches = nil
		g.quota.release(g.costPages)
	}
	g.mu.Unlock()
	gs.mu.Unlock()

	for _, fetch := range endedFetches {
		fetch.pins.Release()
	}
}

// parts returns the parts used by the group's ranks on this node, or all parts if no member
// declared ranks.
func (g *group) parts(l *paging.Layout) paging.PartSet {
	g.mu.Lock()
	defer g.mu.Unlock()
	return l.PartsOfRanks(slices.Sorted(maps.Keys(g.ranks)))
}

// tokenCount returns the number of outstanding adopt tokens.
func (g *group) tokenCount() int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return len(g.fetches)
}

// all returns the groups in unspecified order.
func (gs *groupTable) all() []*group {
	gs.mu.Lock()
	defer gs.mu.Unlock()
	out := make([]*group, 0, len(gs.byKey))
	for _, g := range gs.byKey {
		out = append(out, g)
	}
	return out
}
