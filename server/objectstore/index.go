package objectstore

import (
	"hash/maphash"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

const (
	// PackIndexBytes is about the most memory that the index needs for one pack.
	PackIndexBytes = 1792

	// maxCopies limits the packs in which the index finds one block, so that a tenant cannot make lookups slow by
	// searching for blocks with equal fingerprints. Each part of a block may be in a pack of its own.
	maxCopies = paging.MaxParts
)

// memberSeed keeps clients from choosing where their blocks are indexed.
var memberSeed = maphash.MakeSeed()

// index lists a bounded number of packs, by anchor and by each further block. It is safe for concurrent use.
type index struct {
	limit   int
	changed func(anchor ids.BlockKey) // called without the lock

	mu         sync.RWMutex
	unreadable map[*pack]*byteRange // the packs that are set aside, and where each failed
	byAnchor   map[ids.BlockKey][]*pack
	byMember   map[uint64]*pack // the packs with one memberKey are under consecutive keys from there on
	count      int
	keyring    keyring
	limits     map[label]tenantLimits // replaced, never modified
}

// setKeys replaces the keys. The next listing hides the packs that need others, and reveals the rest.
func (x *index) setKeys(keys keyring) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.keyring = keys
}

func (x *index) keys() keyring {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.keyring
}

// memberKey returns where byMember lists the first pack that has a block after its anchor.
func memberKey(ns paging.NamespaceID, f runs.Fingerprint) uint64 {
	type member struct {
		ns paging.NamespaceID
		f  runs.Fingerprint
	}
	return maphash.Comparable(memberSeed, member{ns, f})
}

// addMembersLocked lists p under each of its blocks after the anchor.
func (x *index) addMembersLocked(p *pack) {
	for _, f := range p.run[:p.run.Len()-1] {
		first := memberKey(p.namespace, f)
		for key := first; key-first < maxCopies; key++ {
			if x.byMember[key] == nil {
				x.byMember[key] = p
				break
			}
		}
	}
}

// removeMembersLocked undoes addMembersLocked. It fills each gap with the last pack of that block.
func (x *index) removeMembersLocked(p *pack) {
	for _, f := range p.run[:p.run.Len()-1] {
		var gap uint64
		end, isListed := memberKey(p.namespace, f), false
		for ; x.byMember[end] != nil; end++ {
			if x.byMember[end] == p {
				gap, isListed = end, true
			}
		}
		if isListed {
			x.byMember[gap] = x.byMember[end-1]
			delete(x.byMember, end-1)
		}
	}
}

// add records that a pack exists. It returns false if the index is full.
func (x *index) add(id *packID, bytes int64, modified time.Time, listed bool) bool {
	x.mu.Lock()
	locked := !x.keyring.accepts(id.key)
	for _, p := range x.byAnchor[id.anchor] {
		if p.packID == *id {
			wasLocked := p.locked
			p.seen, p.listed, p.locked = time.Now(), p.listed || listed, locked
			x.mu.Unlock()
			if locked != wasLocked {
				x.changed(id.anchor)
			}
			return true
		}
	}

	hasRoom := x.count < x.limit
	if hasRoom {
		p := &pack{packID: *id, bytes: bytes, used: modified, seen: time.Now(), listed: listed, locked: locked}
		p.lastUse = id.age.lastUse()
		x.byAnchor[id.anchor] = append(x.byAnchor[id.anchor], p)
		x.addMembersLocked(p)
		x.count++
	}
	x.mu.Unlock()

	if hasRoom {
		x.changed(id.anchor)
	}
	return hasRoom
}

// remove forgets a pack, if the index has it.
func (x *index) remove(id *packID) {
	x.mu.Lock()
	rest := x.byAnchor[id.anchor]
	if i := slices.IndexFunc(rest, func(p *pack) bool { return p.packID == *id }); i >= 0 {
		x.removeMembersLocked(rest[i])
		delete(x.unreadable, rest[i])
		rest = slices.Delete(rest, i, i+1)
		x.count--
	}
	if x.byAnchor[id.anchor] = rest; len(rest) == 0 {
		delete(x.byAnchor, id.anchor)
	}
	x.mu.Unlock()
	x.changed(id.anchor)
}

// wasListed reports whether a listing has shown a pack.
func (x *index) wasListed(id *packID) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return slices.ContainsFunc(x.byAnchor[id.anchor], func(p *pack) bool { return p.listed && p.packID == *id })
}

// markBad hides a pack from readers, and reports whether it was visible.
func (x *index) markBad(p *pack) bool {
	x.mu.Lock()
	wasVisible := !p.bad
	p.bad = true
	x.mu.Unlock()
	x.changed(p.anchor)
	return wasVisible
}

// touch records a use of the packs under an anchor.
func (x *index) touch(anchor ids.BlockKey, now time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()
	for _, p := range x.byAnchor[anchor] {
		p.used = now
	}
}

// each calls f with a copy of each pack, without holding the lock. The index may change meanwhile, as a
// map may.
func (x *index) each(f func(*pack)) {
	var copies []pack
	x.mu.RLock()
	for _, packs := range x.byAnchor {
		copies = copies[:0]
		for _, p := range packs {
			copies = append(copies, *p)
		}

		x.mu.RUnlock()
		for i := range copies {
			f(&copies[i])
		}
		x.mu.RLock()
	}
	x.mu.RUnlock()
}

func (x *index) len() int {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.count
}

// isVisibleLocked reports whether readers may use a pack.
func (x *index) isVisibleLocked(p *pack) bool {
	return !p.bad && !p.locked && x.unreadable[p] == nil && x.isWithinLimitsLocked(p)
}

// eachCopy calls f with each readable pack that has a block in one generation of its namespace, and the block's
// offset there. f runs under the lock.
func (x *index) eachCopy(ns paging.NamespaceID, generation uint64, key *ids.BlockKey, f func(p *pack, offset int)) {
	x.mu.RLock()
	defer x.mu.RUnlock()

	isReadable := func(p *pack) bool { return x.isVisibleLocked(p) && p.namespace == ns && p.generation == generation }
	for _, p := range x.byAnchor[*key] {
		if isReadable(p) {
			f(p, 0)
		}
	}

	fingerprint := runs.FingerprintOf(key)
	for k := memberKey(ns, fingerprint); x.byMember[k] != nil; k++ {
		p := x.byMember[k]
		if i := slices.Index(p.run[:], fingerprint); i >= 0 && isReadable(p) {
			f(p, i+1)
		}
	}
}

// runsUnder returns the runs of the readable packs under an anchor. They must not be modified.
func (x *index) runsUnder(anchor ids.BlockKey) (found []*runs.Members) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, p := range x.byAnchor[anchor] {
		if x.isVisibleLocked(p) {
			found = append(found, &p.run)
		}
	}
	return found
}
