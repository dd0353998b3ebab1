package tier

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check"
)

// PinnedPages is the result of Fetch. Its pages stay in place until Release. Callers must not
// modify its fields.
type PinnedPages struct {
	Usable  int            // length of the usable prefix; in ModeSet, the number of complete blocks
	Tokens  uint64         // tokens in the usable prefix; 0 in ModeSet
	Parts   paging.PartSet // the part of each column, ascending
	Columns int            // Parts.Len()
	// Slots is a row-major [rows][Columns] matrix, with one row per granted block (per requested
	// block in ModeSet). A zero Slot means no page.
	Slots  []paging.Slot
	Tiers  []paging.Tier // source tier per row; TierNone for a miss
	Misses []paging.MissRange

	h     *Hierarchy
	arena Arena     // RAM or HBM
	ids   []blockID // per row; 0 if not pinned
	refs  []Ref     // parallel to Slots
}

// Lookup reports how much of a chain could be served, and from which tiers. It pins nothing, so the
// result is only a hint. A zero parts selects all parts. It returns paging.ErrUnknownNamespace,
// paging.ErrInvalid or paging.ErrClosed.
func (h *Hierarchy) Lookup(ns paging.NamespaceID, hashes []paging.BlockHash, parts paging.PartSet) (Prefix, error) {
	f := h.getFetch()
	defer h.putFetch(f)

	f.req = FetchRequest{Namespace: ns, Hashes: hashes, Parts: parts}
	h.mu.lockForHit()
	defer h.mu.Unlock()

	if err := f.resolveLocked(); err != nil {
		return Prefix{}, err
	}

	f.findAllLocked()
	f.usable = f.planLocked()
	f.locateOnPeersLocked()
	p := Prefix{Usable: f.usable, Tiers: make([]paging.Tier, len(hashes))}
	p.Tokens = uint64(p.Usable) * uint64(f.ns.ns.Layout.BlockTokens)
	for i, id := range f.ids {
		parts := f.ns.pagesAt(i, f.parts)
		p.Tiers[i] = h.sourceTierLocked(id, parts)
		if p.Tiers[i] == paging.TierNone && !parts.IsEmpty() && f.availableLocked(i).Contains(parts) {
			p.Tiers[i] = paging.TierRemote
		}
	}
	h.mu.metrics.Lookups++
	return p, nil
}

// sourceTierLocked returns the slowest local tier needed to serve parts of a block, or TierNone.
func (h *Hierarchy) sourceTierLocked(id blockID, parts paging.PartSet) paging.Tier {
	if id == 0 {
		return paging.TierNone
	}

	b := h.mu.index.at(id)
	device := h.devicePartsLocked(id, b)
	switch {
	case !device.IsEmpty() && device.Contains(parts):
		return paging.TierHBM
	case b.ram.Contains(parts) && !b.ram.IsEmpty():
		return paging.TierRAM
	case !b.ram.Union(b.disk).Union(device).IsEmpty() && b.ram.Union(b.disk).Union(device).Contains(parts):
		return paging.TierNVMe
	}
	return paging.TierNone
}

// Fetch loads the requested pages into the target tier and pins them. The caller must Release the
// result, even if it is empty. The result is nil only with NoWait or an error.
//
// Resident pages are returned without I/O, copying or waiting. Pages that do not arrive before ctx
// ends are misses, not errors; loads that have started still complete and are cached. Errors are
// those of Lookup.
func (h *Hierarchy) Fetch(ctx context.Context, req FetchRequest) (*PinnedPages, error) {
	if req.Target == paging.TierHBM {
		if rows, blockTokens := h.chunkBlocks(&req); rows > 0 {
			return h.fetchChunked(ctx, req, rows, blockTokens)
		}
	}
	return h.fetch(ctx, req)
}

// fetch runs a Fetch without splitting it into chunks.
func (h *Hierarchy) fetch(ctx context.Context, req FetchRequest) (*PinnedPages, error) {
	f := h.getFetch()
	defer h.putFetch(f)

	f.req = req
	h.mu.lockForHit()
	if err := f.resolveLocked(); err != nil {
		h.mu.Unlock()
		return nil, err
	}

	f.findAllLocked()
	f.usable = f.planLocked()
	f.locateOnPeersLocked()

	// locateOnPeersLocked may have released the lock.
	if h.mu.closed {
		h.mu.Unlock()
		return nil, paging.ErrClosed
	}

	// A pure hit leaves its policy updates buffered. Loading may evict, which needs current
	// policies.
	f.pinRowsLocked()
	resident := f.residentInRAMLocked() && f.residentInHBMLocked()
	if !resident || len(h.mu.accesses) > maxBufferedAccesses {
		h.drainAccessBufferLocked()
	}
	if !resident {
		if req.NoWait {
			f.usable = 0
			f.pinRowsLocked()
			h.mu.Unlock()
			return nil, nil
		}
		if !f.residentInRAMLocked() {
			f.loadToRAMLocked(ctx)
		}
		f.promoteToHBMLocked(ctx)
	}

	pinned := f.grantLocked()
	h.mu.Unlock()

	// The pages are pinned, so their slot descriptors can be built without the lock.
	for i, r := range pinned.refs {
		if r != 0 {
			pinned.Slots[i] = pinned.arena.Slot(r, pinned.Slots[i].Bytes, pinned.Slots[i].Sum)
		}
	}
	return pinned, nil
}

// Page returns the bytes of one page, or nil. They are read-only and valid until Release.
func (pinned *PinnedPages) Page(row, column int) []byte {
	i := row*pinned.Columns + column
	if pinned.refs[i] == 0 {
		return nil
	}
	return pinned.arena.Bytes(pinned.refs[i], pinned.Slots[i].Bytes)
}

// Ref returns a page's ref in the target tier, or 0. It is valid until Release.
func (pinned *PinnedPages) Ref(row, column int) Ref { return pinned.refs[row*pinned.Columns+column] }

// Release unpins the pages and reports whether they stayed intact (see Intact). It is idempotent.
func (pinned *PinnedPages) Release() (intact bool) {
	h := pinned.h
	intact = pinned.Intact()
	h.mu.Lock()
	defer h.mu.Unlock()

	if pinned.ids == nil {
		return intact
	}

	h.mu.metrics.Holds--
	if pinned.arena != h.cfg.Arena {
		pinned.releaseDeviceLocked()
		pinned.ids = nil
		return intact
	}

	// Unpin the head first; see unblockLocked.
	for _, id := range pinned.ids {
		if id != 0 {
			h.unpinLocked(id, h.mu.index.at(id))
		}
	}
	pinned.ids = nil
	return intact
}

// MarkRevoked records that the engine's lease was revoked, so that History can explain a later
// eviction. Call it before Release.
func (pinned *PinnedPages) MarkRevoked() {
	h := pinned.h
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, id := range pinned.ids {
		if id != 0 {
			h.appendHistoryLocked(h.mu.index.at(id), LeaseLost)
		}
	}
}

// Intact reports whether no slot has been reused since Fetch. It is meaningless after Release.
func (pinned *PinnedPages) Intact() bool {
	for i, r := range pinned.refs {
		if r != 0 && pinned.arena.Slot(r, pinned.Slots[i].Bytes, 0).Generation != pinned.Slots[i].Generation {
			return false
		}
	}
	return true
}

// fetch holds the pooled working state of one Fetch, Lookup or Prefetch.
type fetch struct {
	h           *Hierarchy
	req         FetchRequest
	ns          *namespace
	parts       paging.PartSet
	now         uint32
	limit       int             // rows from here on have been given up
	usable      int             // rows currently planned; equals limit in ModeSet
	ids         []blockID       // per row; 0 if not in the index
	pins        []bool          // per row: pinned by this fetch
	reasons     []paging.Reason // per row: miss reason
	from        []paging.Tier   // per row: slowest source tier; TierNone if resident
	localFailed []bool          // per row: the local copy failed, so only peers count
	// peerParts holds, per row, the parts that peers claim to have. It is nil until the directory
	// is consulted.
	peerParts       []paging.PartSet
	unreachableRow  int        // 1 + the first missing row, if an unreachable peer has it; else 0
	remoteItems     []loadItem // pages that this fetch must read from peers
	waits           []loadWait
	shrinks         int
	allocFailures   int           // failed allocations since space was last freed
	allocFailReason paging.Reason // reason for the last failed allocation
	spilled         bool          // tail rows are being flushed to free space

	wantHBM   bool
	deviceIDs deviceRows // rows pinned in HBM by this fetch
	promoted  deviceRows // rows that needed a promotion
}

// loadWait is a load that a fetch waits for.
type loadWait struct {
	row    int
	l      *load
	joined bool // started by another caller
}

func (h *Hierarchy) getFetch() *fetch {
	f := h.fetches.Get().(*fetch)
	f.h = h
	return f
}

func (h *Hierarchy) putFetch(f *fetch) {
	clear(f.waits)
	clear(f.remoteItems)
	*f = fetch{
		ids:         f.ids[:0],
		pins:        f.pins[:0],
		reasons:     f.reasons[:0],
		from:        f.from[:0],
		localFailed: f.localFailed[:0],
		waits:       f.waits[:0],
		remoteItems: f.remoteItems[:0],
		deviceIDs:   f.deviceIDs[:0],
		promoted:    f.promoted[:0],
	}
	h.fetches.Put(f)
}

// resolveLocked validates the request and initializes the per-row state.
func (f *fetch) resolveLocked() (err error) {
	if f.ns, err = f.h.namespaceLocked(f.req.Namespace); err != nil {
		return err
	}

	n := len(f.req.Hashes)
	f.parts = f.req.Parts
	if f.parts.IsEmpty() {
		f.parts = f.ns.all
	}
	if err := f.ns.check(n, f.req.First, f.parts); err != nil {
		return err
	}

	switch {
	case f.req.Target > paging.TierRAM || (f.req.Target == paging.TierHBM && f.h.cfg.Device == nil):
		return fmt.Errorf("cannot fetch into tier %v on this node: %w", f.req.Target, paging.ErrInvalid)
	case f.req.Mode > ModeSet:
		return fmt.Errorf("mode %d: %w", f.req.Mode, paging.ErrInvalid)
	case f.req.Positions != nil && (len(f.req.Positions) != n || f.req.Mode != ModeSet):
		return fmt.Errorf("%d positions for %d blocks; positions need set mode and one entry per block: %w",
			len(f.req.Positions), n, paging.ErrInvalid)
	}

	for _, at := range f.req.Positions {
		if err := f.ns.check(1, int(at), f.parts); err != nil {
			return err
		}
	}

	f.wantHBM = f.req.Target == paging.TierHBM
	f.now = f.h.nowSeconds()
	f.ns.used = f.now
	f.limit = n
	f.pins = append(f.pins[:0], make([]bool, n)...)
	f.reasons = append(f.reasons[:0], make([]paging.Reason, n)...)
	f.from = append(f.from[:0], make([]paging.Tier, n)...)
	f.localFailed = append(f.localFailed[:0], make([]bool, n)...)
	return nil
}

// findAllLocked looks up all unpinned rows in the index.
func (f *fetch) findAllLocked() {
	if len(f.ids) == 0 {
		for i := range f.req.Hashes {
			f.ids = append(f.ids, f.h.mu.index.find(f.ns.num, &f.req.Hashes[i]))
		}
		return
	}
	f.findLocked(0, len(f.req.Hashes))
}

// findLocked looks up the unpinned rows in [from, to) again.
func (f *fetch) findLocked(from, to int) {
	for i := from; i < to; i++ {
		if !f.pins[i] {
			f.ids[i] = f.h.mu.index.find(f.ns.num, &f.req.Hashes[i])
		}
	}
}

// availableLocked returns the parts of row i that this request could obtain.
func (f *fetch) availableLocked(i int) paging.PartSet {
	if f.reasons[i] != paging.ReasonNone {
		return paging.PartSet{}
	}

	var have paging.PartSet
	if f.ids[i] != 0 {
		b := f.h.mu.index.at(f.ids[i])
		have = b.ram

		// A Resident request only counts the target tier.
		if f.wantHBM && f.req.Resident {
			have = paging.PartSet{}
		}
		if !f.req.Resident && !f.localFailed[i] {
			have = have.Union(b.disk)
		}
		if b.flags.has(onDevice) && (f.wantHBM || !f.req.Resident) {
			have = have.Union(f.onDeviceLocked(i))
		}
	}

	if f.peerParts != nil && !f.req.Resident {
		have = have.Union(f.peerParts[i])
	}
	return have
}

// chainLength returns the length of the chain up to the last requested block.
func (f *fetch) chainLength() int { return f.req.First + len(f.req.Hashes) }

// position returns the chain position of row i.
func (f *fetch) position(i int) int {
	if f.req.Positions != nil {
		return int(f.req.Positions[i])
	}
	return f.req.First + i
}

// planLocked returns the number of leading rows that could be granted.
func (f *fetch) planLocked() int {
	if f.req.Mode == ModeSet {
		return f.limit
	}
	return f.ns.usable(f.req.First, f.limit, f.parts, f.availableLocked)
}

// wantedLocked returns the parts of row i that the current plan would grant.
func (f *fetch) wantedLocked(i int) paging.PartSet {
	if f.req.Mode == ModeSet {
		if at := f.ns.pagesAt(f.position(i), f.parts); f.availableLocked(i).Contains(at) {
			return at
		}
		return paging.PartSet{}
	}
	return f.ns.needed(f.req.First+f.usable, f.req.First+i, f.parts)
}

// pinRowsLocked pins the rows that the current plan needs and unpins all others.
func (f *fetch) pinRowsLocked() {
	for i, id := range f.ids {
		want := i < f.usable && !f.wantedLocked(i).IsEmpty()
		if want == f.pins[i] {
			continue
		}

		f.pins[i] = want
		if want {
			if id == 0 { // only a peer has it, so create an empty record
				id = f.h.findOrAddBlockLocked(f.ns, &f.req.Hashes[i], f.position(i), f.now)
				f.ids[i] = id
			}
			f.h.pinLocked(f.h.mu.index.at(id))
		} else {
			f.h.unpinLocked(id, f.h.mu.index.at(id))
		}
	}
	f.pinDeviceLocked()
}

// missingFromRAMLocked returns the parts of row i that must be loaded into RAM.
func (f *fetch) missingFromRAMLocked(i int) paging.PartSet {
	if !f.pins[i] {
		return paging.PartSet{}
	}
	missing := f.wantedLocked(i).Minus(f.h.mu.index.at(f.ids[i]).ram)
	if f.wantHBM && !missing.IsEmpty() {
		missing = missing.Minus(f.onDeviceLocked(i))
	}
	return missing
}

func (f *fetch) residentInRAMLocked() bool {
	for i := range f.usable {
		if !f.missingFromRAMLocked(i).IsEmpty() {
			return false
		}
	}
	return true
}

// grantLocked transfers the fetch's pins to a new PinnedPages and updates the metrics.
func (f *fetch) grantLocked() *PinnedPages {
	h := f.h
	rows := f.usable
	cols := f.parts.Len()
	pinned := &PinnedPages{
		h:       h,
		arena:   h.cfg.Arena,
		Parts:   f.parts,
		Columns: cols,
		Slots:   make([]paging.Slot, rows*cols),
		Tiers:   make([]paging.Tier, rows),
		ids:     make([]blockID, rows),
		refs:    make([]Ref, rows*cols),
	}

	if f.wantHBM {
		pinned.arena = h.cfg.Device
	}

	m := &h.mu.metrics
	for step := range rows {
		i := step
		if !h.headFirst {
			i = rows - 1 - step // tail first, so that the head is evicted last
		}
		if f.wantHBM && f.pins[i] {
			pinned.Tiers[i] = f.grantDeviceLocked(pinned, i)
		} else if f.pins[i] {
			id := f.ids[i]
			b := h.mu.index.at(id)
			f.grantRowLocked(b, f.wantedLocked(i), pinned.Slots[i*cols:(i+1)*cols], pinned.refs[i*cols:])
			if !f.req.Migration {
				h.mu.accesses = append(h.mu.accesses, accessRecord{id: id, now: f.now, length: int32(f.chainLength())})
			}
			if f.from[i] == paging.TierNVMe {
				h.hitDiskLocked(id, b, f.chainLength(), f.now)
			}

			pinned.ids[i] = id
		} else if f.req.Mode == ModeSet && !f.ns.pagesAt(f.position(i), f.parts).IsEmpty() {
			continue
		}

		// The row is a hit. That includes rows that need no page at their position.
		pinned.Usable++
		if pinned.Tiers[i] == paging.TierNone {
			pinned.Tiers[i] = f.from[i]
			if pinned.Tiers[i] == paging.TierNone {
				pinned.Tiers[i] = paging.TierRAM
			}
		}
		if f.req.Migration {
			m.MigratedBlocks++
			continue
		}

		switch pinned.Tiers[i] {
		case paging.TierHBM:
			m.DeviceHitBlocks++
		case paging.TierNVMe:
			m.DiskHitBlocks++
		case paging.TierRemote:
			m.RemoteHitBlocks++
		default:
			m.RAMHitBlocks++
		}
	}

	if f.req.Mode == ModePrefix {
		pinned.Tokens = uint64(rows) * uint64(f.ns.ns.Layout.BlockTokens)
	}

	m.Holds++
	if !f.req.Migration {
		m.Fetches++
		m.RequestedBlocks += int64(len(f.req.Hashes))
		m.MissedBlocks += int64(len(f.req.Hashes) - pinned.Usable)
		m.addTokens(int64(f.ns.ns.Layout.BlockTokens), len(f.req.Hashes), pinned.Tiers)
	}
	pinned.Misses = f.missesLocked(pinned.Tiers)
	return pinned
}

func (f *fetch) grantRowLocked(b *block, parts paging.PartSet, slots []paging.Slot, refs []Ref) {
	pages := f.h.pagesOf(b)
	for col, part := range f.parts.All() {
		if parts.Has(part) {
			check.That(b.ram.Has(part), "granted a page that is not resident")
			refs[col] = pages[part].ram
			slots[col] = paging.Slot{Bytes: f.ns.bytes[part], Sum: pages[part].sum}
		}
	}
}

// missesLocked counts the missed rows and groups them into ranges by reason.
func (f *fetch) missesLocked(tiers []paging.Tier) (ranges []paging.MissRange) {
	for i := range f.req.Hashes {
		if i < len(tiers) && tiers[i] != paging.TierNone {
			continue
		}
		r := f.missReasonLocked(i)
		f.h.mu.metrics.Misses[r]++
		if n := len(ranges); n > 0 && ranges[n-1].Reason == r && ranges[n-1].Block+ranges[n-1].Count == i {
			ranges[n-1].Count++
			continue
		}
		ranges = append(ranges, paging.MissRange{Block: i, Count: 1, Reason: r})
	}
	return ranges
}

func (f *fetch) missReasonLocked(i int) paging.Reason {
	if f.reasons[i] != paging.ReasonNone {
		return f.reasons[i]
	}

	id := f.h.mu.index.find(f.ns.num, &f.req.Hashes[i])
	absent := paging.ReasonNotFound
	if f.unreachableRow == i+1 {
		absent = paging.ReasonUnreachable
	}
	if id == 0 {
		return absent
	}

	b := f.h.mu.index.at(id)
	at := f.ns.pagesAt(f.position(i), f.parts)
	stored := f.h.storedLocked(id, b)
	switch {
	case stored.IsEmpty() && b.flags.has(busy):
		return paging.ReasonInFlight
	case stored.IsEmpty():
		return absent
	case f.req.Resident && stored.Contains(at):
		return paging.ReasonTimeout
	}
	return paging.ReasonPartMissing
}
