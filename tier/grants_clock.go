package tier

import "time"

// minClockStepSeconds is the least difference between the wall and the monotonic clock that rounding cannot cause.
const minClockStepSeconds = 3

// accrueGrantsLocked counts the token-seconds since the last review. If the wall clock was stepped meanwhile, it
// moves the grants by as much, so that they last and cost what was asked for. It releases the lock periodically.
func (h *Hierarchy) accrueGrantsLocked(now uint32) {
	c, schedule := h.catalog, &h.catalog.grants
	elapsed := time.Since(schedule.accruedAt).Truncate(time.Second)
	schedule.accruedAt = schedule.accruedAt.Add(elapsed)
	seconds := int64(elapsed / time.Second)
	for _, t := range h.namespaces.tenants {
		t.grants.TokenSeconds += t.grants.Tokens * seconds
	}

	step := int64(now) - int64(schedule.reviewedAt) - seconds
	if max(step, -step) < minClockStepSeconds {
		return
	}
	for id, g := range c.index.grants {
		b := c.index.at(id)
		if usedAt := int64(b.lastUsed); usedAt >= int64(now)-seconds-1 && b.lastUsed <= nowSeconds() {
			g.until = 0 // used since the step, so the lifetime counts from that use
		} else {
			// The last use never moves forward, because that would postpone the maximum age.
			g.until = uint32(int64(g.end(b)) + step)
			b.lastUsed = uint32(usedAt + min(step, 0))
		}

		g.deadline = 0 // updateGrant sets a new one if the block has yet to arrive
		c.updateGrant(b, g)
		c.reviewGrantSoon(b)
		h.mu.maybeYield(allocCost)
	}
}
