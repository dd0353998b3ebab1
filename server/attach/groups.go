package attach

import (
	"crypto/subtle"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/wire"
)

// groupKey identifies a group. Names are scoped to a tenant.
type groupKey struct{ tenant, name string }

// group is the set of attachments that make up one engine: its scheduler and its ranks (worker
// processes). Its ranks decide which parts make a block complete, and to which devices the
// scheduler's prefetches go. A group ends when its last member detaches, after which the name can
// be reused with a different secret.
type group struct {
	key    groupKey
	secret []byte

	mu      sync.Mutex
	members int            // attachments with an open stream
	ranks   map[uint32]int // number of members that declared each rank
}

// groupTable holds the groups of a node.
type groupTable struct {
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
			key:    key,
			secret: append([]byte(nil), secret...),
			ranks:  map[uint32]int{},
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

// leave removes a member. The group ends when the last one leaves.
func (gs *groupTable) leave(g *group, ranks []uint32) {
	gs.mu.Lock()
	defer gs.mu.Unlock()
	g.mu.Lock()
	defer g.mu.Unlock()

	g.members--
	for _, r := range ranks {
		g.ranks[r]--
		if g.ranks[r] == 0 {
			delete(g.ranks, r)
		}
	}
	if g.members == 0 {
		delete(gs.byKey, g.key)
	}
}

// parts returns the parts used by the group's ranks on this node, or all parts if no member
// declared ranks.
func (g *group) parts(l *paging.Layout) paging.PartSet {
	g.mu.Lock()
	defer g.mu.Unlock()
	return l.PartsOfRanks(slices.Sorted(maps.Keys(g.ranks)))
}
