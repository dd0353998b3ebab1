package objectstore

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file decides when blocks are uploaded, and which failures are retried. Each tenant has its own queue
// in the tiers and its own goroutine, so it waits for others only where they share bandwidth (upload.go).

const (
	// takeBlocks is the size of a batch. A tenant's reused blocks wait for at most one batch of its others.
	takeBlocks = 1 << 12

	// maxRetryBlocks limits a tenant's retries, along with one batch.
	maxRetryBlocks = 1 << 15

	// maxStrikes is how often a pack may fail for a reason of its own before it waits for its next use.
	maxStrikes = 6

	// After this many failed tries, a probe decides whether the fault lies with the packs or with the store.
	triesBeforeProbe = 3

	// flushAttempts is how often a stopping node tries its backlog, which is enough for a change of leader.
	flushAttempts = 3

	// A retry waits for one poll interval, which further failures double this many times.
	maxRetryDoublings = 3
)

// uploadLoop runs each tenant's uploads once per poll interval, which lets growing chains fill their packs,
// and earlier if the blocks might be evicted by then. After Flush, it runs them once more and returns.
func (s *Store) uploadLoop(ctx context.Context) {
	defer close(s.uploader.stopped)
	h := s.node.Hierarchy

	// Which blocks the store lacks is known only once it is listed, and the disks have loaded.
	isLoading := func(d tier.DiskStatus) bool { return d.State == storage.Loading }
	for !s.isUsable() || slices.ContainsFunc(h.Disks(), isLoading) {
		if !s.uploader.pause(ctx, min(joinPollInterval, s.cfg.PollInterval)) {
			break
		}
	}
	if ctx.Err() != nil {
		return
	}

	// A full store has probably evicted the blocks that it lacks. They would only displace better ones.
	hasAmpleRoom := s.usedBytes.Load() < s.cfg.BudgetBytes/4*3 && s.index.len() < s.cfg.MaxPacks/4*3
	if hasAmpleRoom {
		h.Uploads().QueueAllUploads()
	}

	var workers sync.WaitGroup
	defer workers.Wait()
	signals := map[string]chan struct{}{}
	for isStopping := false; !isStopping; {
		select {
		case <-ctx.Done():
			return
		case <-s.uploader.stopping:
			isStopping = true
		case <-h.Uploads().UploadsDue():
		case <-time.After(s.cfg.PollInterval):
		}

		for _, tenant := range h.Uploads().UploadBacklog().Tenants {
			if signals[tenant] == nil {
				signal := make(chan struct{}, 1)
				signals[tenant] = signal
				workers.Go(func() { s.tenantLoop(ctx, tenant, signal) })
			}
		}

		// Wake every tenant, because one without new blocks may have retries that are due.
		for _, signal := range signals {
			select {
			case signal <- struct{}{}:
			default:
			}
		}
	}
}

// Flush uploads the queued blocks of a stopping node, until ctx ends or the store fails or hangs. It must be
// called at most once, and needs Run. s may be nil.
func (s *Store) Flush(ctx context.Context) {
	if s == nil {
		return
	}
	ctx, cancel := s.watchdog.guard(ctx)
	defer cancel()

	close(s.uploader.stopping)
	select {
	case <-s.uploader.stopped:
	case <-ctx.Done():
	}

	if status := s.Status(); status.GetQueuedBlocks() > 0 {
		s.cfg.Logger.Warn("stopping with unfinished uploads to the object store",
			"blocks", status.GetQueuedBlocks(), "problem", status.GetProblem())
	}
}

// pause is like sleep, but also ends and returns false when the node is stopping.
func (u *uploader) pause(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-u.stopping:
	case <-time.After(d):
		return true
	}
	return false
}

// isUsable reports whether the latest poll has succeeded.
func (s *Store) isUsable() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.listed && s.pollErr == nil
}

// tenantLoop works off a tenant's backlog at each signal, and a last time when the node stops.
func (s *Store) tenantLoop(ctx context.Context, tenant string, signal <-chan struct{}) {
	retries := retryList{interval: s.cfg.PollInterval}
	for {
		select {
		case <-ctx.Done():
			return
		case <-s.uploader.stopping:
			s.flushBacklog(ctx, tenant, &retries)
			return
		case <-signal:
			s.uploadBacklog(ctx, tenant, &retries)
		}
	}
}

// flushBacklog is uploadBacklog for a node that cannot wait until its retries are due.
func (s *Store) flushBacklog(ctx context.Context, tenant string, retries *retryList) {
	for attempt := 1; s.isUsable(); attempt++ {
		retries.makeAllDue()
		s.uploadBacklog(ctx, tenant, retries)
		if retries.blocks == 0 || attempt == flushAttempts {
			return
		}
		if !sleep(ctx, min(retryDelay, s.cfg.PollInterval)) {
			return
		}
	}
}

// uploadBacklog alternates between a tenant's retries and its new blocks, so that neither can hold up the other.
func (s *Store) uploadBacklog(ctx context.Context, tenant string, retries *retryList) {
	for ctx.Err() == nil && s.isUsable() {
		again := retries.takeDue(time.Now())
		s.uploader.takenBlocks.Add(-int64(len(again.blocks)))
		retryFailed := s.uploadBatch(ctx, tenant, again, retries)

		// During an outage, the blocks that do not fit wait in the tiers.
		var fresh batch
		if retries.blocks < maxRetryBlocks {
			fresh.blocks = s.node.Hierarchy.Uploads().TakeUploads(tenant, takeBlocks)
		}
		freshFailed := s.uploadBatch(ctx, tenant, fresh, retries)

		// A failing store answers quickly, so without a pause this loop would flood it with requests.
		if retryFailed || freshFailed {
			isRunning := s.uploader.pause(ctx, s.cfg.PollInterval)
			if !isRunning {
				return
			}
		}

		mayHaveMore := len(again.blocks) > 0 || len(fresh.blocks) == takeBlocks
		if !mayHaveMore {
			return
		}
	}
}

// uploadBatch uploads a batch, and adds what remains to retries. It reports whether the store seems to fail.
func (s *Store) uploadBatch(ctx context.Context, tenant string, b batch, retries *retryList) (isFailing bool) {
	u := &s.uploader
	if len(b.blocks) == 0 {
		return false
	}
	if err := u.rounds.Acquire(ctx, 1); err != nil {
		return false
	}
	defer u.rounds.Release(1)
	u.takenBlocks.Add(int64(len(b.blocks)))
	defer u.takenBlocks.Add(-int64(len(b.blocks)))

	// A block is useless without its prefix, so the packs include the ancestors that the store lacks.
	set := s.withAncestors(b.blocks, s.isStored)
	drafts, used := s.cutPacks(set, nil /* victims */)
	if b.tries > 0 {
		// The ancestors have had their turn. Those that the store lacks have failed too, or were evicted.
		drafts = draftsWith(drafts, b.blocks)
		used = nil // a retry is not another use
		for _, id := range b.blocks {
			if _, isLocal := set[id]; !isLocal {
				u.skippedBlocks.Add(1)
			}
		}
	}
	s.upload(ctx, tenant, drafts, used)
	s.node.Hierarchy.Uploads().EndUploads(b.blocks)
	if ctx.Err() != nil {
		return false
	}

	// An idle node has no other upload whose success would show that the store works.
	isCauseUnknown := !b.isBad && b.tries+1 >= triesBeforeProbe
	if isCauseUnknown && slices.ContainsFunc(drafts, (*draft).mayBeBad) {
		b.isBad = s.takesProbe(ctx)
	}

	uploaded := s.uploadedBytes.Load()
	before := retries.blocks
	skipped, cause := retries.add(b, drafts, uploaded, time.Now())
	u.takenBlocks.Add(int64(retries.blocks - before))
	u.skippedBlocks.Add(int64(skipped))
	if skipped > 0 && u.mayWarn() {
		s.cfg.Logger.Warn("gave up uploading blocks to the object store until their next use",
			"tenant", tenant, "blocks", skipped, "error", cause)
	}

	problem := retries.problem(uploaded)
	if isNew := u.setProblem(tenant, problem); isNew {
		s.cfg.Logger.Warn("the object store is failing", "url", s.cfg.URL, "error", problem)
	}
	isStored := func(d *draft) bool { return d.err == nil }
	allFailed := len(drafts) > 0 && !slices.ContainsFunc(drafts, isStored)
	return problem != nil && allFailed
}

// draftsWith keeps the drafts that have any of blocks.
func draftsWith(drafts []*draft, blocks []paging.BlockID) []*draft {
	isWanted := make(map[paging.BlockID]bool, len(blocks))
	for _, id := range blocks {
		isWanted[id] = true
	}
	return slices.DeleteFunc(drafts, func(d *draft) bool {
		return !slices.ContainsFunc(d.blocks(), func(id paging.BlockID) bool { return isWanted[id] })
	})
}

// batch is a list of blocks to upload, and the history of their attempts.
type batch struct {
	blocks  []paging.BlockID
	tries   int
	strikes int  // the tries that failed although the store worked
	isBad   bool // the store has refused these blocks and taken others
	due     time.Time

	err      error // of the last try, if that may concern the whole store
	uploaded int64 // the node's uploaded bytes after the last try
}

// retryList holds the blocks of one tenant whose upload has failed. It does no I/O.
type retryList struct {
	interval time.Duration
	batches  []batch // oldest first
	blocks   int
}

// takeDue removes and returns the oldest batch that is due. It returns an empty one if there is none.
func (l *retryList) takeDue(now time.Time) (b batch) {
	if i := slices.IndexFunc(l.batches, func(b batch) bool { return !b.due.After(now) }); i >= 0 {
		b = l.batches[i]
		l.batches = slices.Delete(l.batches, i, i+1)
		l.blocks -= len(b.blocks)
	}
	return b
}

func (l *retryList) makeAllDue() {
	for i := range l.batches {
		l.batches[i].due = time.Time{}
	}
}

// add schedules the drafts of a batch that were not stored. uploaded counts the bytes that the node has
// uploaded so far. It returns how many blocks it has given up instead, and one reason.
//
// Each draft goes into one of three new batches, by the cause of its failure:
//
//   - untried: the uploads stopped before it. It is due again at once.
//   - failed: the store may be down. It is retried with a backoff, for as long as the outage lasts.
//   - rejected: the fault lies with the pack. It gets a strike, and is given up at maxStrikes.
func (l *retryList) add(from batch, drafts []*draft, uploaded int64, now time.Time) (skipped int, cause error) {
	untried := batch{tries: max(from.tries, 1), strikes: from.strikes}
	failed := batch{tries: from.tries + 1, strikes: from.strikes, uploaded: uploaded}
	failed.due = now.Add(l.interval << min(from.tries, maxRetryDoublings))
	rejected := failed
	rejected.strikes++

	// An outage may last for any time. But if later packs get through, the fault lies with those that fail.
	// bucket.ErrObject alone is no proof, because a store may refuse every object in the same way.
	othersGotThrough := from.err != nil && uploaded > from.uploaded
	wereBad := from.isBad || othersGotThrough
	rejected.isBad = wereBad
	untried.isBad = wereBad

	lastStored := -1
	for i, d := range drafts {
		if d.err == nil {
			lastStored = i
		}
	}

	for i, d := range drafts {
		if d.err == nil {
			continue
		}

		isOvertaken := i < lastStored
		isSingledOut := errors.Is(d.err, bucket.ErrObject) && lastStored >= 0
		isThrottled := errors.Is(d.err, bucket.ErrThrottled) // which can happen to any pack
		looksBad := (isOvertaken || isSingledOut) && !isThrottled

		var to *batch
		switch {
		case concernsOnePack(d.err):
			to = &rejected
		case errors.Is(d.err, errUntried):
			to = &untried
		case wereBad, looksBad:
			to = &rejected
			rejected.isBad = true
		default:
			to = &failed
			failed.err = d.err
		}

		// A full list stops the uploads of new blocks, so rejected packs may fill only half of it.
		lacksRoom := to == &rejected && l.blocks >= maxRetryBlocks/2
		isHopeless := to.strikes >= maxStrikes || errors.Is(d.err, errTooLarge)
		if lacksRoom || isHopeless {
			// Giving up a duplicate loses nothing, since another node uploads it.
			if !errors.Is(d.err, errDuplicate) {
				skipped += len(d.hashes)
				cause = d.err
			}
			continue
		}
		to.blocks = append(to.blocks, d.blocks()...)
		l.blocks += len(d.hashes)
	}

	for _, b := range []batch{untried, failed, rejected} {
		if len(b.blocks) > 0 {
			l.batches = append(l.batches, b)
		}
	}
	return skipped, cause
}

// problem returns a failure that awaits its retry, and since which the node has uploaded nothing.
func (l *retryList) problem(uploaded int64) error {
	for _, b := range slices.Backward(l.batches) {
		if b.err != nil && b.uploaded == uploaded {
			return b.err
		}
	}
	return nil
}
