// Package waittime measures how long reads and writes wait, and attributes that time to the network, the
// disks, the devices or queueing.
package waittime

import "time"

// Stage identifies the resource that a caller is waiting for.
type Stage uint8

// Stages in order of precedence. While several are busy, the time is charged to the first of them.
const (
	StageNetwork Stage = iota // pages from a peer, or to a remote client
	StageDisk                 // disk reads, or the writes of a durable commit
	StageDevice               // copies to or from a device
	StageQueue                // queueing for one of the above, or waiting for free space

	// NumStages is the length of an array indexed by Stage.
	NumStages = iota
)

// String returns the name used in metrics.
func (s Stage) String() string { return [...]string{"network", "disk", "device", "queue"}[s] }

// Times divides elapsed time among the stages.
type Times [NumStages]time.Duration

// Clock times one caller's wait. Transfers overlap, so each moment is charged to the first stage
// in which one of them is running, and the stages add up to the elapsed time. AddRunning accepts a
// nil clock. It is not safe for concurrent use.
type Clock struct {
	total   *Times
	running [StageQueue]int // number of running transfers per stage
	stage   Stage
	since   time.Time
}

// StartClock starts a clock in StageQueue that adds its measurements to total.
func StartClock(total *Times) *Clock {
	return &Clock{total: total, stage: StageQueue, since: time.Now()}
}

// AddRunning notes that transfers have started or, if delta is negative, ended.
func (c *Clock) AddRunning(stage Stage, delta int) {
	if c == nil {
		return
	}

	c.running[stage] += delta
	current := StageNetwork
	for current < StageQueue && c.running[current] == 0 {
		current++
	}
	if current != c.stage {
		c.Charge()
		c.stage = current
	}
}

// Charge adds the time since the previous call to the current stage.
func (c *Clock) Charge() {
	now := time.Now()
	c.total[c.stage] += now.Sub(c.since)
	c.since = now
}
