package directory

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strings"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// resetInterval is how often a damaged replica looks for a healthy majority.
const resetInterval = 500 * time.Millisecond

// damage tracks the repair of a replica that failed a checksum or whose state differs from that of
// a majority. It is immutable. The repair has three steps, of which the second is called the reset:
//
//  1. The replica isolates itself, and its files stay in place.
//  2. Once a leader has committed an entry without it, the files are quarantined and an empty
//     replica starts. The leader adds it as a non-voter, like any new replica (see replicaID).
//  3. Reads switch to the new replica when it has applied that entry.
type damage struct {
	cause       string
	resetError  string    // why the last reset attempt failed
	lastAttempt time.Time // time of the last reset attempt
	target      uint64    // index of the entry in step 2; 0 until then
}

// String describes the damage for operators.
func (m *damage) String() string {
	if m.resetError == "" {
		return "this replica is damaged and will be rebuilt: " + m.cause
	}
	return fmt.Sprintf("this replica is damaged (%s) and was not reset: %s", m.cause, m.resetError)
}

// isRepairedAt reports whether a new replica that has applied index has caught up.
func (m *damage) isRepairedAt(index uint64) bool { return m.target != 0 && index >= m.target }

// Rebuilding reports whether the replica was found damaged and its replacement has not caught up
// yet. Read then shows an empty, stale or wrong state, which is good enough only for hints.
func (d *Directory) Rebuilding() bool { return d.damage.Load() != nil }

// awaitsReset reports whether the replica is damaged and has not been replaced by an empty one yet.
func (d *Directory) awaitsReset() bool {
	damage := d.damage.Load()
	return damage != nil && damage.target == 0
}

// markDamaged takes the replica out of the cluster until it is rebuilt.
func (d *Directory) markDamaged(cause error) {
	d.damage.Store(&damage{cause: strings.ReplaceAll(cause.Error(), "\n", "; ")})
	d.dispute.Store(nil)
	if r := d.current.Load(); r != nil { // nil during Open
		r.transport.isolated.Store(true)
	}
	d.log.Error("directory replica is damaged; the local cache keeps serving", "cause", cause)
}

// resetDamaged replaces a damaged replica with an empty one, if a healthy majority exists to
// rebuild it from.
func (d *Directory) resetDamaged(old *replica) {
	// A stored damage value is immutable, so edit a copy.
	next := *d.damage.Load()
	if time.Since(next.lastAttempt) < resetInterval {
		return
	}

	target, quarantinePath, err := d.quarantineIfSafe(old)
	if err != nil {
		// Gossip and the election need a moment after a start, so the first failure is not logged.
		if !next.lastAttempt.IsZero() && next.resetError != err.Error() && d.ctx.Err() == nil {
			next.resetError = err.Error()
			d.log.Error("damaged directory replica was not reset", "reason", err)
		}
		next.lastAttempt = time.Now()
		d.damage.Store(&next)
		return
	}

	d.log.Warn("rebuilding the directory replica from the leader", "damaged_files", quarantinePath)
	reason := "this replica is being rebuilt"
	d.stallReason.Store(&reason) // if restart fails, the watchdog retries it

	// Setting the target ends awaitsReset, so the empty replica that restart opens is not isolated.
	next.target = target
	d.damage.Store(&next)
	d.clock.reset()
	d.restart(old)
}

var errNoHealthyMajority = errors.New("no healthy majority is reachable; start the other voters or, if they " +
	"are lost or damaged too, " + RecoveryAdvice + "; if no replica is intact, move cluster.json and " +
	"directory/ elsewhere, run \"kvtier cluster init --force\" on one node and restore a saved snapshot, " +
	"if you have one")

// quarantineIfSafe closes a damaged replica and moves its files aside, provided that a healthy
// majority exists without it. It returns that majority's commit index and the files' new path.
func (d *Directory) quarantineIfSafe(old *replica) (target uint64, quarantinePath string, err error) {
	// A node reports a confirmed index only if it is the leader and has just committed an entry.
	// Ignore one whose own state is disputed.
	everyNode := func(ids.NodeID) bool { return true }
	for _, status := range d.pollReplicas(d.ctx, everyNode, withQuorumCheck, d.cfg.StallTimeout) {
		if !status.GetDisputed() {
			target = max(target, status.GetConfirmedIndex())
		}
	}
	if target == 0 {
		return 0, "", errNoHealthyMajority
	}

	// Close the replica before moving its files, so that nothing writes to them afterwards.
	if err := old.close(d.cfg.StallTimeout / 2); err != nil {
		d.log.Warn("failed to close the damaged directory replica", "error", err)
	}
	quarantinePath, err = d.cfg.Quarantine(d.cfg.Dir)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return 0, "", fmt.Errorf("stop the node, move %s elsewhere and start it again: %w", d.cfg.Dir, err)
	}
	return target, quarantinePath, nil
}

// finishRebuild ends a rebuild once reads have switched to r.
func (d *Directory) finishRebuild(r *replica) {
	damage := d.damage.Load()
	caughtUp := damage != nil && !r.closed && damage.isRepairedAt(r.fsm.reachedIndex.Load()) && d.readableFSM() == r.fsm
	if !caughtUp || !d.damage.CompareAndSwap(damage, nil) {
		return
	}

	d.rebuilds.Add(1)
	d.log.Info("directory replica was rebuilt", "raft_id", r.id.String())

	// The audit record needs a quorum, so write it without blocking the watchdog.
	d.loops.Go(func() {
		ctx, cancel := context.WithTimeout(d.ctx, defaultProposeTimeout)
		defer cancel()
		if err := d.Audit(ctx, "cluster", "replica rebuilt", d.NodeName(d.cfg.ID), damage.cause); err != nil {
			d.log.Warn("failed to record the rebuild in the audit log", "error", err)
		}
	})
}
