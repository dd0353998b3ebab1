package tier

import (
	"bytes"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file implements the calls with which the admin API lists blocks and inspects the copies of
// their pages.

// BlockInfo describes a block for the admin API.
type BlockInfo struct {
	Cursor   uint64 // for BlockQuery.After
	ID       paging.BlockID
	Tenant   string
	Model    string
	RAM      paging.PartSet // parts in RAM
	Disk     paging.PartSet // parts on disk
	Device   paging.PartSet // parts on any device
	Bytes    int64          // total page size, not counting duplicate copies
	Position int
	Hits     int
	Priority int // current retention priority; -1 for a low-value block
	Leases   int // pins on the RAM copy: leases, loads and flushes
	Idle     time.Duration
	Retained time.Duration // remaining retention TTL; 0 if there is none
}

// Tiers returns the tiers that hold every stored part, fastest first.
func (b BlockInfo) Tiers() (kinds []paging.Tier) {
	all := b.RAM.Union(b.Disk).Union(b.Device)
	if b.Device == all && !all.IsEmpty() {
		kinds = append(kinds, paging.TierHBM)
	}
	if b.RAM == all && !all.IsEmpty() {
		kinds = append(kinds, paging.TierRAM)
	}
	if b.Disk == all && !all.IsEmpty() {
		kinds = append(kinds, paging.TierNVMe)
	}
	return kinds
}

// PageInfo describes one copy of a page for the admin API.
type PageInfo struct {
	Part     int
	PartName string
	Key      paging.Key
	Bytes    int64
	Checksum uint64
	Tier     paging.Tier
	Rank     Rank   // of the copy in that tier
	Reason   string // the rule that gives the page its place in the eviction order
	Location string // where the copy is stored, formatted for operators
	Verdict  string // verification result: "ok" or the problem
	Dropped  bool   // verification found the copy damaged and removed it
}

// BlockQuery selects blocks. Zero fields select all.
type BlockQuery struct {
	Namespace *paging.NamespaceID
	Tenant    string
	Model     string
	Tier      paging.Tier // only blocks with a page in this tier
	After     uint64      // continue after the block with this Cursor
	Prefix    []byte      // only hashes with this prefix
	Limit     int         // 1 to 10,000
}

// Blocks lists blocks in index order, stopping as soon as it has Limit of them. A series of calls
// that pass on the cursor returns each block exactly once, provided that it stays stored. It
// returns paging.ErrInvalid for a bad limit or cursor.
func (h *Hierarchy) Blocks(q BlockQuery) ([]BlockInfo, error) {
	if q.Limit < 1 || q.Limit > 10000 {
		return nil, fmt.Errorf("limit %d, want 1 to 10000: %w", q.Limit, paging.ErrInvalid)
	}
	if q.After >= math.MaxInt32 {
		return nil, fmt.Errorf("cursor %d is out of range: %w", q.After, paging.ErrInvalid)
	}

	c := h.catalog
	now := nowSeconds()
	var found []BlockInfo
	for from := blockID(q.After + 1); from != 0 && len(found) < q.Limit; {
		h.mu.Lock()
		from = c.index.walk(from, func(b *block) {
			if len(found) < q.Limit && q.matches(c, b) {
				found = append(found, c.describeBlock(b, now))
			}
		})
		h.mu.Unlock()
	}
	return found, nil
}

// matches reports whether the query selects a block.
func (q *BlockQuery) matches(c *catalog, b *block) bool {
	n := c.index.namespaceOf(b)
	switch {
	case !c.index.isVisible(b),
		q.Namespace != nil && n.id != *q.Namespace,
		q.Tenant != "" && n.tenant.name != q.Tenant,
		q.Model != "" && n.spec.Layout.Model != q.Model,
		!bytes.HasPrefix(b.hash[:], q.Prefix):
		return false
	}
	return slices.ContainsFunc(c.levels, func(l *level) bool {
		return (q.Tier == paging.TierNone || q.Tier == l.kind) && !l.parts(b).IsEmpty()
	})
}

// describeBlock returns the BlockInfo of b. now is in Unix seconds.
func (c *catalog) describeBlock(b *block, now uint32) BlockInfo {
	n := c.index.namespaceOf(b)
	standing := c.index.rankOf(b, now)
	info := BlockInfo{
		Cursor:   uint64(b.id),
		ID:       paging.BlockID{Namespace: n.id, Hash: b.hash},
		Tenant:   n.tenant.name,
		Model:    n.spec.Layout.Model,
		RAM:      c.ram.parts(b),
		Disk:     c.disk.parts(b),
		Device:   c.partsOnDevices(b),
		Bytes:    n.pageBytesOf(c.storedParts(b)),
		Position: int(b.position),
		Hits:     int(b.hits),
		Priority: int(min(standing.rank, Rank(standing.priority))),
		Idle:     time.Duration(now-min(now, b.lastUsed)) * time.Second,
	}

	if cp := c.ram.copyOf(b); cp != nil {
		info.Leases = int(cp.pins)
	}
	if ttl := standing.ttl; ttl.until > now {
		info.Retained = time.Duration(ttl.until-now) * time.Second
	}
	return info
}

// Block describes one block and all copies of its pages. With verify, it checks every copy and
// drops the damaged ones. It returns paging.ErrNotFound, paging.ErrUnknownNamespace or
// paging.ErrClosed.
func (h *Hierarchy) Block(ctx context.Context, id paging.BlockID, verify bool) (BlockInfo, []PageInfo, error) {
	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(id.Namespace)
	if err != nil {
		return BlockInfo{}, nil, err
	}

	c := h.catalog
	b := c.index.find(n, &id.Hash)
	if b == nil {
		return BlockInfo{}, nil, fmt.Errorf("block %s: %w", id.Hash.Short(), paging.ErrNotFound)
	}
	info := c.describeBlock(b, nowSeconds())

	var v *verifier
	if verify {
		v = &verifier{repair: true}
	}
	return info, h.inspectPagesLocked(ctx, b, v), nil
}

// inspectPagesLocked describes every copy of the pages of b. Unless v is nil, it also verifies them,
// releasing the lock while it reads.
func (h *Hierarchy) inspectPagesLocked(ctx context.Context, b *block, v *verifier) []PageInfo {
	// Make Close wait for us, because the arenas are unmapped after it.
	h.lifecycle.workers.Add(1)
	defer h.lifecycle.workers.Done()
	ctx, cancel := h.lifecycle.cancelOnClose(ctx)
	defer cancel()

	catalog := h.catalog
	ns := catalog.index.namespaceOf(b)
	ref := b.ref()
	catalog.ram.pin(b)

	var copies []PageInfo
	for _, lvl := range slices.Concat([]*level{catalog.ram}, catalog.devices, []*level{catalog.disk}) {
		for part := range ns.numParts {
			if lvl.ref(b, part) == 0 {
				continue
			}

			page := PageInfo{
				Part:     part,
				PartName: ns.spec.Layout.Parts[part].Name,
				Key:      paging.StorageKey(ns.id, b.hash, part),
				Bytes:    int64(ns.pageBytes[part]),
				Checksum: catalog.index.sumsOf(b)[part],
				Tier:     lvl.kind,
				Rank:     lvl.rank(b),
				Reason:   lvl.explain(b, part),
				Location: catalog.describeLocation(lvl, lvl.ref(b, part)),
			}
			if v != nil {
				h.verifyLocked(ctx, v, lvl, b, &page)
			}
			copies = append(copies, page)
		}
	}

	// Unpin before repairing. Discarding a pinned RAM copy drops the whole block, including its
	// intact copies in other tiers.
	catalog.unpin(catalog.ram, b)
	if v != nil && v.repair {
		h.dropCorruptFromRAMLocked(ref, copies)
	}

	slices.SortStableFunc(copies, func(a, b PageInfo) int { return a.Part - b.Part })
	return copies
}

// describeLocation formats the location of a page for operators.
func (c *catalog) describeLocation(l *level, ref storage.Ref) string {
	if l == c.disk {
		segment := driverRef(ref) >> storage.DurableOffsetBits
		offset := uint64(ref&(1<<storage.DurableOffsetBits-1)) * paging.UnitBytes
		return fmt.Sprintf("disk %d segment %d offset %d", c.disks.diskOf(ref).num, segment, offset)
	}

	slot := l.arena.Slot(ref, 0, 0)
	if l == c.ram {
		return fmt.Sprintf("extent %d offset %d", slot.Extent, slot.Offset)
	}
	return fmt.Sprintf("device %d extent %d offset %d", l.device, slot.Extent, slot.Offset)
}
