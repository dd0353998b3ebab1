package nvme

import (
	"fmt"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// Group commit limits.
const (
	maxGroupRuns = 4096
	// Deletes alone start a commit once there are removeGroup of them, the oldest has waited
	// removeDelay, or a Store needs their slots.
	removeGroup = 1024
	removeDelay = 20 * time.Millisecond
	// Meta updates alone start a commit once there are updateGroup of them. Beyond maxUpdates they
	// are dropped.
	updateGroup = 4096
	maxUpdates  = 1 << 16
)

// group is the work of one commit.
type group struct {
	runs    []*run
	removes []tier.Ref
	updates map[tier.Ref]metaUpdate
}

// metaUpdate is a stored page with a new Meta.
type metaUpdate struct {
	page      tier.Page // without Key
	namespace uint32
}

// commitQueue holds the committer's work: written runs and records to delete. Every entry owns a
// slot, so the budget bounds its size.
type commitQueue struct {
	wake chan struct{} // capacity 1

	mu      sync.Mutex
	runs    []*run
	removes []tier.Ref
	updates map[tier.Ref]metaUpdate
	since   time.Time // when the oldest delete was queued
	urgent  bool
	paused  bool // the index has failed; deletes wait until it reopens
	closed  bool
}

func (q *commitQueue) init() { q.wake = make(chan struct{}, 1) }

func (q *commitQueue) add(r *run) {
	q.mu.Lock()
	q.runs = append(q.runs, r)
	q.mu.Unlock()
	wake(q.wake)
}

func (q *commitQueue) remove(refs []tier.Ref, urgent bool) {
	if len(refs) == 0 {
		return
	}
	q.mu.Lock()
	if len(q.removes) == 0 {
		q.since = time.Now()
	}
	q.removes = append(q.removes, refs...)
	for _, r := range refs {
		delete(q.updates, r) // it would bring the record back
	}
	q.urgent = q.urgent || urgent
	q.mu.Unlock()
	wake(q.wake)
}

func (q *commitQueue) update(r tier.Ref, u metaUpdate) {
	q.mu.Lock()
	defer q.mu.Unlock()

	if q.updates == nil {
		q.updates = map[tier.Ref]metaUpdate{}
	}
	if len(q.updates) < maxUpdates {
		q.updates[r] = u
	}
	if len(q.updates) >= updateGroup {
		wake(q.wake)
	}
}

// expedite commits the pending deletes now, because a Store is waiting for their slots.
func (q *commitQueue) expedite() {
	q.mu.Lock()
	pending := len(q.removes) > 0
	q.urgent = q.urgent || pending
	q.mu.Unlock()
	if pending {
		wake(q.wake)
	}
}

// pause holds deletes back until resume.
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

// close makes nextGroup drain the queue and then stop.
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
		due := time.Until(q.since.Add(removeDelay))
		removing := len(q.removes) > 0 && !q.paused
		removeNow := removing && (q.urgent || q.closed || due <= 0 || len(q.removes) >= removeGroup)
		updating := len(q.updates) > 0 && !q.paused
		updateNow := updating && (q.closed || len(q.updates) >= updateGroup)

		// Written runs are committed immediately, and pending deletes and updates ride along.
		if len(q.runs) > 0 || removeNow || updateNow {
			g := group{runs: q.runs[:min(len(q.runs), maxGroupRuns)]}
			q.runs = append([]*run(nil), q.runs[len(g.runs):]...)
			if removing {
				g.removes, q.removes, q.urgent = q.removes, nil, false
			}
			if updating {
				g.updates, q.updates = q.updates, nil
			}
			q.mu.Unlock()
			return g, true
		}

		closed := q.closed
		q.mu.Unlock()
		if closed {
			return group{}, false
		}
		if !removing {
			<-q.wake
			continue
		}

		timer := time.NewTimer(due)
		select {
		case <-q.wake:
		case <-timer.C:
		}
		timer.Stop()
	}
}

// UpdateMeta implements tier.Durable.
func (t *Tier) UpdateMeta(p tier.Page, r tier.Ref) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Queueing under t.mu orders the update before the page's deletion, which cancels it.
	number, known := t.numbers[namespaceKeyOf(&p)]
	if t.state != tier.Closed && known && t.pageAtLocked(r) != nil {
		t.queue.update(r, metaUpdate{page: p, namespace: number})
	}
}

// committer performs group commits until Close. It syncs the written segments, then writes the new
// records and the deletes to the index in one synced batch. Work that arrives meanwhile forms the
// next group.
func (t *Tier) committer(clock *ioClock) {
	for {
		g, ok := t.queue.nextGroup()
		if !ok {
			return
		}
		clock.begin()
		t.commitGroup(g)
		clock.end()
	}
}

func (t *Tier) commitGroup(g group) {
	runs := t.dropAbandoned(g.runs)

	// Page bytes must be durable before any record points to them.
	runs = t.syncSegments(runs)
	if len(runs) == 0 && len(g.removes) == 0 && len(g.updates) == 0 {
		return
	}

	var records []record
	for _, r := range runs {
		records = append(records, r.call.records[r.first:r.end]...)
	}
	for ref, u := range g.updates {
		u.page.Key = paging.StorageKey(u.page.ID.Namespace, u.page.ID.Hash, u.page.ID.Part)
		records = append(records, newRecord(&u.page, u.namespace, ref))
	}

	if err := t.manifest.commit(records, g.removes); err != nil {
		t.commitFailed(runs, g.removes, err)
		return
	}

	t.counters.groups.Add(1)
	t.counters.groupPages.Add(int64(len(records) - len(g.updates)))
	t.publish(runs)
	t.finishDeletes(g.removes)
}

// dropAbandoned frees the runs whose Store has already returned.
func (t *Tier) dropAbandoned(runs []*run) []*run {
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
// only once. So the tier is bypassed, and every run that began before the failure is discarded even
// if a later sync succeeds.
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
		t.counters.segmentSyncs.Add(1)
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

	live := runs[:0]
	for _, r := range runs {
		if r.seg.syncFailures.Load() != r.syncFailures {
			t.failRun(r, fmt.Errorf("segment %d: sync failed after the write: %w", r.seg.id, paging.ErrIO))
			continue
		}
		live = append(live, r)
	}
	return live
}

// commitFailed handles a group that may or may not have reached the index. Its slots stay dead
// until a working index has deleted their records.
func (t *Tier) commitFailed(runs []*run, removes []tier.Ref, err error) {
	t.queue.pause()
	t.bypass("index: " + err.Error())
	t.counters.writeErrors.Add(1)
	uncertain := append([]tier.Ref(nil), removes...)
	t.mu.Lock()
	for _, r := range runs {
		for _, rec := range r.call.records[r.first:r.end] {
			t.inFlightBytes -= int64(rec.bytes)
			t.deadBytes += int64(rec.bytes)
			t.alloc.slotAt(rec.ref).owner = deadOwner
			uncertain = append(uncertain, rec.ref)
		}
	}
	t.mu.Unlock()

	t.queue.remove(uncertain, false)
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
			r.seg.written = rec.ref
			t.counters.storedBytes.Add(int64(rec.bytes))
		}
	}
	t.mu.Unlock()

	for _, r := range runs {
		if r.call.stored(r) {
			continue
		}

		// The caller gave up and will never learn these refs, so delete the pages.
		var refs []tier.Ref
		for _, rec := range r.call.records[r.first:r.end] {
			refs = append(refs, rec.ref)
		}
		t.queueDeletes(refs)
	}
}
