package server

import (
	"fmt"
	"math/bits"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/rpc"
	"github.com/kvtier/kvtier/tier"
)

// minTokenLife is the least time that an adopt token lives: long enough for any
// worker that still wants the decision. Nobody reads pages by a token alone, so
// that its end by time takes no memory from a reader.
const minTokenLife = 10 * time.Minute

// sharedHold is a hold with several owners: the pages go back with the last.
type sharedHold struct {
	*tier.PinnedPages
	owners atomic.Int32
}

// share makes one more owner, who releases once.
func (s *sharedHold) share() *sharedHold {
	s.owners.Add(1)
	return s
}

// Release ends one owner's share.
func (s *sharedHold) Release() (intact bool) {
	intact = s.Intact()
	if s.owners.Add(-1) == 0 {
		s.PinnedPages.Release()
	}
	return intact
}

// decision is what a scheduler's Fetch decided for its group. The token owns one
// share of the pins until every reader of the group has adopted its parts, the
// scheduler drops it, its time is over, or the group ends; each adoption owns
// another until it is released.
type decision struct {
	pins      *sharedHold
	namespace paging.NamespaceID
	layout    *paging.Layout
	first     int // position of the first block
	usable    int
	deadline  time.Time
	pages     int                       // that its lease and its readers cost: for the bound of the group
	left      map[uint32]paging.PartSet // by rank, what it has not adopted yet; guarded by the group's mu
}

// anyRank stands for whoever adopts, where no member of a group named its ranks.
const anyRank = ^uint32(0)

// readersLocked is what each rank in the group reads of the parts. A part that all ranks
// read is adopted by each of them.
func (g *group) readersLocked(l *paging.Layout, parts paging.PartSet) map[uint32]paging.PartSet {
	if len(g.ranks) == 0 {
		return map[uint32]paging.PartSet{anyRank: parts}
	}
	left := make(map[uint32]paging.PartSet, len(g.ranks))
	for rank := range g.ranks {
		if of := l.PartsOfRanks([]uint32{rank}) & parts; of != 0 {
			left[rank] = of
		}
	}
	return left
}

// adopted takes out who has adopted: the ranks of one member, or with none named
// all ranks.
func (d *decision) adopted(parts paging.PartSet, ranks []uint32) {
	take := func(rank uint32) {
		if d.left[rank] &^= parts; d.left[rank] == 0 {
			delete(d.left, rank)
		}
	}
	if _, any := d.left[anyRank]; any {
		take(anyRank)
		return
	}
	if len(ranks) > 0 {
		for _, rank := range ranks {
			take(rank)
		}
		return
	}
	for rank := range d.left {
		take(rank)
	}
}

// decide pins a decision for the group and returns its token.
func (g *group) decide(d *decision, parts paging.PartSet) (rpc.ID, error) {
	token := randomID()
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.decisions == nil:
		return rpc.ID{}, fmt.Errorf("the group has ended: %w", paging.ErrUnknownAttachment)
	case len(g.decisions) >= maxDecisions:
		return rpc.ID{}, fmt.Errorf("the group has %d adopt tokens, the most at once: adopt or release some: %w", maxDecisions, paging.ErrUnavailable)
	}
	d.left = g.readersLocked(d.layout, parts)
	d.pages = len(d.pins.Slots) + len(d.left)
	if g.pages+d.pages > maxLeasedPages {
		return rpc.ID{}, fmt.Errorf("the adopt tokens of the group hold %d pages, the most at once: adopt or release some: %w", maxLeasedPages, paging.ErrUnavailable)
	}
	if err := g.books.take(d.pages); err != nil {
		return rpc.ID{}, err
	}
	g.pages += d.pages
	g.decisions[token] = d
	return token, nil
}

// take is the decision of a token, with a share of its pins.
func (g *group) take(token rpc.ID) (*decision, *sharedHold, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	d, ok := g.decisions[token]
	if !ok {
		return nil, nil, errToken()
	}
	return d, d.pins.share(), nil
}

func errToken() error {
	return fmt.Errorf("adopt token: its decision was adopted by all, dropped, or is too old: %w", paging.ErrNotFound)
}

// adopted notes who has a lease on parts of the decision; the last reader's ends the token.
func (g *group) adopted(token rpc.ID, parts paging.PartSet, ranks []uint32) {
	g.mu.Lock()
	d, ok := g.decisions[token]
	if ok {
		d.adopted(parts, ranks)
		if ok = len(d.left) == 0; ok {
			g.forgetLocked(token, d)
		}
	}
	g.mu.Unlock()
	if ok {
		d.pins.Release()
	}
}

// forgetLocked takes a token out, whose pins the caller releases.
func (g *group) forgetLocked(token rpc.ID, d *decision) {
	delete(g.decisions, token)
	g.books.give(d.pages)
	g.pages -= d.pages
}

// drop ends a token. One that is not known is success.
func (g *group) drop(token rpc.ID) {
	g.mu.Lock()
	d, ok := g.decisions[token]
	if ok {
		g.forgetLocked(token, d)
	}
	g.mu.Unlock()
	if ok {
		d.pins.Release()
	}
}

// sweep ends the tokens whose time is over.
func (g *group) sweep(now time.Time) (ended int) {
	g.mu.Lock()
	var old []*decision
	for token, d := range g.decisions {
		if !now.Before(d.deadline) {
			old = append(old, d)
			g.forgetLocked(token, d)
		}
	}
	g.mu.Unlock()
	for _, d := range old {
		d.pins.Release()
	}
	return len(old)
}

// appendColumns packs the slots of the parts asked for out of rows that hold
// those of all parts.
func appendColumns(dst []byte, slots []paging.Slot, all, parts paging.PartSet) []byte {
	columns := all.Len()
	if columns == 0 {
		return dst
	}
	for row := 0; row < len(slots); row += columns {
		column := 0
		for s := all; s != 0; s &= s - 1 {
			if parts.Has(bits.TrailingZeros64(uint64(s))) {
				dst = paging.AppendSlot(dst, slots[row+column])
			}
			column++
		}
	}
	return dst
}
