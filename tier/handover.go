package tier

import (
	"cmp"
	"time"
)

// This file protects blocks that are handed over to another reader: a decode engine, or the new owner of a
// migrated session. The policy knows nothing of that reader. It may rank such a prompt last, and would then
// evict each step of it to make space for the next.
//
// Protection is weaker than a pin. A level passes over the block only while its tenant has other victims, so
// no allocation fails because of it. It ends at the block's next hit, or after handoverTimeout.
const (
	handoverTimeout = time.Minute

	// Beyond 1/handoverDivisor of a tenant's RAM, its oldest handovers lose their protection. The default
	// policy evicts a prompt from its end, so the end of a longer prompt still protects its start.
	handoverDivisor = 2
)

// startHandover protects b, or renews its protection. b stops being a low-value block.
func (c *catalog) startHandover(b *block) {
	if b == nil || b.has(dropped) {
		return
	}

	n, share := c.index.namespaceOf(b), c.ram.shareOf(b)
	list := &n.tenant.handovers
	list.remove(b.id)
	list.pushBack(b.id, n.slotBytesOf(n.pagesAt(int(b.position), n.allParts)))
	for i := 0; i < maxHoldCost && list.bytes > cmp.Or(share.capacity, share.limit)/handoverDivisor; i++ {
		list.remove(list.front)
	}
	c.restore(b)
}

// isInHandover reports whether b is protected.
func (idx *index) isInHandover(b *block) bool { return idx.namespaceOf(b).tenant.handovers.has(b.id) }

// endHandover ends the protection of b, if it has any.
func (idx *index) endHandover(b *block) { idx.namespaceOf(b).tenant.handovers.remove(b.id) }

// expireHandovers ends the protection of the blocks that nobody has read in time. It calls yield between blocks.
func (t *tenant) expireHandovers(now time.Time, yield func()) {
	for t.handovers.front != 0 && t.handovers.frontAge(now) >= handoverTimeout {
		t.handovers.remove(t.handovers.front)
		yield()
	}
}
