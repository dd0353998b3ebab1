package nvme

import (
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file implements bypass. After write errors or a hung write, the tier rejects writes but
// keeps serving reads. maintenanceLoop then probes the disk with a small test write, and ends the
// bypass when a probe succeeds.

// Backoff range for probing a bypassed disk. The backoff only resets once the tier has stayed
// healthy for maxProbeWait.
const (
	minProbeWait = 100 * time.Millisecond
	maxProbeWait = 30 * time.Second
)

// status is the tier's health. Except for the atomics, it is guarded by Tier.mu.
type status struct {
	state        storage.State
	reason       string        // why the tier is in bypass
	bypassed     chan struct{} // closed while in bypass
	since        time.Time     // when state last changed
	probeAt      time.Time     // when the next probe is due
	probeBackoff backoff.ExponentialBackOff
	recovering   bool       // Recover was called
	readsHung    bool       // every reader is hung
	readableAt   time.Time  // the last time at which reads were neither failing nor hung
	lost         chan error // see Tier.Lost

	searchTime searchTime // has its own lock

	writeFailures  atomic.Int32 // consecutive write failures
	readsFailing   atomic.Bool  // the latest read probe failed
	isLost         atomic.Bool  // an error has been sent on lost
	searchingIndex atomic.Bool  // findPageByChecksum is running
	hasSpeedProbe  atomic.Bool  // the file that Probe reads has been written
}

func (s *status) init() {
	s.state = storage.Loading
	s.readableAt = time.Now()
	s.lost = make(chan error, 1)
	s.bypassed = make(chan struct{})
	s.probeBackoff = backoff.ExponentialBackOff{InitialInterval: minProbeWait, MaxInterval: maxProbeWait, Multiplier: 2}
}

// stateErrorLocked returns nil if the tier accepts writes.
func (s *status) stateErrorLocked() error {
	switch s.state {
	case storage.Ready:
		return nil
	case storage.Closed:
		return paging.ErrClosed
	case storage.Loading:
		return fmt.Errorf("the index is still being read: %w", paging.ErrUnavailable)
	}
	return fmt.Errorf("bypassed: %s: %w", s.reason, paging.ErrUnavailable)
}

func (t *Tier) stateError() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.stateErrorLocked()
}

// bypassError returns the error for a call that a bypass interrupted, even if the tier has
// recovered since.
func (t *Tier) bypassError() error {
	if err := t.stateError(); err != nil {
		return err
	}
	return fmt.Errorf("interrupted by a bypass: %w", paging.ErrUnavailable)
}

// bypassChan returns a channel that is closed when the tier enters bypass.
func (t *Tier) bypassChan() <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.bypassed
}

// bypass puts the tier in bypass and logs the reason.
func (t *Tier) bypass(reason string) {
	if t.enterBypass(reason) {
		t.log.Warn("nvme tier bypassed", "reason", reason)
	}
}

// enterBypass switches from Ready to Bypass and reports whether the state changed.
func (t *Tier) enterBypass(reason string) bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.state != storage.Ready {
		return false
	}

	now := time.Now()
	if now.Sub(t.since) > maxProbeWait {
		t.probeBackoff.Reset()
	}

	t.state = storage.Bypass
	t.reason = reason
	t.since = now
	t.probeAt = now.Add(t.probeBackoff.NextBackOff())
	close(t.bypassed)
	t.notifySpaceLocked()
	t.counters.bypasses.Add(1)
	return true
}

// resumeWrites ends the bypass and logs the recovery.
func (t *Tier) resumeWrites() {
	if t.leaveBypass() {
		t.log.Info("nvme tier recovered")
	}
}

// leaveBypass switches from Bypass to Ready and reports whether the state changed.
func (t *Tier) leaveBypass() bool {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.state != storage.Bypass {
		return false
	}

	t.state = storage.Ready
	t.reason = ""
	t.since = time.Now()
	t.bypassed = make(chan struct{})
	t.growPauseReason = ""
	t.writeFailures.Store(0)
	return true
}

// maintenanceLoop detects hung I/O, releases idle segments and probes a bypassed disk, until Close.
func (t *Tier) maintenanceLoop() {
	tick := time.NewTicker(t.cfg.maintenanceInterval)
	defer tick.Stop()

	for {
		select {
		case <-t.closing:
			return
		case <-tick.C:
		case <-t.maintainNow:
		}

		// Decide under the lock what is due. The probe does I/O, so it runs after unlocking.
		now := time.Now()
		t.checkHealth(now)
		t.checkReadable(now)
		t.mu.Lock()
		if t.state == storage.Ready {
			t.retireEmptySegmentsLocked(now)
		}

		probeDue := t.state == storage.Bypass && !t.isLost.Load() && !now.Before(t.probeAt)
		retryGrow := t.growPauseReason != "" && !now.Before(t.growRetryAt)
		if retryGrow {
			t.growPauseReason = ""
		}

		hasSegmentsToDelete := len(t.segmentsToDelete) > 0
		t.mu.Unlock()
		if retryGrow || hasSegmentsToDelete {
			wake(t.growNow)
		}
		if probeDue {
			t.probe()
		}
	}
}

// checkHealth detects hung I/O and a failed index. The index can fail on a namespace write, which
// no Store would notice.
func (t *Tier) checkHealth(now time.Time) {
	hungReads := 0
	hungWrites := 0
	for i := range t.writeTimers {
		if t.writeTimers[i].exceeds(now, t.cfg.HangTimeout) {
			hungWrites++
		}
	}

	t.mu.Lock()
	for rd := range t.runningReads {
		if rd.timer.exceeds(now, t.cfg.HangTimeout) {
			hungReads++
		}
	}

	// Reads are only rejected once every reader is stuck, but one hung write is enough to bypass
	// the disk.
	t.readsHung = hungReads >= t.cfg.ReadDepth
	t.mu.Unlock()
	t.pacer.setHung(hungReads)
	t.counters.hungReads.Store(int64(hungReads))
	t.counters.hungWrites.Store(int64(hungWrites))
	if hungWrites > 0 {
		t.bypass(fmt.Sprintf("a disk write has been hung for %v", t.cfg.HangTimeout))
	}

	if err := t.index.Failed(); err != nil {
		t.bypass("index: " + err.Error())
	}
}

// probe ends the bypass if the disk accepts writes again.
func (t *Tier) probe() {
	err := t.checkWritable()
	if err == nil {
		t.resumeWrites()
		t.queue.resume()
		wake(t.growNow)
		return
	}

	t.mu.Lock()
	defer t.mu.Unlock()

	// The whole disk is failing, so the slots that failed earlier were not at fault.
	t.releaseBadSlotsLocked()
	t.reason = err.Error()
	t.probeAt = time.Now().Add(t.probeBackoff.NextBackOff())
}

// checkWritable returns nil if both the segments and the index can be written.
func (t *Tier) checkWritable() error {
	if t.counters.hungWrites.Load() > 0 {
		return errors.New("disk writes are hung")
	}
	if t.index.Stalled() {
		return errors.New("disk full, or too many open files: the index cannot be written")
	}
	if err := t.writeProbe(); err != nil {
		return fmt.Errorf("probe: %w", err)
	}

	if err := t.index.Failed(); err != nil { // the index reopens itself
		return fmt.Errorf("index: %w", err)
	}
	return nil
}

// writeProbe writes and syncs a small file the same way as a segment.
func (t *Tier) writeProbe() error {
	f, err := t.vol.Create(probeName, paging.UnitBytes)
	if err != nil {
		return err
	}

	b := t.bounceBuffers.get()
	defer t.bounceBuffers.put(b)
	clear(b[:paging.UnitBytes])

	err = f.WriteAt([][]byte{b[:paging.UnitBytes]}, 0)
	if err == nil {
		err = f.Sync()
	}
	return errors.Join(err, f.Close(), t.vol.Remove(probeName))
}

// Usage implements storage.Tier.
func (t *Tier) Usage() storage.Usage {
	t.mu.Lock()
	defer t.mu.Unlock()

	u := storage.Usage{
		State: t.state, Reason: t.reason,
		BudgetBytes: t.cfg.BudgetBytes, AllocatedBytes: t.allocatedBytes,
		UsedBytes: t.alloc.usedBytes, PageBytes: t.pageBytes,
		InFlightBytes: t.inFlightBytes, DeadBytes: t.deadBytes + t.pinnedDeadBytes + t.badSlotBytes,
		Pages: t.pages,
	}

	// Report the most serious problem. A warning from the volume does not set Degraded.
	if u.Reason == "" && (t.readsHung || t.readsFailing.Load()) {
		u.Reason = "disk reads are failing"
	}
	if u.Reason == "" && t.growPauseReason != "" {
		u.Reason = "cannot grow: " + t.growPauseReason
	}
	u.Degraded = u.Reason != ""
	if u.Reason == "" {
		u.Reason = t.vol.Warning()
	}
	return u
}
