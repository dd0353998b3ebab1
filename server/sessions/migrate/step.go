package migrate

import (
	"fmt"
	"math"
	"time"
)

// Step processes an event and returns the actions to execute. It does nothing in a terminal state.
func (m *Machine) Step(e Event) []Action {
	if m.state.Ended() {
		return nil
	}

	switch e.Kind {
	case Recorded:
		return m.onRecord(e)
	case Refused:
		return m.onRefused(e)
	case OutcomeUnknown:
		return nil // Tick repeats the proposal until a record reflects the outcome
	case QueryResult:
		if m.isCurrent(e) {
			return m.onQueryResult(e)
		}
	case Copied:
		if m.isCurrent(e) {
			return m.onCopied(e)
		}
	case Failed:
		if m.isCurrent(e) {
			return m.onFailure(e)
		}
	case TargetIneligible:
		// This may race with a commit. The log order decides.
		return m.abort("the target "+e.Text, e.Now)
	case Cancel:
		if m.state != Committing {
			return m.abort(e.Text, e.Now)
		}
	case Tick:
		return m.onTick(e)
	}
	return nil
}

// isCurrent reports whether a result belongs to the running Query or Copy.
func (m *Machine) isCurrent(e Event) bool { return m.workRunning && e.Number == m.workNumber }

// onRecord advances the migration according to the directory's record.
func (m *Machine) onRecord(e Event) []Action {
	r := &e.Record

	// First rule out that the session or its record no longer belongs to this migration.
	targetIsNextOwner := r.Epoch == m.epoch+1 && r.Owner == m.target
	switch {
	case r.Phase == Gone:
		return m.finish(Superseded, "the session was closed")
	case r.Epoch < m.epoch:
		return nil // stale record from a lagging replica
	case targetIsNextOwner && m.mayHaveCommitted():
		m.recordPause(e.Now)
		return m.finish(Done, "")
	case r.Epoch > m.epoch || r.Owner != m.source:
		return m.finish(Superseded, "another node took the session over")
	case r.Phase != Active && r.MigrationID != m.id:
		return m.finish(Superseded, "another migration of the session is running")
	}

	// The record is this migration's, in its own epoch. A phase advances the machine only from the
	// state that proposed it, so repeated records are harmless.
	switch r.Phase {
	case Active:
		if m.state == Preparing {
			return nil // the Prepare is not applied yet
		}
		m.recordPause(e.Now)
		return m.finish(Aborted, "aborted in the directory")
	case Migrating:
		if m.state == Preparing {
			return m.startQuery(Checking, e.Now)
		}
	case Frozen:
		if m.state == Freezing {
			m.frozenAt = e.Now
			return m.startQuery(Final, e.Now)
		}
	}
	return nil
}

// mayHaveCommitted reports whether this migration, or its run before a restart, may have proposed a
// commit. If not, a new owner means a takeover, even by the target.
func (m *Machine) mayHaveCommitted() bool {
	return m.state == Committing || (m.state == Aborting && !m.frozenAt.IsZero()) || m.state == Final ||
		m.state == FinalCopy
}

// recordPause records how long the session has been frozen, if it was frozen at all.
func (m *Machine) recordPause(now time.Time) {
	if !m.frozenAt.IsZero() {
		m.progress.Pause = now.Sub(m.frozenAt)
	}
}

// onRefused aborts the migration if the directory rejected the current state's proposal. A rejected
// Abort is retried instead.
func (m *Machine) onRefused(e Event) []Action {
	if m.state != Aborting && e.Proposal == proposals[m.state] {
		if m.state == Preparing {
			return m.finish(Aborted, "refused: "+e.Text) // nothing was changed
		}
		return m.abort("refused: "+e.Text, e.Now)
	}
	return nil
}

// pausePerPage allows for the final Query, which checks every page of the session on both nodes.
const pausePerPage = time.Microsecond

// pauseLimit returns how long the session may stay frozen.
func (m *Machine) pauseLimit() time.Duration {
	return m.limits.MaxPause + time.Duration(m.pages)*pausePerPage
}

// onQueryResult decides whether to copy another round, freeze, commit or abort.
func (m *Machine) onQueryResult(e Event) []Action {
	m.workRunning = false
	m.pages = e.Pages
	p := &m.progress
	p.RemainingBytes = e.Bytes
	p.UnavailableBlocks = e.UnavailableBlocks

	// The session is frozen, so commit once the target has everything. Copy the rest only if that
	// is expected to fit in the remaining pause.
	if m.state == Final {
		switch {
		case e.Blocks == 0:
			return m.propose(Committing, e.Now)
		case m.bytesPerSecond > 0 && m.estimateCopyTime(e.Bytes) > m.pauseLimit()-e.Now.Sub(m.frozenAt):
			return m.abort(fmt.Sprintf("copying the remaining %d bytes would block appends for too long", e.Bytes),
				e.Now)
		}
		return m.startRound(FinalCopy, e)
	}

	// Pre-copy converges while each round is at least an eighth smaller. An interrupted round is no
	// evidence either way.
	converging := !m.lastRoundComplete || m.completedRounds < 2 || e.Bytes < m.lastRoundBytes-m.lastRoundBytes/8
	switch {
	case e.Blocks == 0 || m.estimateCopyTime(e.Bytes) <= m.limits.TargetPause:
		return m.propose(Freezing, e.Now)
	case m.completedRounds >= m.limits.MaxRounds || !converging:
		// Appends keep up with the copy, so another round would not help.
		if m.estimateCopyTime(e.Bytes) > m.limits.MaxPause/2 {
			return m.abort(
				fmt.Sprintf("pre-copy does not converge: %d bytes remain after %d rounds", e.Bytes, p.Round), e.Now)
		}
		return m.propose(Freezing, e.Now)
	}
	return m.startRound(Copying, e)
}

// startRound starts copying the blocks that the query result e found missing.
func (m *Machine) startRound(s State, e Event) []Action {
	m.progress.Round++
	m.progress.MissingBytes += max(0, e.Bytes-m.roundBytesLeft) // a failed round's remainder is already counted
	m.lastRoundBytes = e.Bytes
	m.roundBytesLeft = e.Bytes
	m.lastRoundComplete = false
	return m.startWork(s, Copy, e.Now)
}

// estimateCopyTime returns the time to copy bytes, which is infinite until a speed has been measured.
func (m *Machine) estimateCopyTime(bytes int64) time.Duration {
	if m.bytesPerSecond == 0 {
		return math.MaxInt64
	}
	return durationAtRate(bytes, m.bytesPerSecond)
}

// queryState returns Checking before the freeze and Final after it.
func (m *Machine) queryState() State {
	if m.frozenAt.IsZero() {
		return Checking
	}
	return Final
}

// recordTransfer adds the bytes of a finished or failed Copy to the progress, and updates the
// speed.
func (m *Machine) recordTransfer(e Event) {
	m.progress.SentBytes += e.Bytes
	m.roundBytesLeft = max(0, m.roundBytesLeft-e.Bytes)
	if e.Bytes > 0 {
		m.bytesPerSecond = float64(e.Bytes) / max(e.Now.Sub(m.workStart), time.Microsecond).Seconds()
	}
}

// onCopied queries again after every round: only the target's index proves that it kept the blocks.
func (m *Machine) onCopied(e Event) []Action {
	m.recordTransfer(e)
	m.roundBytesLeft = 0
	m.lastRoundComplete = true
	m.failures = 0
	m.completedRounds++
	return m.startQuery(m.queryState(), e.Now)
}

// onFailure aborts after a permanent failure or too many consecutive ones. Otherwise the target is
// queried again: at once if pages were unreadable, or else after Limits.RetryDelay.
func (m *Machine) onFailure(e Event) []Action {
	if m.state == Copying || m.state == FinalCopy {
		m.recordTransfer(e)
	}

	m.workRunning = false

	// A failed copy that transferred something has made progress, so the count of consecutive
	// failures restarts.
	if e.Bytes > 0 {
		m.failures = 0
	}

	m.failures++

	// A lack of space, an incompatible layout and a missing tier count as permanent failures.
	switch {
	case e.Failure == NoSpace:
		return m.abort("the target has no room", e.Now)
	case e.Failure == Incompatible:
		return m.abort("the target cannot hold pages of this layout", e.Now)
	case e.Failure == NoTier:
		return m.abort("the target does not have the requested tier", e.Now)
	case m.failures > m.limits.MaxFailures:
		return m.abort(fmt.Sprintf("copying failed %d times", m.failures), e.Now)
	case e.Failure == Unreadable:
		return m.startQuery(m.queryState(), e.Now)
	}
	m.retryAt = e.Now.Add(m.limits.RetryDelay)
	return nil
}

// onTick enforces timeouts and triggers retries.
func (m *Machine) onTick(e Event) []Action {
	now := e.Now

	// A tick carries the bytes that the running copy has transferred, which shows that it has not
	// stalled.
	if e.Bytes > m.workBytes {
		m.workBytes = e.Bytes
		m.lastProgress = now
	}

	// Once a commit or an abort has been proposed, only the directory can decide the outcome, so
	// the timeouts no longer apply.
	isEnding := m.state == Committing || m.state == Aborting
	switch {
	case !isEnding && !now.Before(m.deadline):
		return m.abort("the migration timed out", now)
	case !isEnding && !m.frozenAt.IsZero() && now.Sub(m.frozenAt) >= m.pauseLimit():
		return m.abort("appends were blocked for too long", now)
	case m.workRunning && now.Sub(m.lastProgress) >= m.stallTimeout():
		// Treat a stalled Query or Copy as a failure to reach the target.
		failure := Event{Now: now, Failure: Unreachable, Bytes: m.workBytes}
		return append([]Action{m.newAction(Stop)}, m.onFailure(failure)...)
	case m.workRunning || now.Before(m.retryAt):
		return nil
	}

	// A retry is due. Repeat the state's proposal if it has one, and otherwise query the target.
	if _, proposes := proposals[m.state]; proposes {
		return m.propose(m.state, now)
	}
	return m.startQuery(m.queryState(), now)
}

// stallTimeout returns how long the running Query or Copy may make no progress.
func (m *Machine) stallTimeout() time.Duration {
	if m.state == Copying || m.state == FinalCopy {
		return m.limits.CopyStallTimeout
	}
	return m.limits.QueryTimeout
}
