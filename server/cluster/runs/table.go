package runs

import (
	"iter"
	"maps"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/claimset"
)

// TableBytesPerBlock is the most memory that a Table needs per block, which is when each is a run of its own
// and has lost its parent. Full runs need about a third of it.
const TableBytesPerBlock = 272

// Block is a block that a holder stores.
type Block struct {
	Key    ids.BlockKey
	Parent ids.BlockKey // zero if unknown
	Parts  paging.PartSet
	Rank   claimset.Rank // includes its position
	Mark   uint32        // any value; see Table.Mark
}

// Table cuts a holder's blocks into runs, whatever the order in which they come and go. A block
// shares a run with its parent unless paging.StartsRun, their parts differ, or the parent has other
// children. Each run has a claim under its first block.
//
// A Table is not safe for concurrent use.
type Table struct {
	blocks    map[ids.BlockKey]member
	followers map[ids.BlockKey]followers // by the parent of their first block
	runs      []*run                     // by ID
	freeIDs   []uint32
	changed   map[ids.BlockKey]struct{} // see TakeChanged
}

// member is a block's entry. It has no pointers, so the garbage collector does not scan the map.
type member struct{ run, mark uint32 }

// followers are the runs that continue a block. Only a single one ever needs to be found, so they are
// represented by the XOR of their IDs.
type followers struct{ count, ids uint32 }

type run struct {
	id     uint32
	keys   []ids.BlockKey
	parent ids.BlockKey // of keys[0], or zero; the last block of its run if it is stored
	parts  paging.PartSet
	rank   claimset.Rank // the latest use of any block, and the position of the first
}

func (r *run) last() ids.BlockKey { return r.keys[len(r.keys)-1] }

// NewTable returns an empty table.
func NewTable() *Table {
	return &Table{
		blocks:    map[ids.BlockKey]member{},
		followers: map[ids.BlockKey]followers{},
		changed:   map[ids.BlockKey]struct{}{},
	}
}

// Put adds or updates a block, or removes it if it has no parts. A block keeps its known parent if b
// names none. Put reports whether all that changed is a later last use of the block's run.
func (t *Table) Put(b Block) (isReused bool) {
	if r, i := t.find(b.Key); r != nil {
		parent := r.parent
		if i > 0 {
			parent = r.keys[i-1]
		}
		if b.Parent == (ids.BlockKey{}) {
			b.Parent = parent
		}

		if b.Parts == r.parts && b.Parent == parent && b.Rank.Position == r.rank.Position+uint32(i) {
			t.blocks[b.Key] = member{r.id, b.Mark}
			isReused = b.Rank.LastUsed > r.rank.LastUsed
			r.rank = r.rank.UsedAt(b.Rank)
			return isReused
		}
		t.remove(b.Key)
	}
	if b.Parts.IsEmpty() {
		return false
	}

	// Add the block as a run of its own, which ends its parent's run, and then join what fits.
	t.cutAfter(b.Parent)
	r := t.newRun(&run{keys: []ids.BlockKey{b.Key}, parent: b.Parent, parts: b.Parts, rank: b.Rank})
	t.blocks[b.Key] = member{r.id, b.Mark}
	t.joinAfter(b.Parent)
	t.joinAfter(b.Key)
	return false
}

// remove deletes a block that is in the table.
func (t *Table) remove(k ids.BlockKey) {
	t.cutAfter(k)
	if r, i := t.find(k); i > 0 {
		t.cutAfter(r.keys[i-1])
	}

	r, _ := t.find(k)
	t.deleteRun(r)
	delete(t.blocks, k)
	t.joinAfter(r.parent) // a branch may have ended
}

// find returns a block's run and its index there, or nil.
func (t *Table) find(k ids.BlockKey) (*run, int) {
	m, ok := t.blocks[k]
	if !ok {
		return nil, 0
	}
	return t.runs[m.run], slices.Index(t.runs[m.run].keys, k)
}

// onlyFollower returns the run that continues block k, or nil if there are none or several.
func (t *Table) onlyFollower(k ids.BlockKey) *run {
	if f := t.followers[k]; f.count == 1 {
		return t.runs[f.ids]
	}
	return nil
}

// cutAfter makes k the last block of its run, if it is in the table.
func (t *Table) cutAfter(k ids.BlockKey) {
	r, i := t.find(k)
	if r == nil || k == r.last() {
		return
	}

	rest := &run{keys: slices.Clone(r.keys[i+1:]), parent: k, parts: r.parts, rank: r.rank}
	rest.rank.Position += uint32(i + 1)
	r.keys = slices.Clone(r.keys[:i+1]) // frees the space of the rest
	t.markChanged(r)
	t.assign(rest.keys, t.newRun(rest))
}

// joinAfter appends the run that follows block k to k's run, if they can be one.
func (t *Table) joinAfter(k ids.BlockKey) {
	r, _ := t.find(k)
	next := t.onlyFollower(k)
	if r == nil || next == nil || next.parts != r.parts {
		return
	}
	if position := int(next.rank.Position); paging.StartsRun(position) || position != int(r.rank.Position)+len(r.keys) {
		return
	}

	t.deleteRun(next)
	r.keys = append(r.keys, next.keys...)
	r.rank = r.rank.UsedAt(next.rank)
	t.assign(next.keys, r)
	t.markChanged(r)
}

// assign records that keys are in run r.
func (t *Table) assign(keys []ids.BlockKey, r *run) {
	for _, k := range keys {
		t.blocks[k] = member{r.id, t.blocks[k].mark}
	}
}

// newRun gives r an ID and registers it with its parent.
func (t *Table) newRun(r *run) *run {
	if n := len(t.freeIDs); n > 0 {
		r.id, t.freeIDs = t.freeIDs[n-1], t.freeIDs[:n-1]
		t.runs[r.id] = r
	} else {
		r.id = uint32(len(t.runs))
		t.runs = append(t.runs, r)
	}

	t.markChanged(r)
	t.countFollower(r, 1)
	return r
}

// deleteRun is the inverse of newRun.
func (t *Table) deleteRun(r *run) {
	t.markChanged(r)
	t.countFollower(r, -1)
	t.runs[r.id] = nil
	t.freeIDs = append(t.freeIDs, r.id)
}

// countFollower adds r to the followers of its parent, or removes it if delta is -1.
func (t *Table) countFollower(r *run, delta int) {
	if r.parent == (ids.BlockKey{}) {
		return
	}

	f := t.followers[r.parent]
	f = followers{count: uint32(int(f.count) + delta), ids: f.ids ^ r.id}
	if f.count == 0 {
		delete(t.followers, r.parent)
	} else {
		t.followers[r.parent] = f
	}
}

// markChanged notes that r's claim has changed.
func (t *Table) markChanged(r *run) { t.changed[r.keys[0]] = struct{}{} }

// TakeChanged calls f with each block whose Claim may have changed since the previous call. f must
// not call Put.
func (t *Table) TakeChanged(f func(ids.BlockKey)) {
	for k := range t.changed {
		f(k)
	}
	clear(t.changed)
}

// Claim returns the claim under block k and its rank. The claim is empty if k is no anchor.
func (t *Table) Claim(k ids.BlockKey) (c Claim, rank claimset.Rank) {
	r, i := t.find(k)
	if r == nil || i > 0 {
		return c, rank
	}

	return Claim{Parts: r.parts, Run: MembersOf(r.keys)}, r.rank
}

// Anchor returns the block under which k is claimed, or false if k is not in the table.
func (t *Table) Anchor(k ids.BlockKey) (ids.BlockKey, bool) {
	if r, _ := t.find(k); r != nil {
		return r.keys[0], true
	}
	return k, false
}

// Len returns the number of blocks.
func (t *Table) Len() int { return len(t.blocks) }

// Blocks yields each block. The table may change meanwhile, as a map may.
func (t *Table) Blocks() iter.Seq[ids.BlockKey] { return maps.Keys(t.blocks) }

// Mark returns a block's latest Block.Mark.
func (t *Table) Mark(k ids.BlockKey) uint32 { return t.blocks[k].mark }

// Anchors yields the blocks that have a Claim. If the table changes meanwhile, it may skip or repeat
// those that TakeChanged reports.
func (t *Table) Anchors() iter.Seq[ids.BlockKey] {
	return func(yield func(ids.BlockKey) bool) {
		for id := 0; id < len(t.runs); id++ {
			if r := t.runs[id]; r != nil && !yield(r.keys[0]) {
				return
			}
		}
	}
}
