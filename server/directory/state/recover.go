package state

import "fmt"

// epochsPerRecovery is the distance between the epochs before and after a recovery. The lost voters
// may have granted epochs that the survivor never saw, but not this many.
const epochsPerRecovery = 1 << 32

// FenceSessions moves every session to an epoch above all earlier ones, and returns that epoch.
// Owners stay and migrations end. It is for a replica that is about to found a new cluster.
func (s *State) FenceSessions(requester string, lastIndex uint64) (epoch uint64) {
	var sessions []*Session
	highest := s.sessions.closed
	s.EachSession(func(rec *Session) bool {
		sessions = append(sessions, rec)
		highest = max(highest, rec.GetEpoch())
		return true
	})

	epoch = highest + epochsPerRecovery
	for _, rec := range sessions {
		next := clone(rec)
		clearMigration(next)
		next.Epoch = epoch
		next.Sequence = 0
		s.sessions.put(next)
	}

	// This also covers sessions that only the lost voters knew, if their names are used again.
	s.sessions.closed = epoch
	s.audit(requester, "cluster recovered", "directory",
		fmt.Sprintf("kept the log up to index %d; sessions continue at epoch %d", lastIndex, epoch))
	return epoch
}
