package tier

import (
	"cmp"
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// PeerReader pins a set of pages for another node to read, until Close. Pages outside RAM are read
// without being cached, so peer traffic does not evict local hot blocks. It is safe for concurrent
// use.
type PeerReader struct {
	h    *Hierarchy
	ns   *namespace
	rows []peerRow
}

type peerRow struct {
	hash   paging.BlockHash
	id     blockID // 0 if not stored
	busy   bool    // being written or loaded
	ram    paging.PartSet
	disk   paging.PartSet // on disk but not in RAM
	device paging.PartSet // only in HBM
	pages  []page         // snapshot of the page records, by part
	refs   []Ref          // HBM refs, by part
}

// OpenPeerReader pins the stored parts of blocks. It does not block and does not affect the hit
// rate metrics. The caller must Close the reader. Errors are those of Lookup.
func (h *Hierarchy) OpenPeerReader(ns paging.NamespaceID, blocks []paging.BlockParts) (*PeerReader, error) {
	if len(blocks) == 0 || len(blocks) > paging.MaxCallBlocks {
		return nil, fmt.Errorf("%d blocks, want 1 to %d: %w", len(blocks), paging.MaxCallBlocks, paging.ErrInvalid)
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(ns)
	if err != nil {
		return nil, err
	}

	s := &PeerReader{h: h, ns: n, rows: make([]peerRow, len(blocks))}
	now := h.nowSeconds()
	n.used = now
	for i, want := range blocks {
		row := &s.rows[i]
		row.hash = want.Hash
		id := h.mu.index.find(n.num, &want.Hash)
		if id == 0 {
			h.mu.metrics.ServedAbsentPages += int64(want.Parts.Len())
			continue
		}

		b := h.mu.index.at(id)
		row.busy = b.flags.has(busy)
		row.ram = b.ram.Intersect(want.Parts)
		row.disk = b.disk.Intersect(want.Parts).Minus(b.ram)
		row.device = h.onlyOnDeviceLocked(id, b).Intersect(want.Parts)
		found := row.ram.Union(row.disk).Union(row.device).Len()
		h.mu.metrics.ServedPages += int64(found)
		h.mu.metrics.ServedAbsentPages += int64(want.Parts.Len() - found)
		if found == 0 {
			continue
		}

		// Pin every tier that will be read, and copy the refs so that reads need no lock.
		row.id = id
		row.pages = append(row.pages, h.pagesOf(b)...)
		h.pinLocked(b)
		if !row.disk.IsEmpty() {
			h.mu.peerReaders[id]++
		}
		if !row.device.IsEmpty() {
			d := h.mu.device.copies[id]
			d.pins++
			row.refs = append(row.refs, d.refs...)
		}

		if !b.ram.IsEmpty() {
			h.touchLocked(id, b, n.tenant, 0, now)
		} else {
			h.hitDiskLocked(id, b, 0, now)
		}
	}
	h.mu.metrics.Holds++
	return s, nil
}

// Layout returns the pages' layout, which the caller must not modify.
func (s *PeerReader) Layout() *paging.Layout { return &s.ns.ns.Layout }

// Page returns one part of block i. A page in RAM is returned directly; its bytes are read-only and
// valid until Close. Otherwise, either load is true and the caller must use Load, or reason
// explains the miss.
func (s *PeerReader) Page(i, part int) (bytes []byte, sum uint64, load bool, reason paging.Reason) {
	row := &s.rows[i]
	switch {
	case row.ram.Has(part):
		p := &row.pages[part]
		return s.h.cfg.Arena.Bytes(p.ram, s.ns.bytes[part]), p.sum, false, paging.ReasonNone
	case row.disk.Union(row.device).Has(part):
		return nil, row.pages[part].sum, true, paging.ReasonNone
	case row.busy:
		return nil, 0, false, paging.ReasonInFlight
	}
	return nil, 0, false, paging.ReasonNotFound
}

// Load reads a page from disk or HBM into dst, which must be aligned to paging.UnitBytes. It fails
// like Tier.Load, including with a paging.PendingIOError. A bad copy is dropped.
func (s *PeerReader) Load(ctx context.Context, i, part int, dst []byte) (sum uint64, err error) {
	h, row := s.h, &s.rows[i]
	if !row.disk.Union(row.device).Has(part) {
		return 0, fmt.Errorf("part %d of block %s: %w", part, row.hash.Short(), paging.ErrNotFound)
	}

	c := row.pages[part]
	p := Page{Bytes: s.ns.bytes[part], Sum: c.sum, Key: paging.StorageKey(s.ns.id, row.hash, part),
		ID: paging.PageID{BlockID: paging.BlockID{Namespace: s.ns.id, Hash: row.hash}, Part: part}}

	it := loadItem{l: &load{id: row.id}, part: part, disk: c.disk}
	pages := &h.mu.metrics.LoadedPages
	bytes := &h.mu.metrics.LoadedBytes
	if row.device.Has(part) {
		it.disk = 0
		it.device = row.refs[part]
		pages = &h.mu.metrics.OffloadedPages
		bytes = &h.mu.metrics.OffloadedBytes
		err = h.cfg.Device.Load(ctx, p, it.device, dst)
	} else {
		err = h.cfg.Durable.Load(ctx, p, it.disk, dst)
	}

	h.mu.Lock()
	defer h.mu.Unlock()
	if err != nil {
		h.recordLoadErrorLocked(h.mu.index.at(row.id), it, err)
		return 0, err
	}
	if it.device == 0 {
		h.mu.unreadable = false
	}

	*pages++
	*bytes += int64(p.Bytes)
	return c.sum, nil
}

// Close unpins the pages. It is idempotent.
func (s *PeerReader) Close() {
	h := s.h
	h.mu.Lock()
	defer h.mu.Unlock()

	if s.rows == nil {
		return
	}

	for i := range s.rows {
		if id := s.rows[i].id; id != 0 {
			if !s.rows[i].disk.IsEmpty() {
				h.mu.peerReaders[id]--
				if h.mu.peerReaders[id] == 0 {
					delete(h.mu.peerReaders, id)
				}
			}
			if !s.rows[i].device.IsEmpty() {
				h.unpinDeviceLocked(id)
			}
			h.unpinLocked(id, h.mu.index.at(id))
		}
	}
	s.rows = nil
	h.mu.metrics.Holds--
}

// Held returns each block's stored parts and the slowest tier needed to read them.
func (h *Hierarchy) Held(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
) (held []paging.PartSet, tiers []paging.Tier, err error) {
	return h.lookupParts(h.storedLocked, ns, hashes, parts)
}

// Readable is like Held, but ignores the disk while it is not responding.
func (h *Hierarchy) Readable(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
) (held []paging.PartSet, tiers []paging.Tier, err error) {
	return h.lookupParts(h.readableLocked, ns, hashes, parts)
}

func (h *Hierarchy) lookupParts(
	partsOf func(blockID, *block) paging.PartSet,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	parts paging.PartSet,
) (held []paging.PartSet, tiers []paging.Tier, err error) {
	h.mu.lockForHit()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(ns)
	if err != nil {
		return nil, nil, err
	}

	parts = cmp.Or(parts, n.all)
	held = make([]paging.PartSet, len(hashes))
	tiers = make([]paging.Tier, len(hashes))
	for i := range hashes {
		if id := h.mu.index.find(n.num, &hashes[i]); id != 0 {
			b := h.mu.index.at(id)
			held[i] = partsOf(id, b).Intersect(parts)
			tiers[i] = h.sourceTierLocked(id, held[i])
		}
	}
	return held, tiers, nil
}

// RequestFlush starts flushing blocks and returns the parts that are already on disk, or all stored
// parts if there is no disk. Callers poll it until the flush is complete.
func (h *Hierarchy) RequestFlush(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
) (flushed []paging.PartSet, err error) {
	if h.cfg.Durable == nil {
		flushed, _, err = h.Held(ns, hashes, paging.PartSet{})
		return flushed, err
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(ns)
	if err != nil {
		return nil, err
	}

	flushed = make([]paging.PartSet, len(hashes))
	allocFailures := 0
	for i := range hashes {
		if id := h.mu.index.find(n.num, &hashes[i]); id != 0 {
			b := h.mu.index.at(id)
			flushed[i] = b.disk
			h.scheduleUrgentFlushLocked(id, b)
			if allocFailures < maxAllocFailures { // skipped blocks are retried on the next poll
				if _, ok := h.offloadToRAMLocked(id, b); !ok {
					allocFailures++
				}
			}
		}
	}
	return flushed, nil
}

// VerifyPage rechecks a page that a peer reported as corrupt, and drops any bad copy.
func (h *Hierarchy) VerifyPage(ctx context.Context, id paging.PageID) {
	_, copies, err := h.Block(ctx, id.BlockID, true)
	if err != nil {
		return
	}

	for _, c := range copies {
		if c.Part == id.Part && c.Tier == paging.TierRAM && c.Verdict != "ok" {
			h.log.Error("dropping a corrupt page from RAM", "block", id.Hash.Short(), "part", c.PartName, "verdict",
				c.Verdict)
			h.mu.Lock()
			if n, err := h.namespaceLocked(id.Namespace); err == nil {
				if at := h.mu.index.find(n.num, &id.Hash); at != 0 {
					h.dropCorruptRAMLocked(at, h.mu.index.at(at))
				}
			}
			h.mu.Unlock()
		}
	}
}

// dropCorruptRAMLocked discards a block's corrupt RAM copy and keeps the disk copy. If the block is
// in use or dirty, it drops the whole block, which is the only way to hide it from new readers.
func (h *Hierarchy) dropCorruptRAMLocked(id blockID, b *block) {
	if b.pins > 0 || !b.disk.Contains(b.ram) || b.flags.has(onDevice|busy) {
		h.dropLocked(id, b)
		return
	}
	h.evictRAMLocked(id, b, false)
	h.onUnpinnedLocked(id, b)
}
