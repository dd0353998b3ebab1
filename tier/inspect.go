package tier

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// BlockInfo describes a block for the admin API.
type BlockInfo struct {
	ID       paging.BlockID
	Tenant   string
	Model    string
	RAM      paging.PartSet // parts in RAM
	Disk     paging.PartSet // parts on disk
	Device   paging.PartSet // parts on the device
	Bytes    int64          // total page size, not counting duplicate copies
	Position int
	Hits     int
	Priority int // current retention priority
	Leases   int // pins on the RAM copy: leases, Pin calls, loads and flushes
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
	Sum      uint64
	Tier     paging.Tier
	Place    string
	Verdict  string // verification result: "ok" or the problem
}

// BlockQuery selects blocks. Zero fields select all.
type BlockQuery struct {
	Namespace *paging.NamespaceID
	Tenant    string
	Tier      paging.Tier     // only blocks with a page in this tier
	After     *paging.BlockID // pagination cursor, in (namespace, hash) order
	Prefix    []byte          // only hashes with this prefix
	Limit     int             // 1 to 10,000
}

// scanStep is the number of blocks that a listing visits per lock hold, which takes under 1 ms.
const scanStep = 4096

// Blocks lists blocks in (namespace, hash) order. It scans the whole index in steps, so it may miss
// concurrent changes. It returns paging.ErrInvalid for a bad limit.
func (h *Hierarchy) Blocks(q BlockQuery) ([]BlockInfo, error) {
	if q.Limit < 1 || q.Limit > 10000 {
		return nil, fmt.Errorf("limit %d, want 1 to 10000: %w", q.Limit, paging.ErrInvalid)
	}

	now := h.nowSeconds()
	var found []BlockInfo
	for at := blockID(1); at != 0; {
		h.mu.Lock()
		at = h.mu.index.walk(at, scanStep, func(id blockID, b *block) {
			if !b.flags.has(dropped) && !h.storedLocked(id, b).IsEmpty() && h.matchesLocked(&q, id, b) {
				found = append(found, h.infoLocked(id, b, now))
			}
		})
		h.mu.Unlock()

		// Bound memory by periodically keeping only the first Limit results.
		if len(found) > 2*q.Limit {
			found = firstBlocks(found, q.Limit)
		}
	}
	return firstBlocks(found, q.Limit), nil
}

func firstBlocks(found []BlockInfo, limit int) []BlockInfo {
	slices.SortFunc(found, func(a, b BlockInfo) int { return compareIDs(&a.ID, &b.ID) })
	return found[:min(limit, len(found))]
}

func compareIDs(a, b *paging.BlockID) int {
	if c := bytes.Compare(a.Namespace[:], b.Namespace[:]); c != 0 {
		return c
	}
	return bytes.Compare(a.Hash[:], b.Hash[:])
}

func (h *Hierarchy) matchesLocked(q *BlockQuery, number blockID, b *block) bool {
	n := h.namespaceOf(b)
	id := paging.BlockID{Namespace: n.id, Hash: b.hash}
	switch {
	case q.Namespace != nil && n.id != *q.Namespace,
		q.Tenant != "" && n.tenant.name != q.Tenant,
		q.Tier == paging.TierRAM && b.ram.IsEmpty(),
		q.Tier == paging.TierNVMe && b.disk.IsEmpty(),
		q.Tier == paging.TierHBM && h.devicePartsLocked(number, b).IsEmpty(),
		q.Tier > paging.TierNVMe,
		!bytes.HasPrefix(b.hash[:], q.Prefix),
		q.After != nil && compareIDs(&id, q.After) <= 0:
		return false
	}
	return true
}

func (h *Hierarchy) infoLocked(id blockID, b *block, now uint32) BlockInfo {
	n := h.namespaceOf(b)
	i := BlockInfo{
		ID:       paging.BlockID{Namespace: n.id, Hash: b.hash},
		Tenant:   n.tenant.name,
		Model:    n.ns.Layout.Model,
		RAM:      b.ram,
		Disk:     b.disk,
		Device:   h.devicePartsLocked(id, b),
		Bytes:    n.bytesOf(h.storedLocked(id, b)),
		Position: int(b.position),
		Hits:     int(b.hits),
		Priority: int(h.priorityOfLocked(id, b, now)),
		Leases:   int(b.pins),
		Idle:     time.Duration(now-min(now, b.lastUsed)) * time.Second,
	}

	if r, ok := h.mu.retained[id]; ok && r.until > now {
		i.Retained = time.Duration(r.until-now) * time.Second
	}
	return i
}

// Block describes one block and all copies of its pages. With verify, it checks every copy and
// drops corrupt ones from the disk and HBM. It returns paging.ErrNotFound,
// paging.ErrUnknownNamespace or paging.ErrClosed.
func (h *Hierarchy) Block(ctx context.Context, id paging.BlockID, verify bool) (BlockInfo, []PageInfo, error) {
	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(id.Namespace)
	if err != nil {
		return BlockInfo{}, nil, err
	}

	bid := h.mu.index.find(n.num, &id.Hash)
	if bid == 0 {
		return BlockInfo{}, nil, fmt.Errorf("block %s: %w", id.Hash.Short(), paging.ErrNotFound)
	}

	b := h.mu.index.at(bid)

	// Make Close wait for us, because the arenas are unmapped after it.
	h.workers.Add(1)
	defer h.workers.Done()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.acceptCtx, cancel)() //nolint:contextcheck // also cancel on Close

	h.pinLocked(b)
	defer h.unpinLocked(bid, b)

	if b.flags.has(onDevice) {
		h.mu.device.copies[bid].pins++
		defer h.unpinDeviceLocked(bid)
	}

	info := h.infoLocked(bid, b, h.nowSeconds())
	info.Leases-- // exclude our own pin
	var copies []PageInfo
	for part, p := range h.pagesOf(b) {
		c := PageInfo{Part: part, PartName: n.ns.Layout.Parts[part].Name, Bytes: int64(n.bytes[part]), Sum: p.sum}
		if b.ram.Has(part) {
			s := h.cfg.Arena.Slot(p.ram, n.bytes[part], p.sum)
			c.Tier = paging.TierRAM
			c.Place = fmt.Sprintf("extent %d offset %d", s.Extent, s.Offset)
			copies = append(copies, c)
		}
		if ref := h.deviceRefLocked(bid, b, part); ref != 0 {
			s := h.cfg.Device.Slot(ref, n.bytes[part], p.sum)
			c.Tier = paging.TierHBM
			c.Place = fmt.Sprintf("extent %d offset %d", s.Extent, s.Offset)
			copies = append(copies, c)
		}

		if b.disk.Has(part) {
			c.Tier = paging.TierNVMe
			c.Place = fmt.Sprintf("segment %d unit %d", p.disk>>32, uint32(p.disk))
			copies = append(copies, c)
		}
	}

	for i := range copies {
		c := &copies[i]
		c.Key = paging.StorageKey(id.Namespace, id.Hash, c.Part)
		if verify {
			c.Verdict = h.verifyLocked(ctx, n, bid, b, c)
		}
	}
	return info, slices.DeleteFunc(copies, func(c PageInfo) bool { return verify && c.Verdict == "" }), nil
}

// verifyLocked checks one copy of a pinned block and returns the verdict, or "" if the copy no
// longer exists. It releases h.mu while reading.
func (h *Hierarchy) verifyLocked(ctx context.Context, n *namespace, id blockID, b *block, c *PageInfo) string {
	p := h.pagesOf(b)[c.Part]
	if c.Tier == paging.TierRAM {
		h.mu.Unlock()
		sum := paging.Checksum(h.cfg.Arena.Bytes(p.ram, n.bytes[c.Part]))
		h.mu.Lock()
		if sum != p.sum {
			return fmt.Sprintf("checksum %016x, want %016x", sum, p.sum)
		}
		return "ok"
	}

	device := Ref(0)
	if c.Tier == paging.TierHBM {
		device = h.deviceRefLocked(id, b, c.Part)
	}
	if (c.Tier == paging.TierHBM && device == 0) || (c.Tier == paging.TierNVMe && p.disk == 0) {
		return ""
	}

	// Disk and HBM copies are read into a temporary RAM slot.
	ref, r := h.allocRAMLocked(n, c.Part, id, nil)
	if r != paging.ReasonNone {
		return "not read: no room in RAM"
	}
	h.mu.Unlock()

	page := Page{
		ID:    paging.PageID{BlockID: paging.BlockID{Namespace: n.id, Hash: b.hash}, Part: c.Part},
		Key:   c.Key,
		Bytes: n.bytes[c.Part],
		Sum:   p.sum,
	}

	var err error
	if device != 0 {
		err = h.cfg.Device.Load(ctx, page, device, h.cfg.Arena.Bytes(ref, page.Bytes))
	} else {
		err = h.cfg.Durable.Load(ctx, page, p.disk, h.cfg.Arena.Bytes(ref, page.Bytes))
	}

	h.mu.Lock()
	if paging.PendingIO(err) == nil {
		h.freeReservedLocked(n, c.Part, ref)
	} else {
		// The abandoned read still owns the slot.
		h.workers.Go(func() { h.freeAfterPendingIO(n, c.Part, ref, c.Tier, err) })
	}
	if err == nil {
		return "ok"
	}

	if device != 0 {
		if errors.Is(err, paging.ErrCorrupt) {
			h.mu.metrics.CorruptPages++
			h.dropDeviceLocked(id, b, c.Part)
		}
		return err.Error()
	}

	// The disk copy may have been replaced while the lock was released.
	if errors.Is(err, paging.ErrCorrupt) && h.pagesOf(b)[c.Part].disk == p.disk {
		h.mu.metrics.CorruptPages++
		h.dropDiskLocked(id, b, paging.PartsOf(c.Part), false)
	}
	return err.Error()
}
