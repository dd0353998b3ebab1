package tier

import (
	"cmp"
	"time"

	"github.com/kvtier/kvtier/tier/storage"
)

// This file erases the free space of RAM and the disks in batches, while a tenant has Limits. That covers the
// blocks that have expired, and those that were evicted before.

const (
	// ErasureDeadline is the time within which the bytes of an expired copy should be gone.
	ErasureDeadline = 30 * time.Minute

	// A batch follows the last one after the shortest maximum age, or eraseRestFactor times the duration of
	// that batch if this is longer, but after maxErasePause at most.
	maxErasePause   = 10 * time.Minute
	eraseRestFactor = 20
)

// eraseSchedule paces the batches of RAM or of one disk. Guarded by the indexLock.
type eraseSchedule struct {
	// When the oldest work arose that waits for the next batch, or is in the running one; zero if there is none.
	pendingSince, runningSince time.Time

	endedAt time.Time
	took    time.Duration
}

func (s *eraseSchedule) isDue(pause time.Duration) bool {
	return !s.pendingSince.IsZero() && s.runningSince.IsZero() &&
		time.Since(s.endedAt) >= min(max(pause, eraseRestFactor*s.took), maxErasePause)
}

// ErasureLag returns the longest time for which freed pages have waited for their erasure, and where they are.
func (h *Hierarchy) ErasureLag() (lag time.Duration, where string) {
	h.mu.Lock()
	defer h.mu.Unlock()

	consider := func(s *eraseSchedule, name string) {
		if since := cmp.Or(s.runningSince, s.pendingSince); !since.IsZero() && time.Since(since) > lag {
			lag, where = time.Since(since), name
		}
	}
	consider(&h.ramErasure, "RAM")
	for _, d := range h.catalog.disks {
		consider(&d.erasure, "disk "+d.Name)
	}
	return lag, where
}

// startErasuresLocked starts the batches that are due.
func (h *Hierarchy) startErasuresLocked(now time.Time) {
	var tenants []string
	pause := maxErasePause
	for name, q := range h.namespaces.quotas {
		if q.MaxAge > 0 {
			tenants, pause = append(tenants, name), min(pause, q.MaxAge)
			h.ramErasure.pendingSince = cmp.Or(h.ramErasure.pendingSince, now)
		}
	}
	if h.ramErasure.isDue(pause) {
		h.startEraseLocked(&h.ramErasure, func() (err error) {
			for _, name := range tenants {
				err = cmp.Or(err, h.cfg.Arena.Erase(h.lifecycle.requestCtx, name))
			}
			return err
		})
	}

	c := h.catalog
	for _, d := range c.disks {
		if c.expiry.disksChanged {
			d.erasure.pendingSince = cmp.Or(d.erasure.pendingSince, now)
		}
		if driver := d.driver; d.state == storage.Ready && d.erasure.isDue(pause) {
			h.startEraseLocked(&d.erasure, func() error { return driver.Erase(h.lifecycle.requestCtx) })
		}
	}
	c.expiry.disksChanged = false
}

// startEraseLocked runs one batch in the background. After a failure, its work waits for the next.
func (h *Hierarchy) startEraseLocked(s *eraseSchedule, erase func() error) {
	if h.lifecycle.closed {
		return
	}

	s.runningSince, s.pendingSince = s.pendingSince, time.Time{}
	h.lifecycle.goAfterUnlock(func() {
		start := time.Now()
		err := erase()
		if err != nil && h.lifecycle.requestCtx.Err() == nil {
			h.cfg.Logger.Warn("failed to erase expired pages; will retry", "error", err)
		}

		h.mu.Lock()
		defer h.mu.Unlock()
		if err != nil {
			s.pendingSince = s.runningSince
		}
		s.runningSince, s.endedAt, s.took = time.Time{}, time.Now(), time.Since(start)
	})
}
