package tier

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
)

// PeerReader is a set of pages that is read for another node: they stay where they
// are until Close. Pages that are not in RAM are read from where they are and not
// brought there, so that what is cold here displaces nothing that is hot. Its methods
// may be called from many goroutines.
type PeerReader struct {
	h    *Hierarchy
	ns   *namespace
	rows []servedRow
}

type servedRow struct {
	name   paging.BlockHash
	id     blockID // 0: not there
	busy   bool    // somebody writes it, or brings it
	ram    paging.PartSet
	disk   paging.PartSet // of the others
	device paging.PartSet // of those that are in neither
	pages  []page         // copies, by part
	refs   []Ref          // the same, on the device
}

// OpenPeerReader pins what is here of some blocks. It waits for nothing and counts no hit
// or miss of this node. The caller must Close. Errors:
// paging.ErrUnknownNamespace, paging.ErrInvalid (more blocks than a call may
// name), paging.ErrClosed.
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
	s := &PeerReader{h: h, ns: n, rows: make([]servedRow, len(blocks))}
	now := h.nowSeconds()
	n.used = now
	for i, want := range blocks {
		row := &s.rows[i]
		row.name = want.Hash
		id := h.mu.index.find(n.num, &want.Hash)
		if id == 0 {
			h.mu.metrics.ServedAbsentPages += int64(want.Parts.Len())
			continue
		}
		b := h.mu.index.at(id)
		row.busy = b.flags.has(busy)
		row.ram = b.ram & want.Parts
		row.disk = b.disk & want.Parts &^ b.ram
		row.device = h.onlyOnDevice(id, b) & want.Parts
		here := (row.ram | row.disk | row.device).Len()
		h.mu.metrics.ServedPages += int64(here)
		h.mu.metrics.ServedAbsentPages += int64(want.Parts.Len() - here)
		if here == 0 {
			continue
		}
		row.id = id
		row.pages = append(row.pages, h.pagesOf(b)...)
		h.pin(b)
		if row.disk != 0 {
			h.mu.serving[id]++
		}
		if row.device != 0 {
			d := h.mu.device.of[id]
			d.pins++
			row.refs = append(row.refs, d.refs...)
		}
		if b.ram != 0 {
			h.touch(id, b, n.tenant, 0, now)
		} else {
			h.hitDisk(id, b, 0, now)
		}
	}
	h.mu.metrics.Holds++
	return s, nil
}

// Layout is the layout of the pages. It must not be changed.
func (s *PeerReader) Layout() *paging.Layout { return &s.ns.ns.Layout }

// Page is where the page of a part of block i is: its bytes and their checksum,
// or that Load reads it, or why it is not there. The bytes must not be changed and
// stay valid until Close.
func (s *PeerReader) Page(i, part int) (bytes []byte, sum uint64, load bool, why paging.Reason) {
	row := &s.rows[i]
	switch {
	case row.ram.Has(part):
		p := &row.pages[part]
		return s.h.cfg.Arena.Bytes(p.ram, s.ns.bytes[part]), p.sum, false, paging.ReasonNone
	case (row.disk | row.device).Has(part):
		return nil, row.pages[part].sum, true, paging.ReasonNone
	case row.busy:
		return nil, 0, false, paging.ReasonInFlight
	}
	return nil, 0, false, paging.ReasonNotFound
}

// Load reads a page that is on disk, or on the device only, into dst, which is aligned
// to paging.UnitBytes. Errors as of Tier.Load, Unsettled ones too: then the medium may
// still write to dst. A copy that is found bad is dropped.
func (s *PeerReader) Load(ctx context.Context, i, part int, dst []byte) (sum uint64, err error) {
	h, row := s.h, &s.rows[i]
	if !(row.disk | row.device).Has(part) {
		return 0, fmt.Errorf("part %d of block %s: %w", part, row.name.Short(), paging.ErrNotFound)
	}
	c := row.pages[part]
	p := Page{Bytes: s.ns.bytes[part], Sum: c.sum, Key: paging.StorageKey(s.ns.id, row.name, part),
		ID: paging.PageID{BlockID: paging.BlockID{Namespace: s.ns.id, Hash: row.name}, Part: part}}
	it := loadItem{l: &load{id: row.id}, part: part, disk: c.disk}
	pages, bytes := &h.mu.metrics.LoadedPages, &h.mu.metrics.LoadedBytes
	if row.device.Has(part) {
		it.disk, it.device = 0, row.refs[part]
		pages, bytes = &h.mu.metrics.OffloadedPages, &h.mu.metrics.OffloadedBytes
		err = h.cfg.Device.Load(ctx, p, it.device, dst)
	} else {
		err = h.cfg.Durable.Load(ctx, p, it.disk, dst)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if err != nil {
		h.loadFailed(h.mu.index.at(row.id), it, err)
		return 0, err
	}
	if it.device == 0 {
		h.mu.unreadable = false
	}
	*pages++
	*bytes += int64(p.Bytes)
	return c.sum, nil
}

// Close gives the pages up. A second call does nothing.
func (s *PeerReader) Close() {
	h := s.h
	h.mu.Lock()
	defer h.mu.Unlock()
	if s.rows == nil {
		return
	}
	for i := range s.rows {
		if id := s.rows[i].id; id != 0 {
			if s.rows[i].disk != 0 {
				if h.mu.serving[id]--; h.mu.serving[id] == 0 {
					delete(h.mu.serving, id)
				}
			}
			if s.rows[i].device != 0 {
				h.unpinDevice(id)
			}
			h.unpin(id, h.mu.index.at(id))
		}
	}
	s.rows = nil
	h.mu.metrics.Holds--
}

// Held tells which parts of some blocks are here, and the slowest tier that they
// are in; None: nothing is.
func (h *Hierarchy) Held(ns paging.NamespaceID, names []paging.BlockHash, parts paging.PartSet) (held []paging.PartSet, tiers []paging.Tier, err error) {
	return h.heldAs(h.stored, ns, names, parts)
}

// Readable is Held without what only a disk has that answered the last reader that it
// answers none.
func (h *Hierarchy) Readable(ns paging.NamespaceID, names []paging.BlockHash, parts paging.PartSet) (held []paging.PartSet, tiers []paging.Tier, err error) {
	return h.heldAs(h.readable, ns, names, parts)
}

func (h *Hierarchy) heldAs(here func(blockID, *block) paging.PartSet, ns paging.NamespaceID, names []paging.BlockHash, parts paging.PartSet) (held []paging.PartSet, tiers []paging.Tier, err error) {
	h.mu.lockForHit()
	defer h.mu.Unlock()
	n, err := h.namespaceLocked(ns)
	if err != nil {
		return nil, nil, err
	}
	setDefault(&parts, n.all)
	held, tiers = make([]paging.PartSet, len(names)), make([]paging.Tier, len(names))
	for i := range names {
		if id := h.mu.index.find(n.num, &names[i]); id != 0 {
			b := h.mu.index.at(id)
			held[i] = here(id, b) & parts
			tiers[i] = h.kindOf(id, held[i])
		}
	}
	return held, tiers, nil
}

// RequestFlush has what is only in memory of some blocks written to disk at once, and tells which
// parts of each are there by now; without a disk, which are here at all. Whoever waits
// for them asks again.
func (h *Hierarchy) RequestFlush(ns paging.NamespaceID, names []paging.BlockHash) (saved []paging.PartSet, err error) {
	if h.cfg.Durable == nil {
		saved, _, err = h.Held(ns, names, 0)
		return saved, err
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	n, err := h.namespaceLocked(ns)
	if err != nil {
		return nil, err
	}
	saved = make([]paging.PartSet, len(names))
	vain := 0 // blocks for which RAM has no room now
	for i := range names {
		if id := h.mu.index.find(n.num, &names[i]); id != 0 {
			b := h.mu.index.at(id)
			saved[i] = b.disk
			h.hasten(id, b)
			if vain < maxVain { // the others when they ask again
				if _, ok := h.lower(id, b); !ok {
					vain++
				}
			}
		}
	}
	return saved, nil
}

// VerifyPage checks the copy of a page that another node received damaged, and gives
// it up if it is bad here. It reads the page.
func (h *Hierarchy) VerifyPage(ctx context.Context, id paging.PageID) {
	_, copies, err := h.Block(ctx, id.BlockID, true)
	if err != nil {
		return
	}
	for _, c := range copies {
		if c.Part == id.Part && c.Tier == paging.TierRAM && c.Verdict != "ok" {
			h.log.Error("a page in RAM is damaged and given up", "block", id.Hash.Short(), "part", c.PartName, "verdict", c.Verdict)
			h.mu.Lock()
			if n, err := h.namespaceLocked(id.Namespace); err == nil {
				if at := h.mu.index.find(n.num, &id.Hash); at != 0 { // gone already is as good
					h.loseRAM(at, h.mu.index.at(at))
				}
			}
			h.mu.Unlock()
		}
	}
}

// loseRAM gives up the copy of a block in RAM, which is damaged. The one on disk stays, but
// not where somebody uses the copy in RAM at this moment: nobody else may get that from now on.
func (h *Hierarchy) loseRAM(id blockID, b *block) {
	if b.pins > 0 || b.ram&^b.disk != 0 || b.flags.has(onDevice|busy) {
		h.drop(id, b)
		return
	}
	h.evictRAM(id, b, false)
	h.settle(id, b)
}
