package directory

import (
	"sync"
	"time"
)

// clock produces the timestamps of the commands that this node commits as leader.
//
// It continues from the directory's time instead of using the wall clock, because a leader whose
// clock is a day ahead would otherwise expire every session. It slews towards the wall clock by at
// most 25%, so a wrong clock shortens a TTL by at most a fifth.
//
// The exception is a node that has seen no other leader since it started. The whole cluster may
// have been off for days, so such a node jumps to its wall clock.
type clock struct {
	mu        sync.Mutex
	last      time.Time // latest directory time observed or issued
	lastLocal time.Time // local time at that moment
	synced    bool      // last is current, not replayed from an old log
}

// observe records the directory's time, clockMillis, at the local time now. live means that the
// command with that timestamp was committed after this process started.
func (c *clock) observe(now time.Time, clockMillis int64, live bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if t := time.UnixMilli(clockMillis); t.After(c.last) {
		c.last = t
		c.lastLocal = now
	}
	c.synced = c.synced || live
}

// reset forgets the directory's time, which came from a damaged replica.
func (c *clock) reset() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = time.Time{}
}

// next returns the timestamp for a command, in Unix milliseconds.
func (c *clock) next(now time.Time) int64 {
	c.mu.Lock()
	defer c.mu.Unlock()

	wall := now.Round(0)                    // strip the monotonic reading
	elapsed := max(0, now.Sub(c.lastLocal)) // concurrent callers may arrive out of order

	// The clock may advance by 75% to 125% of the elapsed time. Use the wall clock if it is in that
	// range, and otherwise the nearer end of the range. An unsynced clock may jump forward.
	switch earliest, latest := c.last.Add(elapsed-elapsed/4), c.last.Add(elapsed+elapsed/4); {
	case !c.synced && wall.After(c.last), wall.After(earliest) && wall.Before(latest):
		c.last = wall
	case wall.Before(latest):
		c.last = earliest
	default:
		c.last = latest
	}

	c.lastLocal = c.lastLocal.Add(elapsed)
	c.synced = true
	return c.last.UnixMilli()
}

// NowMillis returns the directory's time according to this replica, in Unix milliseconds. It takes no lock, so it may
// be called inside Read.
func (d *Directory) NowMillis() int64 { return d.current.Load().fsm.clockMillis.Load() }

// syncClock feeds the state machine's time to the clock.
func (d *Directory) syncClock(r *replica) {
	d.clock.observe(d.cfg.Clock(), r.fsm.clockMillis.Load(), r.fsm.index.Load() > r.lastIndexAtOpen)
}
