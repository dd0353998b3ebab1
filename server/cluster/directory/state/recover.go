package state

import (
	"fmt"
	"time"
)

// epochGap is the least distance between the epochs before and after a recovery or a restore. Lost
// voters may have issued epochs that the survivor never saw, but not this many.
const epochGap = 1 << 20

// HighestEpoch returns an epoch that no session, open or closed, has exceeded.
func (s *State) HighestEpoch() uint64 {
	highest := s.sessions.closedEpoch
	s.EachSession(func(rec *Session) bool {
		highest = max(highest, rec.GetEpoch())
		return true
	})
	return highest
}

// Recover prepares the replica from which a new cluster starts after the quorum was lost. It
// returns the new epoch of all sessions.
func (s *State) Recover(requester string, lastIndex uint64, now time.Time) (epoch uint64) {
	epoch = s.FenceSessions(0, now)
	s.CancelScheduledRemovals()
	s.audit(requester, "cluster recovered", "directory",
		fmt.Sprintf("kept the log up to index %d; sessions continue at epoch %d", lastIndex, epoch))
	return epoch
}

// FenceSessions moves every session to an epoch above all earlier ones, and returns that epoch.
// Sessions keep their owners, and migrations are aborted. highestEpoch is the highest epoch of the state
// that s replaces.
//
// Nothing may be left of the state that an earlier restore of the same snapshot produced. The epoch
// therefore also follows the clock, in microseconds, which advances faster than epochs are issued.
func (s *State) FenceSessions(highestEpoch uint64, now time.Time) (epoch uint64) {
	epoch = max(max(s.HighestEpoch(), highestEpoch)+epochGap, uint64(max(now.UnixMicro(), 0)))

	var sessions []*Session
	s.EachSession(func(rec *Session) bool {
		sessions = append(sessions, rec)
		return true
	})

	// Sequence numbers are per epoch, so they restart as they do after a change of owner.
	for _, rec := range sessions {
		next := cloneSession(rec)
		clearMigration(next)
		next.Epoch = epoch
		next.Sequence = 0
		s.sessions.put(next)
	}

	// This also covers sessions that only the lost voters knew, if their names are used again.
	s.sessions.closedEpoch = epoch
	return epoch
}
