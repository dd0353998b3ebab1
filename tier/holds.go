package tier

import (
	"cmp"
	"time"
)

// This file protects blocks that are handed over to another reader: a decode engine, or the new owner of a
// migrated session. The policy knows nothing of that reader. It may rank such a prompt last, and would then
// evict each step of it to make space for the next.
//
// Such a block ranks above every priority, and none of its pages is spare.
// Unlike a pin, that never makes an allocation fail. A hit does not end it, because other TP ranks and other
// handovers may need the block too.
//
// The object store is such a reader too, of new blocks. Their handover is weaker, and is called an upload hold:
// it ranks like the lowest priority, and ends with the upload.
const (
	holdTimeout = time.Minute

	// Beyond 1/holdDivisor of a tenant's RAM, its oldest handover blocks lose their protection.
	holdDivisor = 2
)

// startHandover protects b, which may be nil, or renews its protection. b stops being low-value or outgoing.
func (c *catalog) startHandover(b *block) {
	if b == nil || b.has(dropped) {
		return
	}

	c.endUploadHold(b)
	n, share := c.index.namespaceOf(b), c.ram.shareOf(b)
	list := &n.tenant.handovers
	list.Remove(b.id)
	list.PushBack(b.id, n.slotBytesOf(n.pagesAt(int(b.position), n.allParts)))
	c.setFlag(b, onHold, true)
	c.keep(b, adoptHandover)
	c.restore(b)

	for i := 0; i < maxHoldCost && list.Bytes > cmp.Or(share.capacity, share.limit)/holdDivisor; i++ {
		c.endHold(c.index.at(list.Front))
	}
}

// endHold ends the hold on b, if it has any.
func (c *catalog) endHold(b *block) {
	if b.has(onHold) {
		t := c.index.namespaceOf(b).tenant
		t.handovers.Remove(b.id)
		t.uploadHolds.Remove(b.id)
		c.setFlag(b, onHold, false)
	}
}

// startUploadHold protects a new block until its upload, if the store keeps up. Older holds take precedence,
// because their blocks are uploaded first.
func (c *catalog) startUploadHold(b *block) {
	n, share := c.index.namespaceOf(b), c.ram.shareOf(b)
	t, bytes := n.tenant, n.slotBytesOf(n.pagesAt(int(b.position), n.allParts))
	hasRoom := t.uploadHolds.Bytes+t.handovers.Bytes+bytes <= cmp.Or(share.capacity, share.limit)/holdDivisor
	if hasRoom && !t.uploadsLag && c.index.rank(b).rank == 0 {
		t.uploadHolds.PushBack(b.id, bytes)
		c.setFlag(b, onHold, true)
	}
}

// endUploadHold undoes startUploadHold.
func (c *catalog) endUploadHold(b *block) {
	if c.index.hasUploadHold(b) {
		c.endHold(b)
	}
}

func (idx *index) hasUploadHold(b *block) bool {
	return b.has(onHold) && idx.namespaceOf(b).tenant.uploadHolds.Has(b.id)
}

// expireHolds ends a tenant's holds that are due. It calls yield between blocks.
func (c *catalog) expireHolds(t *tenant, now time.Time, yield func()) {
	for t.handovers.Front != 0 && t.handovers.FrontAge(now) >= holdTimeout {
		c.endHold(c.index.at(t.handovers.Front))
		yield()
	}
	for t.uploadHolds.Front != 0 && t.uploadHolds.FrontAge(now) >= holdTimeout {
		c.endHold(c.index.at(t.uploadHolds.Front))
		t.uploadsLag = true
		yield()
	}
}
