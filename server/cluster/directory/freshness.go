package directory

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// minStaleAfter is how far a replica may be behind before it says so. It is several times the
// leaderInterval, at which even an idle leader commits an entry.
const minStaleAfter = 3 * time.Second

// startupGrace is how long a replica that has just started is expected to take to catch up.
const startupGrace = 5 * time.Second

// freshness tracks how recent the local replica is. Heartbeats do not show that: they keep arriving
// when larger messages are lost, or when the replica cannot keep up.
//
// It takes the commit index that the leader announced last as its target. Once the replica has
// applied that index, it is as recent as that announcement, and the next one becomes the target.
type freshness struct {
	started time.Time
	target  commitNotice // owned by watchdogLoop

	mu      sync.Mutex
	current time.Time // the replica has everything that was committed before this time
}

// advance records that the replica has everything that was committed before t.
func (f *freshness) advance(t time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if t.After(f.current) {
		f.current = t
	}
}

// lastCurrent returns the latest time that was passed to advance.
func (f *freshness) lastCurrent() time.Time {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.current
}

// commitNotice records that the log was committed up to an index at some time.
type commitNotice struct {
	index uint64
	at    time.Time
}

// observeFreshness updates d.freshness and d.hadLeaderAt. It is called by watchdogLoop.
func (d *Directory) observeFreshness(r *replica) {
	now := time.Now()
	if _, hasLeader := d.Leader(); hasLeader {
		d.hadLeaderAt.Store(&now)
	}

	if r.raft.State() == raft.Leader {
		r.transport.noteCommit(r.raft.CommitIndex())
	}

	f, reached := &d.freshness, d.readableFSM().reachedIndex.Load()
	for _, notice := range []commitNotice{f.target, *r.transport.lastNotice.Load()} {
		f.target = notice
		if reached < notice.index {
			return
		}
		f.advance(notice.at)
	}
}

// AwaitStartup waits until the replica has been up to date once, so that a command that follows the
// node's start is not answered as stale. It returns at once after the first startupGrace.
func (d *Directory) AwaitStartup(ctx context.Context) {
	for d.freshness.lastCurrent().IsZero() && time.Since(d.freshness.started) < startupGrace {
		select {
		case <-time.After(watchdogInterval / 4):
		case <-ctx.Done():
			return
		}
	}
}

// StaleReason returns why this node is cut off or behind, or "" if Read is at most a few seconds
// behind the cluster. It does no I/O; Barrier gives certainty.
func (d *Directory) StaleReason() string {
	leader, hasLeader := d.Leader()
	current := d.freshness.lastCurrent()
	staleAfter := max(minStaleAfter, 2*d.cfg.ElectionTimeout)

	var cause string
	switch {
	case d.Err() != nil || d.StallReason() != "" || d.Rebuilding():
		cause = "its directory replica is not working"
	case !hasLeader:
		cause = "it has no contact with a leader"
	case time.Since(current) > staleAfter:
		cause = "its directory replica is behind the leader's"
	case leader == d.cfg.ID && d.CutOffFromMostVoters():
		return "it is the leader, but its links to most voters are broken"
	case d.isLinkBroken(leader):
		return "its link to the leader is broken"
	default:
		return ""
	}

	if current.IsZero() {
		return cause + ", and has not been up to date since it started"
	}
	return fmt.Sprintf("%s, and was last up to date at %s", cause, current.UTC().Format(time.RFC3339))
}
