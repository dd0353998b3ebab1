package nvme

import (
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file adds segment files (the files that hold page bytes) in the background, so that a Store
// rarely has to wait for one.

// Backoff range for retrying a failed segment allocation.
const (
	minGrowWait = time.Second
	maxGrowWait = time.Minute
)

// preallocator creates and deletes segments until Close. This is separate from maintenanceLoop,
// which has to detect a hung disk and so must not block on segment I/O.
//
// Segments are only fallocated. Filling them with zeros would make the first write to each slot
// faster, but would double the bytes written until the disk is full.
func (t *Tier) preallocator(timer *ioTimer) {
	for {
		t.deleteSegments(timer, t.takeSegmentsToDelete())
		if t.beginGrow() {
			t.reportGrow(t.grow(timer))
			continue
		}
		select {
		case <-t.closing:
			return
		case <-t.growNow:
		}
	}
}

// beginGrow reports whether to add a segment now and, if so, charges it to the budget.
func (t *Tier) beginGrow() bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.state != storage.Ready || t.growPauseReason != "" || t.allocatedBytes+t.segmentSize > t.cfg.BudgetBytes {
		return false
	}

	// Stop once enough empty space is ready, unless a waiting Store may need a larger segment.
	emptyBytes := t.emptyBytesLocked()
	storeNeedsSegment := t.waitingStores > 0 && t.alloc.bestFit(t.segmentSize) == 0
	if !storeNeedsSegment && emptyBytes > 0 && emptyBytes+t.segmentSize > t.cfg.PreallocateBytes {
		return false
	}

	t.growing = true
	t.growID = t.nextSegment
	t.growBytes = t.segmentSize
	t.nextSegment++
	t.allocatedBytes += t.growBytes
	return true
}

// reportGrow passes the result of grow to finishGrow, and logs a failure after unlocking.
func (t *Tier) reportGrow(s *segment, err error) {
	if allocated, err := t.finishGrow(s, err); err != nil {
		t.log.Warn("nvme tier cannot grow",
			"allocated_bytes", allocated, "budget_bytes", t.cfg.BudgetBytes, "error", err)
	}
}

// finishGrow puts a new segment into service, or records the failure and schedules a retry. It
// returns the total size of the segments, and err unchanged.
func (t *Tier) finishGrow(s *segment, err error) (allocatedBytes int64, _ error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.growing = false
	if err != nil {
		t.allocatedBytes -= t.growBytes
		t.growRetryAt = time.Now().Add(t.growBackoff.NextBackOff())
		t.growPauseReason = err.Error()
		t.counters.growErrors.Add(1)
	} else {
		t.addSegmentLocked(s)
		t.growBackoff.Reset()
		t.counters.segmentsAdded.Add(1)
	}
	t.notifySpaceLocked()
	return t.allocatedBytes, err
}

// grow creates the segment file that beginGrow reserved. The file gets its final name only after
// its size is durable.
func (t *Tier) grow(timer *ioTimer) (*segment, error) {
	timer.begin()
	defer timer.end()

	// Leave enough free space on the file system for other programs and for the index.
	name := segmentName(t.growID)
	free, total, err := t.vol.FreeBytes()
	if err != nil {
		return nil, err
	}
	if keep := total / 100 * t.cfg.KeepFreePercent; keep > 0 && free-t.growBytes < keep {
		return nil, fmt.Errorf("another segment would leave less than %d%% of the file system free; "+
			"free some space or lower nvme: %w", t.cfg.KeepFreePercent, paging.ErrNoSpace)
	}
	if room := free - t.cfg.headroomBytes; room < t.growBytes {
		return nil, fmt.Errorf("the file system has %d bytes free, a segment needs %d and the index %d: %w",
			free, t.growBytes, t.cfg.headroomBytes, paging.ErrNoSpace)
	}
	if t.cfg.Reserve != nil {
		if reserve := t.cfg.Reserve(); free-t.cfg.headroomBytes-t.growBytes < reserve {
			return nil, fmt.Errorf("another segment would use the %s that the data directory needs on this file "+
				"system; free some space or lower nvme: %w", units.FormatBytes(reserve), paging.ErrNoSpace)
		}
	}

	// Each timer.begin below restarts the hang timer, so that slow steps do not add up to a hang.
	f, err := t.vol.Create(name+tmpSuffix, t.growBytes)
	if err != nil {
		return nil, err
	}
	if err = f.Sync(); err == nil {
		timer.begin()
		err = t.vol.Rename(name+tmpSuffix, name)
	}
	if err != nil {
		timer.begin()
		err = errors.Join(err, f.Close())
		for _, leftover := range []string{name + tmpSuffix, name} { // a failed Rename may still have taken effect
			if removeErr := t.vol.Remove(leftover); !errors.Is(removeErr, os.ErrNotExist) {
				err = errors.Join(err, removeErr)
			}
		}
		return nil, err
	}
	return &segment{id: t.growID, file: f, bytes: t.growBytes}, nil
}
