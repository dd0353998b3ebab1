package tier

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/speed"
)

// This file keeps a slow disk from being worse than a dead one. Package speed judges each disk against
// the others. An excluded disk keeps its pages, but nobody sees them: lookups miss, peers are not
// offered them, and engines may write them again. They return when the disk recovers.

// errTooSlow ends the transfers that wait for a slow disk or device.
var errTooSlow = fmt.Errorf("the disk or device is too slow: %w", paging.ErrUnavailable)

// judgeDisksLocked excludes and restores disks, and starts their probes. It may release the lock.
func (h *Hierarchy) judgeDisksLocked(now time.Time) {
	var attached []*disk
	var meters []*speed.Meter
	for _, d := range h.catalog.disks {
		if d.driver != nil {
			attached, meters = append(attached, d), append(meters, d.speed)
		}
	}

	for _, i := range speed.Judge(now, meters) {
		h.probeLocked(attached[i].driver.Probe, meters[i])
	}

	for _, d := range attached {
		changed := d.excluded != d.speed.Excluded()
		if d.excluded = d.speed.Excluded(); d.excluded {
			h.scheduler.abandonLaneLocked(h.scheduler.disks[d.num])
		}
		h.scheduler.abandonHungLoadsLocked(h.scheduler.disks[d.num], now)
		if changed {
			h.reportExclusionLocked(d)
		}
	}
}

// recordBatch reports a batch that has ended to its lane, and to the meter of its disk or device. The
// lock must be held.
func recordBatch(meter *speed.Meter, batch *transferBatch, start, end time.Time, errs []error) {
	l := batch.queue.lane
	read := speed.Read{Start: start, End: end, Saturated: l.hasBacklog()}
	for i, t := range batch.transfers {
		// A page that fails its checksum was read at full speed, and may have been changed in RAM.
		if errs[i] == nil || errors.Is(errs[i], paging.ErrCorrupt) {
			read.Bytes += t.bytes
			read.Pages++
		}
	}
	meter.Finish(read)

	l.overdueAt = time.Time{}
	if end.Sub(start) >= speed.OverdueAfter {
		l.overdueAt = end
	}
}

// probeLocked measures a disk or device in the background.
func (h *Hierarchy) probeLocked(probe func(context.Context) (int64, time.Duration), meter *speed.Meter) {
	h.lifecycle.workers.Go(func() {
		bytes, took := probe(h.lifecycle.requestCtx)
		now := time.Now()

		h.mu.Lock()
		defer h.mu.Unlock()
		meter.FinishProbe(speed.Read{Start: now.Add(-took), End: now, Bytes: bytes})
	})
}

// reportExclusionLocked tells the log, the change feed and the presence watchers that the pages of a
// disk have disappeared or returned. It may release the lock.
func (h *Hierarchy) reportExclusionLocked(d *disk) {
	c := h.catalog
	if d.excluded {
		h.cfg.Logger.Warn("disk is excluded", "disk", d.Name, "reason", d.speed.Problem())
	} else {
		h.cfg.Logger.Info("disk is in use again", "disk", d.Name)
		h.scheduler.disks[d.num].saturation = saturation{}
		c.dirty.changed.notify()
	}

	h.eachBlockLocked(func(b *block) {
		parts := c.partsOnDisk(d, b)
		if parts.IsEmpty() {
			return
		}

		// Pages that are still in RAM are written to the other disks.
		c.blockChanged(b)
		if c.disks.avoids(d, time.Now()) {
			for _, part := range parts.Intersect(c.ram.parts(b)).All() {
				c.discardPage(c.disk, b, part)
			}
		}
	})
}

// abandonLaneLocked ends all transfers on a lane of an excluded disk or device, except those of a
// scrub.
func (s *scheduler) abandonLaneLocked(l *lane) {
	var transfers []*transfer
	for _, batch := range l.inDriver {
		transfers = append(transfers, batch.transfers...)
	}
	for _, q := range l.waiting {
		transfers = append(transfers, q.flow.transfers...)
	}

	for _, t := range transfers {
		isScrub := t.buffer != nil && len(t.waiters) > 0 && t.waiters[0].flow.peer == ""
		if t.lane == l && !isScrub {
			s.abandonLocked(t)
		}
	}
}

// abandonHungLoadsLocked ends the transfers that a load waits for, if they hang or are queued behind hung ones. A disk
// with bad sectors is not excluded, and a load's deadline is too distant to detect them.
func (s *scheduler) abandonHungLoadsLocked(l *lane, now time.Time) {
	isLoad := func(w waiter) bool { return !w.flow.load.Due.IsZero() }
	for _, batch := range l.inDriver {
		if now.Sub(batch.started) < hangTimeout {
			return
		}
		for _, t := range batch.transfers {
			if slices.ContainsFunc(t.waiters, isLoad) {
				s.abandonLocked(t)
			}
		}
	}

	// Every running batch hangs. The lane replaces only maxHungBatches of them, and after that it starts nothing.
	isFull := len(l.inDriver) > 0 && l.running-l.hung >= l.depth
	if !isFull || now.Sub(l.inDriver[len(l.inDriver)-1].started) < stuckLaneTimeout {
		return
	}
	var queued []*transfer
	for _, q := range l.waiting {
		queued = append(queued, q.flow.transfers...)
	}
	for _, t := range queued {
		if t.lane == l && slices.ContainsFunc(t.waiters, isLoad) {
			s.abandonLocked(t)
		}
	}
}

// abandonLocked ends a local transfer at once, so that its page can come from another source or be
// written again. If it is running, it keeps only the memory that the driver uses, and its result is
// discarded.
func (s *scheduler) abandonLocked(t *transfer) {
	switch t.state {
	case transferDone:
		return
	case transferRunning:
		t.abandonedIn = s.catalog.index.namespaceOf(t.block)
		if t.from != s.catalog.disk {
			t.from.pin(t.block)
		}
	case transferQueued:
		t.lane.queuedPages--

		// A PeerReader returns the buffer of every failed read, so charge it as if the read had started.
		if t.buffer != nil {
			t.waiters[0].flow.queueOn(t.lane).addPeerBytes(t.bytes)
		}
	}
	s.finishLocked(t, nil, 0, errTooSlow)
}

// releaseAbandonedLocked frees what abandonLocked has kept, once the driver no longer uses it.
func (s *scheduler) releaseAbandonedLocked(t *transfer) {
	if t.to != nil {
		s.catalog.freeReserved(t.to, t.abandonedIn, t.part, t.slot)
	}
	if t.from != s.catalog.disk {
		s.catalog.unpin(t.from, t.block)
	}
}

// isOverdue reports whether the lane's reads currently take so long that another source is worth asking.
func (l *lane) isOverdue(now time.Time) bool {
	isStuck := len(l.inDriver) > 0 && now.Sub(l.inDriver[0].started) >= speed.OverdueAfter
	return isStuck || now.Sub(l.overdueAt) < rateLifetime
}

// overdueDisksLocked returns the disks whose reads are overdue. If that is most of several disks, the
// cause is load, which asking peers would only spread, and it returns none.
func (s *scheduler) overdueDisksLocked(now time.Time) (overdue []*disk) {
	for i, l := range s.disks {
		if d := s.catalog.disks[i]; d.driver != nil && !d.excluded && l.isOverdue(now) {
			overdue = append(overdue, d)
		}
	}
	if len(overdue) > max(1, len(s.disks)/2) {
		return nil
	}
	return overdue
}

// preferPeersLocked switches the rows that need an overdue disk to the peers that have them. This
// covers a disk that is not excluded, or not yet. It acts at most once per fetch, and releases the lock
// during the lookup.
func (l *loader) preferPeersLocked() {
	h, c := l.h, l.h.catalog
	if h.cfg.Peers == nil || l.preferredPeers {
		return
	}
	overdue := h.scheduler.overdueDisksLocked(time.Now())
	if len(overdue) == 0 {
		return
	}

	l.preferredPeers = true
	h.mu.Unlock()
	peerParts := make([]paging.PartSet, len(l.rows))
	l.locateRows(0, peerParts)
	h.mu.Lock()

	// Keep what an earlier lookup found, because the plan relies on it.
	for i, parts := range l.peerParts {
		peerParts[i] = peerParts[i].Union(parts)
	}
	l.peerParts = peerParts

	for i := range l.rows {
		l.maybeYieldLocked()
		b := l.blockLocked(i)
		if b == nil {
			continue
		}

		needed := l.slowPartsLocked(i, l.parts).Intersect(c.disk.parts(b))
		isOverdue := slices.ContainsFunc(overdue, func(d *disk) bool { return c.partsOnDisk(d, b).Overlaps(needed) })
		if !isOverdue || !l.peerParts[i].Contains(needed) {
			continue
		}

		// Each waiter of an abandoned transfer retries it on the peers.
		l.rows[i].skipDisk = true
		for t := h.scheduler.firstArrivingLocked(c.ram, b); t != nil; t = t.next {
			if t.from == c.disk && needed.Has(t.part) {
				h.scheduler.abandonLocked(t)
			}
		}
	}
}
