package nvme

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file detects a lost disk: one that was wiped or removed, or can no longer be read. A lost
// disk stays in bypass, in which the tier rejects writes, until the caller reopens it.

const (
	// lossCheckTicks is the number of maintenance intervals between checks for a lost disk.
	lossCheckTicks = 4
	// A check lists at most this many segment files on average, so a large disk is listed about once a minute.
	segmentsPerLossCheck = 64
	// A disk is lost once no read has worked for this many times Config.HangTimeout.
	unreadableTimeouts = 3
)

// Lost returns a channel that receives one error if the disk is wiped or removed, stays unreadable,
// or turns out to have a corrupt index. The tier does not recover from that: the caller should close
// it and open it again. Nothing is deleted, so pages survive if the fault was temporary.
func (t *Tier) Lost() <-chan error { return t.lost }

// reportLost puts the tier in bypass and sends cause on the Lost channel, at most once.
func (t *Tier) reportLost(cause error) {
	if t.isLost.CompareAndSwap(false, true) {
		t.bypass(cause.Error())
		t.lost <- cause
	}
}

// lossCheckLoop looks for a lost disk until Close. Open files keep working after they are deleted,
// so no Store or Load would notice a wipe.
func (t *Tier) lossCheckLoop() {
	tick := time.NewTicker(lossCheckTicks * t.cfg.maintenanceInterval)
	defer tick.Stop()

	for round := 0; !t.isLost.Load(); round++ {
		select {
		case <-t.closing:
			return
		case <-tick.C:
		}

		// Take a snapshot, so that the directories are listed without the lock. Recovery may delete
		// segments, so the check waits until it has finished.
		t.mu.Lock()
		state := t.state
		segments := slices.Collect(maps.Values(t.segments))
		t.mu.Unlock()
		if state == storage.Loading {
			continue
		}

		expected := segments
		if round%(1+len(segments)/segmentsPerLossCheck) != 0 {
			expected = nil
		}
		if name := t.findMissingFile(expected); name != "" {
			t.reportLost(fmt.Errorf("the disk was wiped or removed: %s is missing: %w", name, paging.ErrIO))
		}

		// Keep testing a suspect disk, so that a loss or a recovery is detected even without loads.
		if suspect := state == storage.Bypass || t.readsFailing.Load(); suspect && len(segments) > 0 {
			t.readsFailing.Store(t.probeRead(new(ioTimer), segments[0]) != nil)
		}
	}
}

// findMissingFile returns the name of a file that should exist but does not, or "". It skips
// directories that cannot be listed, because that error may be temporary.
func (t *Tier) findMissingFile(segments []*segment) string {
	if root, err := t.vol.List(""); err == nil && !hasEntry(root, formatName) {
		return formatName
	}
	if index, err := t.vol.List(indexName); err == nil && len(index) == 0 {
		return indexName
	}
	if len(segments) == 0 {
		return ""
	}

	entries, err := t.vol.List(segmentDir)
	if err != nil {
		return ""
	}
	listed := map[paging.ExtentID]bool{}
	for _, e := range entries {
		id, _ := segmentNumber(e.name)
		listed[id] = true
	}

	// The tier itself may have deleted a segment meanwhile.
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, s := range segments {
		if !listed[s.id] && t.segments[s.id] != nil {
			return segmentName(s.id)
		}
	}
	return ""
}

// checkReadable reports the disk as lost if its pages or its index can no longer be read.
func (t *Tier) checkReadable(now time.Time) {
	t.mu.Lock()
	if !t.readsHung && !t.readsFailing.Load() {
		t.readableAt = now
	}
	unreadableFor := now.Sub(t.readableAt)
	t.mu.Unlock()

	if limit := unreadableTimeouts * t.cfg.HangTimeout; unreadableFor > limit {
		t.reportLost(fmt.Errorf("no disk read has succeeded for %v: %w", limit, paging.ErrIO))
	}
	if t.index.Counts.Corrupt.Load() > 0 || errors.Is(t.index.Failed(), paging.ErrCorrupt) {
		t.reportLost(fmt.Errorf("the index cannot be read: %w", paging.ErrIO))
	}
}
