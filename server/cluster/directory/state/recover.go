package state

import "fmt"

// epochsPerRecovery is the distance between the epochs before and after a recovery. The lost voters
// may have granted epochs that the survivor never saw, but not this many.
const epochsPerRecovery = 1 << 32

// FenceSessions moves every session to an epoch above all earlier ones, and returns that epoch.
// Sessions keep their owners, and migrations are aborted. It is called during quorum recovery, on
// the replica from which the new cluster starts.
func (s *State) FenceSessions(requester string, lastIndex uint64) (epoch uint64) {
	var sessions []*Session
	highest := s.sessions.closedEpoch
	s.EachSession(func(rec *Session) bool {
		sessions = append(sessions, rec)
		highest = max(highest, rec.GetEpoch())
		return true
	})

	epoch = highest + epochsPerRecovery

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
	s.audit(requester, "cluster recovered", "directory",
		fmt.Sprintf("kept the log up to index %d; sessions continue at epoch %d", lastIndex, epoch))
	return epoch
}
