package nvme

import (
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file implements group commit. Writer goroutines queue runs (sequences of adjacent pages)
// whose bytes they have written. A single committer goroutine takes all queued work as one group,
// syncs the segments, and then updates the index in one synced batch, so that many pages share the
// cost of the syncs.

// Group commit limits.
const (
	maxGroupRuns = 4096
	// Without a run to commit, deletes trigger a commit once there are deleteBatchSize of them, the
	// oldest has waited deleteDelay, or a Store needs their slots.
	deleteBatchSize = 1024
	deleteDelay     = 20 * time.Millisecond
	// Metadata updates trigger a commit once there are updateBatchSize of them. They are only hints,
	// so any beyond maxUpdates are dropped.
	updateBatchSize = 4096
	maxUpdates      = 1 << 16
)

// group is the work of one commit.
type group struct {
	runs    []*run
	deletes []storage.Ref
	updates map[storage.Ref]metaUpdate
}

// metaUpdate is a pending change to a stored page's Meta, the retention and last-use data that
// ranks the page after a restart.
type metaUpdate struct {
	page      storage.Page // without Key
	namespace uint32
}

// commitQueue holds the committer's work: written runs, records to delete and metadata updates.
// Each entry refers to a slot, so the disk budget bounds the size of the queue.
type commitQueue struct {
	wake chan struct{} // capacity 1

	mu             sync.Mutex
	runs           []*run
	deletes        []storage.Ref
	updates        map[storage.Ref]metaUpdate
	oldestDeleteAt time.Time // when the oldest pending delete was queued
	urgent         bool      // a Store is waiting for the slots of the queued deletes
	paused         bool      // the index has failed; deletes wait until it reopens
	closed         bool
}

func (q *commitQueue) init() { q.wake = make(chan struct{}, 1) }

// add queues a run whose bytes have been written.
func (q *commitQueue) add(r *run) {
	q.mu.Lock()
	q.runs = append(q.runs, r)
	q.mu.Unlock()
	wake(q.wake)
}

// remove queues records for deletion. If urgent is set, the commit starts without delay.
func (q *commitQueue) remove(refs []storage.Ref, urgent bool) {
	if len(refs) == 0 {
		return
	}
	q.mu.Lock()
	if len(q.deletes) == 0 {
		q.oldestDeleteAt = time.Now()
	}
	q.deletes = append(q.deletes, refs...)
	for _, r := range refs {
		delete(q.updates, r) // applying the update would recreate the record
	}
	q.urgent = q.urgent || urgent
	q.mu.Unlock()
	wake(q.wake)
}

// update queues a metadata update, replacing any earlier one for the same slot. While maxUpdates
// are queued, it discards the new update instead.
func (q *commitQueue) update(r storage.Ref, u metaUpdate) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.updates == nil {
		q.updates = map[storage.Ref]metaUpdate{}
	}
	if len(q.updates) < maxUpdates {
		q.updates[r] = u
	}
	if len(q.updates) >= updateBatchSize {
		wake(q.wake)
	}
}

// expedite commits the pending deletes now, because a Store is waiting for their slots.
func (q *commitQueue) expedite() {
	q.mu.Lock()
	pending := len(q.deletes) > 0
	q.urgent = q.urgent || pending
	q.mu.Unlock()
	if pending {
		wake(q.wake)
	}
}

// pause stops deletes and updates from being committed until resume is called.
func (q *commitQueue) pause() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.paused = true
}

func (q *commitQueue) resume() {
	q.mu.Lock()
	q.paused = false
	q.mu.Unlock()
	wake(q.wake)
}

// close makes nextGroup drain the queue and then stop. If the queue is paused, its deletes and
// updates are left uncommitted.
func (q *commitQueue) close() {
	q.mu.Lock()
	q.closed = true
	q.mu.Unlock()
	wake(q.wake)
}

// nextGroup waits for work. It returns false once the queue is closed and drained.
func (q *commitQueue) nextGroup() (group, bool) {
	for {
		q.mu.Lock()
		untilDue := time.Until(q.oldestDeleteAt.Add(deleteDelay))
		hasDeletes := len(q.deletes) > 0 && !q.paused
		deletesDue := hasDeletes && (q.urgent || q.closed || untilDue <= 0 || len(q.deletes) >= deleteBatchSize)
		hasUpdates := len(q.updates) > 0 && !q.paused
		updatesDue := hasUpdates && (q.closed || len(q.updates) >= updateBatchSize)

		// Written runs are committed immediately, and the group includes pending deletes and updates.
		if len(q.runs) > 0 || deletesDue || updatesDue {
			g := group{runs: q.runs[:min(len(q.runs), maxGroupRuns)]}
			q.runs = append([]*run(nil), q.runs[len(g.runs):]...)
			if hasDeletes {
				g.deletes, q.deletes, q.urgent = q.deletes, nil, false
			}
			if hasUpdates {
				g.updates, q.updates = q.updates, nil
			}
			q.mu.Unlock()
			return g, true
		}

		// Nothing is due. Without pending deletes there is no deadline, so only new work ends the
		// wait.
		closed := q.closed
		q.mu.Unlock()
		if closed {
			return group{}, false
		}
		if !hasDeletes {
			<-q.wake
			continue
		}

		// Wait for more work, or until the oldest delete is due.
		timer := time.NewTimer(untilDue)
		select {
		case <-q.wake:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// UpdateMeta implements storage.Durable.
func (t *Tier) UpdateMeta(p storage.Page, r storage.Ref) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Queueing under t.mu orders the update before the page's deletion, which cancels it.
	number, known := t.namespaceNumbers[namespaceKeyOf(&p)]
	if t.state != storage.Closed && known && t.pageAtLocked(r) != nil {
		t.queue.update(r, metaUpdate{page: p, namespace: number})
	}
}

// committer performs group commits until Close. It syncs the written segments, then writes the new
// records and the deletes to the index in one synced batch. Work that arrives meanwhile forms the
// next group.
func (t *Tier) committer(timer *ioTimer) {
	for {
		g, ok := t.queue.nextGroup()
		if !ok {
			return
		}
		timer.begin()
		t.commitGroup(g)
		timer.end()
	}
}

// commitGroup makes one group durable and reports the results to the waiting Store calls.
func (t *Tier) commitGroup(g group) {
	runs := t.failAbandonedRuns(g.runs)

	// Page bytes must be durable before any record points to them.
	runs = t.syncSegments(runs)
	if len(runs) == 0 && len(g.deletes) == 0 && len(g.updates) == 0 {
		return
	}

	// Write the new records, the metadata updates and the deletes in one batch. An update rewrites
	// the page's whole record.
	var records []record
	for _, r := range runs {
		records = append(records, r.call.records[r.first:r.end]...)
	}
	for ref, u := range g.updates {
		u.page.Key = paging.StorageKey(u.page.ID.Namespace, u.page.ID.Hash, u.page.ID.Part)
		records = append(records, newRecord(&u.page, u.namespace, ref))
	}

	if err := t.index.commit(records, g.deletes); err != nil {
		t.handleCommitError(runs, g.deletes, err)
		return
	}

	// The batch is durable. From here on, Store may report its pages, and the slots of the deleted
	// records may be reused.
	t.counters.groups.Add(1)
	t.counters.groupPages.Add(int64(len(records) - len(g.updates)))
	t.publish(runs)
	t.finishDeletes(g.deletes)
}

// failAbandonedRuns frees the runs whose Store has already returned, and returns the others.
func (t *Tier) failAbandonedRuns(runs []*run) []*run {
	live := runs[:0]
	for _, r := range runs {
		if r.call.isAbandoned() {
			t.failRun(r, paging.ErrExpired)
			continue
		}
		live = append(live, r)
	}
	return live
}

// syncSegments syncs the runs' segments and returns the runs that are now durable.
//
// A failed sync may lose everything written since the previous one, and the kernel reports that
// only once. So the tier stops accepting writes (state Bypass), and every run that began before the
// failure is discarded even if a later sync succeeds.
func (t *Tier) syncSegments(runs []*run) []*run {
	// On a full disk a group is scattered over many segments. Concurrent syncs share a cache flush.
	var syncs errgroup.Group
	syncs.SetLimit(t.cfg.WriteDepth)
	synced := map[*segment]bool{}
	for _, r := range runs {
		if synced[r.seg] {
			continue
		}
		synced[r.seg] = true
		syncs.Go(func() error {
			if err := r.seg.file.Sync(); err != nil {
				t.counters.writeErrors.Add(1)
				r.seg.syncFailures.Add(1)
				return segmentError("sync", r.seg.id, err)
			}
			return nil
		})
	}
	if err := syncs.Wait(); err != nil {
		t.bypass(err.Error())
	}

	// Each run has noted its segment's failure count. If the count has changed since, the run's
	// bytes may be lost.
	durable := runs[:0]
	for _, r := range runs {
		if r.seg.syncFailures.Load() != r.syncFailures {
			t.failRun(r, fmt.Errorf("segment %d: sync failed after the write: %w", r.seg.id, paging.ErrIO))
			continue
		}
		durable = append(durable, r)
	}
	return durable
}

// handleCommitError handles a failed index write, after which the group's records may or may not
// exist. Their slots are marked dead, and are not reused until the reopened index has deleted the
// records.
func (t *Tier) handleCommitError(runs []*run, deletes []storage.Ref, err error) {
	t.queue.pause()
	t.bypass("index: " + err.Error())
	t.counters.writeErrors.Add(1)
	mayExist := append([]storage.Ref(nil), deletes...)
	t.mu.Lock()
	for _, r := range runs {
		for _, rec := range r.call.records[r.first:r.end] {
			t.inFlightBytes -= int64(rec.bytes)
			t.deadBytes += int64(rec.bytes)
			t.alloc.slotAt(rec.ref).owner = deadOwner
			mayExist = append(mayExist, rec.ref)
		}
	}
	t.mu.Unlock()

	// Queue a delete for every record that may exist. The queue is paused, so the deletes run once
	// the index has reopened.
	t.queue.remove(mayExist, false /* urgent */)
	for _, r := range runs {
		r.call.fail(r.first, r.end, fmt.Errorf("commit to the index: %w: %w", err, paging.ErrIO))
	}
}

// publish counts committed pages as stored and notifies their Store calls.
func (t *Tier) publish(runs []*run) {
	t.mu.Lock()
	for _, r := range runs {
		for _, rec := range r.call.records[r.first:r.end] {
			t.inFlightBytes -= int64(rec.bytes)
			t.pageBytes += int64(rec.bytes)
			t.pages++
			r.seg.writtenSlot = rec.ref
			t.counters.storedBytes.Add(int64(rec.bytes))
		}
	}
	t.mu.Unlock()

	for _, r := range runs {
		if r.call.markStored(r) {
			continue
		}

		// The caller gave up and will never receive these refs, so delete the pages.
		var refs []storage.Ref
		for _, rec := range r.call.records[r.first:r.end] {
			refs = append(refs, rec.ref)
		}
		t.queueDeletes(refs)
	}
}
