package nvme

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/pebbledb"
	"github.com/kvtier/kvtier/tier/storage"
)

// recordsPerProgress is the number of records between progress reports.
const recordsPerProgress = 1 << 16

// Recover implements storage.Durable. It rebuilds the allocator from the index, and calls keep for
// each page so that the caller can assign it an owner or reject it.
//
// It drops records whose slot is missing or already taken, whose namespace is unknown, or whose
// storage key does not match. Slots without a record become free.
func (t *Tier) Recover(
	ctx context.Context,
	keep func(storage.Record) (owner uint32, ok bool),
	progress func(done, total int64),
) error {
	t.mu.Lock()
	state := t.state
	alreadyCalled := t.recovering
	t.recovering = true
	if state != storage.Closed && !alreadyCalled {
		t.workers.Add(1) // Close must not release the files while recovery is moving pages
	}
	t.mu.Unlock()

	if state == storage.Closed {
		return paging.ErrClosed
	}
	if alreadyCalled {
		return fmt.Errorf("recovery has already run: %w", paging.ErrInvalid)
	}
	if progress == nil {
		progress = func(int64, int64) {}
	}

	err := withWatchdog(ctx, t.cfg.stallTimeout, func(ctx context.Context, heartbeat *atomic.Int64) error {
		defer t.workers.Done()
		return t.recover(ctx, keep, progress, heartbeat)
	}, func() {})
	if err != nil {
		return fmt.Errorf("recover nvme tier %s: %w", t.cfg.Dir, t.resetIfCorrupt(err))
	}
	return nil
}

// recover does the work of Recover under the watchdog. It increments heartbeat to show progress.
func (t *Tier) recover(
	ctx context.Context,
	keep func(storage.Record) (uint32, bool),
	progress func(done, total int64),
	heartbeat *atomic.Int64,
) error {
	idx := t.index
	if err := t.fitBudget(ctx, heartbeat); err != nil {
		return err
	}

	// Restore the records one by one. The total is only an estimate, so it is raised as needed to
	// keep the reported progress within 100%.
	r := recovery{t: t, keep: keep}
	total := idx.estimateRecords(ctx.Done())
	done := int64(0)
	err := idx.scan(ctx, ctx.Done(), func(key, value []byte) error {
		heartbeat.Add(1)
		r.restoreRecord(key, value)
		done++
		if done%recordsPerProgress == 0 {
			progress(done, max(total, done))
		}
		return nil
	})
	if err != nil {
		return pebbledb.ClassifyError(err)
	}

	progress(done, done)
	t.finishRecovery(r.deletes)
	return nil
}

// finishRecovery makes the tier Ready and queues the dropped records for deletion.
func (t *Tier) finishRecovery(deletes []storage.Ref) {
	// Queue the deletes before becoming Ready, so that they cannot remove a new record that reuses
	// the same ref.
	t.queue.remove(deletes, false /* urgent */)
	t.mu.Lock()
	if t.state == storage.Loading {
		t.state = storage.Ready
	}
	t.mu.Unlock()
	wake(t.growNow)
}

// recovery holds the state of one Recover call.
type recovery struct {
	t       *Tier
	keep    func(storage.Record) (uint32, bool)
	deletes []storage.Ref // records without a slot, to be deleted
}

// restoreRecord restores the page of one index entry, or arranges for the entry to be deleted.
func (r *recovery) restoreRecord(key, value []byte) {
	t := r.t
	rec, err := decodeRecord(key, value)
	if err != nil {
		t.counters.recordsDropped.Add(1)
		if ref, ok := refOfKey(key); ok {
			r.deletes = append(r.deletes, ref)
		}
		return
	}

	// Allocate the record's slot. Without a slot there is nothing to free, so the record is only
	// deleted from the index.
	ns, ok := t.restoreSlot(&rec)
	if !ok {
		t.counters.recordsDropped.Add(1)
		r.deletes = append(r.deletes, rec.ref)
		return
	}

	// A page that is rejected from here on keeps its slot until its record is deleted.
	if paging.StorageKey(ns.id, rec.hash, int(rec.part)) != rec.key { // the record is inconsistent
		t.counters.recordsDropped.Add(1)
		t.Free(rec.ref)
		return
	}

	page := storage.Page{
		ID:         paging.PageID{BlockID: paging.BlockID{Namespace: ns.id, Hash: rec.hash}, Part: int(rec.part)},
		Key:        rec.key,
		Bytes:      rec.bytes,
		Checksum:   rec.sum,
		Meta:       rec.meta,
		Parent:     rec.parent,
		Generation: ns.generation,
	}

	// Offer the page to the caller without holding t.mu, because the caller takes its own lock and
	// may free pages meanwhile.
	owner, ok := r.keep(storage.Record{Page: page, Ref: rec.ref})
	if !ok || owner >= badSlotOwner {
		t.Free(rec.ref)
		return
	}

	t.mu.Lock()
	if s := t.pageAtLocked(rec.ref); s != nil { // the caller may have freed it already
		s.owner = owner
	}
	t.mu.Unlock()
}

// restoreSlot makes a record's page loadable and returns its namespace.
func (t *Tier) restoreSlot(rec *record) (namespaceKey, bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	id := locationOf(rec.ref).Extent
	t.nextSegment = max(t.nextSegment, id+1)
	ns, known := t.namespaces[rec.namespace]
	if !known || !t.alloc.allocAt(rec.ref, rec.bytes, 0) {
		return namespaceKey{}, false
	}

	t.segments[id].writtenSlot = rec.ref
	t.pageBytes += int64(rec.bytes)
	t.pages++
	return ns.namespaceKey, true
}

// fitBudget puts the segments found by Open into service, after shrinking them if the budget was
// lowered. Until the tier is Ready, no other goroutine changes the segments.
func (t *Tier) fitBudget(ctx context.Context, heartbeat *atomic.Int64) error {
	var total int64
	for _, s := range t.segments {
		total += s.bytes
	}
	if total > t.cfg.BudgetBytes {
		if err := t.shrink(ctx, heartbeat); err != nil {
			return fmt.Errorf("shrink to the budget: %w", err)
		}
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range t.segments {
		t.alloc.addSegment(s.id, s.bytes)
		t.allocatedBytes += s.bytes
	}
	return nil
}
