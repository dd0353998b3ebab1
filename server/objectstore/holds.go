package objectstore

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

// This file is the leader's side of grants. A hold exempts the packs under one anchor from eviction until a time.
// The leader records all holds in the bucket before it confirms any, so they outlive it and their node.

const (
	holdsName = "holds.json"

	// heldPercent of the budget may be held. The tenants divide it equally.
	heldPercent = 75

	// A hold lasts 1/holdSlackDivisor of its lifetime too long, so that most uses change nothing.
	holdSlackDivisor = 8

	// holdUploadTimeout is how long a hold waits for its first pack.
	holdUploadTimeout = 15 * time.Minute

	// holdSaveInterval is the least time between writes of the record. Stores limit the writes to one name.
	holdSaveInterval = time.Second
)

// hold is transmitted and stored as its little-endian fields.
type hold struct {
	Anchor  ids.BlockKey
	Until   uint32 // Unix seconds
	Seconds uint32 // the lifetime after a use
	Bytes   uint32
}

// holdsRecord is the content of holdsName.
type holdsRecord struct {
	Format uint64 `json:"format"`
	Holds  []byte `json:"holds"`
}

func encodeHolds(holds []hold) []byte {
	packed, _ := binary.Append(nil, binary.LittleEndian, holds) // hold has a fixed size
	return packed
}

func decodeHolds(packed []byte) []hold {
	holds := make([]hold, len(packed)/binary.Size(hold{}))
	_, _ = binary.Decode(packed, binary.LittleEndian, holds) // packed is long enough
	return holds
}

// admittedHold is an entry of a holdTable.
type admittedHold struct {
	hold
	uploadBy time.Time // zero once it has had a pack
}

// holdTable is the account of the holds. It does no I/O, and is safe for concurrent use.
type holdTable struct {
	cfg   *Config
	index *index

	mu       sync.Mutex // precedes the lock of the index
	byAnchor map[ids.BlockKey]admittedHold
	byTenant map[paging.TenantTag]int64 // costs
	cost     int64
	version  atomic.Uint64         // counts the changes that must be recorded
	evicting map[ids.BlockKey]bool // unheld anchors in the latest round of deletes
}

func (t *holdTable) limit() int64 { return t.cfg.BudgetBytes / 100 * heldPercent }

// costOf charges a small pack for its share of the index.
func (t *holdTable) costOf(h hold) int64 {
	return max(int64(h.Bytes), t.cfg.BudgetBytes/int64(max(1, t.cfg.MaxPacks)))
}

func (t *holdTable) chargeLocked(h hold, sign int64) {
	t.cost += sign * t.costOf(h)
	t.byTenant[h.Anchor.Tenant()] += sign * t.costOf(h)
}

// admit adds or extends holds, and reports which fit. isEvicting says that packs of theirs may still be deleted.
func (t *holdTable) admit(holds []hold, tenants int) (isHeld []bool, isEvicting bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, h := range holds {
		_, exists := t.byAnchor[h.Anchor]
		room := min(t.limit()-t.cost, t.limit()/int64(tenants)-t.byTenant[h.Anchor.Tenant()])
		fits := exists || t.costOf(h) <= room
		if fits {
			t.mergeLocked(t.withSlackLocked(h))
			isEvicting = isEvicting || t.evicting[h.Anchor]
		}
		isHeld = append(isHeld, fits)
	}
	return isHeld, isEvicting
}

// withSlackLocked extends h by the time that the report of a later use may take, and further if it must be recorded.
func (t *holdTable) withSlackLocked(h hold) hold {
	if h.Until += uint32(3*t.cfg.PollInterval/time.Second) + 1; h.Until > t.byAnchor[h.Anchor].Until {
		h.Until += h.Seconds / holdSlackDivisor
	}
	return h
}

func (t *holdTable) mergeLocked(h hold) {
	have, exists := t.byAnchor[h.Anchor]
	if !exists {
		have.Anchor, have.Bytes, have.uploadBy = h.Anchor, h.Bytes, time.Now().Add(holdUploadTimeout)
		t.chargeLocked(h, 1)
	}
	if h.Until > have.Until || h.Seconds > have.Seconds {
		t.version.Add(1)
	}
	have.Until, have.Seconds = max(have.Until, h.Until), max(have.Seconds, h.Seconds)
	t.byAnchor[h.Anchor] = have
}

// restore adds the holds of a record.
func (t *holdTable) restore(holds []hold) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, h := range holds {
		t.mergeLocked(h)
	}
}

// renew restarts the lifetime of an anchor's hold, if it has one.
func (t *holdTable) renew(anchor ids.BlockKey, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if h, exists := t.byAnchor[anchor]; exists {
		h.Until = uint32(now.Unix()) + h.Seconds
		t.mergeLocked(t.withSlackLocked(h.hold))
	}
}

// review follows a complete listing. It measures the holds, and ends those that have expired or lost their packs.
// If the rest leave eviction no way to make room, as after the budget was lowered, it ends and counts more.
func (t *holdTable) review(now time.Time) (broken int) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.cost = 0
	clear(t.byTenant)
	for anchor, h := range t.byAnchor {
		bytes := t.index.bytesUnder(anchor)
		if bytes > 0 {
			h.Bytes, h.uploadBy = uint32(min(bytes, 1<<31)), time.Time{}
		}

		switch {
		case int64(h.Until) < now.Unix() || (bytes == 0 && now.After(h.uploadBy)):
		case t.cost+t.costOf(h.hold) > t.cfg.BudgetBytes-t.cfg.BudgetBytes/headroomDivisor:
			broken++
		default:
			t.byAnchor[anchor] = h
			t.chargeLocked(h.hold, 1)
			continue
		}
		delete(t.byAnchor, anchor)
		t.version.Add(1)
	}
	return broken
}

// tryEvict reports whether p may be evicted. If so, a new hold on it waits for the round of deletes.
func (t *holdTable) tryEvict(p *pack) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if _, isHeld := t.byAnchor[p.anchor]; isHeld {
		return t.index.isReplaced(p)
	}
	t.evicting[p.anchor] = true
	return true
}

// endEvictions is called after a round of deletes.
func (t *holdTable) endEvictions() {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.evicting)
}

func (t *holdTable) snapshot() (holds []hold, version uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, h := range t.byAnchor {
		holds = append(holds, h.hold)
	}
	return holds, t.version.Load()
}

// isReplaced reports whether p needs a retired key, or a younger pack has all its pages.
func (x *index) isReplaced(p *pack) bool {
	x.mu.RLock()
	defer x.mu.RUnlock()
	return x.isReplacedLocked(p)
}

func (x *index) isReplacedLocked(p *pack) bool {
	members := p.run.Len() - 1
	return p.locked || slices.ContainsFunc(x.byAnchor[p.anchor], func(other *pack) bool {
		hasPages := other.parts.Contains(p.parts) && slices.Equal(other.run[:members], p.run[:members])
		return hasPages && other.age.lastUsed > p.age.lastUsed && x.isVisibleLocked(other)
	})
}

// bytesUnder returns the size of the packs that a hold on an anchor keeps.
func (x *index) bytesUnder(anchor ids.BlockKey) (bytes int64) {
	x.mu.RLock()
	defer x.mu.RUnlock()
	for _, p := range x.byAnchor[anchor] {
		if !x.isReplacedLocked(p) {
			bytes += p.bytes
		}
	}
	return bytes
}

// holdFile is what a node knows about the record.
type holdFile struct {
	loadedIn atomic.Pointer[leadership]

	saving  chan struct{} // holds a token during a write, and guards the description of the last one below
	version uint64
	key     keyID
	savedAt time.Time
}

// admitHolds answers a node's request for holds.
func (s *Store) admitHolds(ctx context.Context, holds []hold) ([]bool, error) {
	if !s.observeLeader(time.Now()) || s.epoch.Load() == 0 {
		return nil, errNotReady
	}
	if err := s.loadHolds(ctx); err != nil {
		return nil, err
	}

	for {
		isHeld, isEvicting := s.keeper.holds.admit(holds, s.node.Hierarchy.Uploads().TenantCount())
		if !isEvicting {
			return isHeld, s.saveHolds(ctx)
		}
		if !sleep(ctx, joinPollInterval) {
			return nil, ctx.Err()
		}
	}
}

// syncHolds brings the holds up to date after a listing, and reports whether they are known.
func (s *Store) syncHolds(ctx context.Context, isLeader, isComplete bool) (areKnown bool) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	err := s.loadHolds(ctx)
	if areKnown = err == nil; areKnown && isComplete {
		if broken := s.keeper.holds.review(time.Now()); broken > 0 {
			s.cfg.Logger.Warn("evicting granted packs; raise object-store-size", "packs", broken)
		}
	}
	if areKnown && isLeader {
		err = s.saveHolds(ctx)
	}
	s.report(&s.holdsErr, err)
	return areKnown
}

// loadHolds reads the record. The leader does so once per term.
func (s *Store) loadHolds(ctx context.Context) error {
	role := s.keeper.role()
	if loaded := s.holdFile.loadedIn.Load(); loaded != nil && *loaded == role && role.isLeader {
		return nil
	}

	// Each pack may have a hold, which grows less than twofold by its encoding.
	stored, err := readUpTo(ctx, s.cfg.Bucket, holdsName, int64(maxRecordBytes+2*s.cfg.MaxPacks*binary.Size(hold{})))
	if err == nil {
		var r holdsRecord
		content, _, err := s.index.keys().openRecord(holdsName, stored)
		if errors.Is(err, errNewerFormat) {
			return fmt.Errorf("open %s: %w", holdsName, err)
		}
		if err = cmp.Or(err, json.Unmarshal(content, &r)); err != nil {
			s.failures.Add(1)
			s.cfg.Logger.Warn("cannot open "+holdsName+"; only running nodes will restore their grants", "error", err)
		}
		s.keeper.holds.restore(decodeHolds(r.Holds))
	} else if !errors.Is(err, paging.ErrNotFound) {
		return fmt.Errorf("read %s: %w", holdsName, err)
	}
	s.holdFile.loadedIn.Store(&role)
	return nil
}

// saveHolds returns when the record has all earlier changes, under the active key. Concurrent calls share a write.
func (s *Store) saveHolds(ctx context.Context) error {
	f, keys, wanted := &s.holdFile, s.index.keys(), s.keeper.holds.version.Load()
	select {
	case f.saving <- struct{}{}:
		defer func() { <-f.saving }()
	case <-ctx.Done():
		return ctx.Err()
	}
	if wanted == 0 || (f.version >= wanted && f.key == keys.active) {
		return nil
	}

	sleep(ctx, min(holdSaveInterval, s.cfg.PollInterval)-time.Since(f.savedAt))
	holds, version := s.keeper.holds.snapshot()
	content, err := json.Marshal(holdsRecord{formatVersion, encodeHolds(holds)})
	if err = cmp.Or(err, s.confirmEpoch(ctx)); err == nil {
		err = keys.putRecord(ctx, s.cfg.Bucket, holdsName, content)
	}
	if err != nil {
		return fmt.Errorf("write %s: %w", holdsName, err)
	}

	// A successor may have read the record before this write.
	if s.observeLeader(time.Now()); s.keeper.role() != *f.loadedIn.Load() {
		return errNotReady
	}
	f.version, f.key, f.savedAt = version, keys.active, time.Now()
	return nil
}
