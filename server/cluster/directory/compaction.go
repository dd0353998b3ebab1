package directory

import (
	"sync"
	"time"
)

const (
	// A snapshot is due after snapshotEntries or snapshotBytes of log, but not before the log has
	// 1/snapshotRatio of the last snapshot's size. Snapshots thus cost a fixed multiple of the changes.
	snapshotEntries = 16384
	snapshotBytes   = 256 << 20
	snapshotRatio   = 4

	// maxSnapshotAge bounds how long snapshots and the log keep what a purge has removed. It is under
	// five hours even while the directory's clock runs a quarter slow.
	maxSnapshotAge = 210 * time.Minute

	// A snapshot leaves the entries of trailingTime in the log, and at least trailingLogs, unless they exceed
	// the bytes that make a snapshot due. That covers a restart, and the minutes in which the node then loads
	// its own snapshot.
	trailingTime = 10 * time.Minute
	trailingLogs = 4096

	// The trailing log is measured in steps of this many entries or bytes.
	markEntries = 64
	markBytes   = 64 << 10
)

// logPosition is a point in the log.
type logPosition struct {
	index  uint64
	bytes  int64 // of the commands since the state was loaded
	millis int64 // the directory's clock, which is also right for a replayed entry
}

func (p logPosition) since(earlier logPosition) time.Duration {
	return time.Duration(p.millis-earlier.millis) * time.Millisecond
}

// compaction decides when a replica takes a snapshot, and how much log it keeps. Raft itself only counts
// entries. It is safe for concurrent use.
type compaction struct {
	mu           sync.Mutex
	applied      logPosition
	snapshot     logPosition
	snapshotSize int64
	marks        []logPosition // in the trailing log, oldest first
	discardable  uint64        // the last entry before the trailing log; 0 if that is unknown
}

// commandApplied records a log entry of the given size.
func (c *compaction) commandApplied(index uint64, size int, nowMillis int64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.applied = logPosition{index: index, bytes: c.applied.bytes + int64(size), millis: nowMillis}
	if c.snapshot.millis == 0 {
		c.snapshot.millis = nowMillis // the first entry of a new cluster
	}

	last := len(c.marks) - 1
	if last < 0 || index-c.marks[last].index >= markEntries || c.applied.bytes-c.marks[last].bytes >= markBytes {
		c.marks = append(c.marks, c.applied)
	}
}

// snapshotStarted returns a function to call once a snapshot of the current state is on disk.
func (c *compaction) snapshotStarted() (saved func(size int64)) {
	c.mu.Lock()
	defer c.mu.Unlock()

	at := c.applied
	return func(size int64) {
		c.mu.Lock()
		defer c.mu.Unlock()
		if at.index >= c.snapshot.index { // the leader's snapshot may have overtaken this one
			c.snapshot, c.snapshotSize = at, size
		}
	}
}

// snapshotLoaded records that a snapshot has replaced the state.
func (c *compaction) snapshotLoaded(index uint64, size, nowMillis int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.applied = logPosition{index: index, millis: nowMillis}
	c.snapshot, c.snapshotSize = c.applied, size
	c.marks, c.discardable = nil, 0
}

// plan reports whether a snapshot is due, and returns the last entry that it may delete. limit is
// snapshotBytes, except in tests.
func (c *compaction) plan(limit int64) (isDue bool, discardable uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()

	now, minBytes := c.applied, c.snapshotSize/snapshotRatio
	limit = max(limit, minBytes)
	for len(c.marks) > 1 {
		oldest, next := c.marks[0], c.marks[1]
		isExpired := now.since(next) >= trailingTime && now.index-next.index >= trailingLogs
		if !isExpired && now.bytes-oldest.bytes <= limit {
			break
		}
		c.marks, c.discardable = c.marks[1:], next.index
	}

	grown := now.bytes - c.snapshot.bytes
	isLong := now.index-c.snapshot.index >= snapshotEntries && grown >= minBytes
	return isLong || grown >= limit || now.since(c.snapshot) >= maxSnapshotAge, c.discardable
}
