package nvme

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/pebbledb"
)

// recordsPerProgress is the number of records between progress reports.
const recordsPerProgress = 1 << 16

// Recover implements tier.Durable. It drops records whose slot is missing or already taken, whose
// namespace is unknown, or whose storage key does not match. Slots without a record become free.
func (t *Tier) Recover(
	ctx context.Context,
	keep func(tier.Record) (owner uint32, ok bool),
	progress func(done, total int64),
) error {
	t.mu.Lock()
	state := t.state
	repeated := t.recovering
	t.recovering = true
	t.mu.Unlock()

	if state == tier.Closed {
		return paging.ErrClosed
	}
	if repeated {
		return fmt.Errorf("recovery has already run: %w", paging.ErrInvalid)
	}
	if progress == nil {
		progress = func(int64, int64) {}
	}

	err := withWatchdog(ctx, t.cfg.stallTimeout, func(ctx context.Context, heartbeat *atomic.Int64) error {
		return t.recover(ctx, keep, progress, heartbeat)
	}, func() {})
	if err != nil {
		return fmt.Errorf("recover nvme tier %s: %w", t.cfg.Dir, t.resetIfCorrupt(err))
	}
	return nil
}

func (t *Tier) recover(
	ctx context.Context,
	keep func(tier.Record) (uint32, bool),
	progress func(done, total int64),
	heartbeat *atomic.Int64,
) error {
	m := t.manifest
	if err := t.fitBudget(ctx, heartbeat); err != nil {
		return err
	}

	r := recovery{t: t, keep: keep}
	total := m.estimateRecords(ctx.Done())
	done := int64(0)
	err := m.scan(ctx, ctx.Done(), func(key, value []byte) error {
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
	t.finishRecovery(r.removes)
	return nil
}

// finishRecovery makes the tier Ready and queues the dropped records for deletion.
func (t *Tier) finishRecovery(removes []tier.Ref) {
	t.mu.Lock()
	if t.state == tier.Loading {
		t.state = tier.Ready
	}
	t.mu.Unlock()
	t.queue.remove(removes, false)
	wake(t.growNow)
}

// recovery holds the state of one Recover call.
type recovery struct {
	t       *Tier
	keep    func(tier.Record) (uint32, bool)
	removes []tier.Ref // records to delete
}

// restoreRecord processes one index entry.
func (r *recovery) restoreRecord(key, value []byte) {
	t := r.t
	rec, err := decodeRecord(key, value)
	if err != nil {
		t.counters.recordsDropped.Add(1)
		if ref, ok := refOfKey(key); ok {
			r.removes = append(r.removes, ref)
		}
		return
	}

	// Claim the slot as dead first. If the page is rejected below, the slot stays unusable until
	// its record is deleted.
	p := locationOf(rec.ref)
	t.mu.Lock()
	t.nextSegment = max(t.nextSegment, p.Extent+1)
	ns, known := t.namespaces[rec.namespace]
	if !known || t.segments[p.Extent] == nil || t.alloc.Restore(p, uint64(rec.bytes), deadOwner) != nil {
		t.mu.Unlock()
		t.counters.recordsDropped.Add(1)
		r.removes = append(r.removes, rec.ref)
		return
	}

	t.deadBytes += int64(rec.bytes)
	id := ns.id
	t.mu.Unlock()

	if paging.StorageKey(id, rec.hash, int(rec.part)) != rec.key { // the record is inconsistent
		t.counters.recordsDropped.Add(1)
		r.removes = append(r.removes, rec.ref)
		return
	}

	page := tier.Page{
		ID:  paging.PageID{BlockID: paging.BlockID{Namespace: id, Hash: rec.hash}, Part: int(rec.part)},
		Key: rec.key, Bytes: rec.bytes, Sum: rec.sum, Meta: rec.meta,
	}

	owner, ok := r.keep(tier.Record{Page: page, Ref: rec.ref})
	if !ok || owner >= badSlotOwner {
		r.removes = append(r.removes, rec.ref)
		return
	}

	t.mu.Lock()
	t.alloc.SetOwner(p, owner)
	t.deadBytes -= int64(rec.bytes)
	t.pageBytes += int64(rec.bytes)
	t.pages++
	t.mu.Unlock()
	t.counters.recovered.Add(1)
}

// fitBudget puts the segments found by Open into service. If the budget was lowered, it first
// deletes the emptiest ones.
func (t *Tier) fitBudget(ctx context.Context, heartbeat *atomic.Int64) error {
	t.mu.Lock()
	segments := make([]*segment, 0, len(t.segments))
	var total int64
	for _, s := range t.segments {
		segments = append(segments, s)
		total += s.bytes
	}

	t.heldBytes = total
	t.mu.Unlock()

	if total > t.cfg.BudgetBytes {
		live := map[paging.ExtentID]int64{}
		err := t.manifest.scan(ctx, ctx.Done(), func(key, value []byte) error {
			heartbeat.Add(1)
			if rec, err := decodeRecord(key, value); err == nil {
				live[locationOf(rec.ref).Extent] += int64(rec.bytes)
			}
			return nil
		})
		if err != nil {
			return pebbledb.ClassifyError(err)
		}

		slices.SortFunc(segments, func(a, b *segment) int {
			return cmp.Or(cmp.Compare(live[a.id], live[b.id]), cmp.Compare(a.id, b.id))
		})

		for total > t.cfg.BudgetBytes {
			s := segments[0]
			segments = segments[1:]
			total -= s.bytes
			t.mu.Lock()
			delete(t.segments, s.id)
			t.dropBytes += s.bytes
			t.mu.Unlock()

			t.dropSegments(new(ioClock), []*segment{s})
			heartbeat.Add(1)
			if ctx.Err() != nil {
				return ctx.Err()
			}
		}
	}

	var errs []error
	t.mu.Lock()
	defer t.mu.Unlock()

	for _, s := range segments {
		errs = append(errs, t.addSegmentLocked(s))
	}
	return errors.Join(errs...)
}
