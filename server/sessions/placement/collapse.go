package placement

import "github.com/kvtier/kvtier/internal/ids"

// collapseMoves rewrites a plan so that each session moves only once, directly to its final node.
func collapseMoves(u *Usage, o Options, p *Plan) (*Plan, error) {
	l, err := newLedger(u, o)
	if err != nil {
		return nil, err
	}

	// Find each moved session's index in the usage, and its last move in the plan.
	sessionIndex := make(map[ids.SessionID]int, len(p.Migrations))
	lastMove := make(map[ids.SessionID]int, len(p.Migrations))
	for k := range p.Migrations {
		sessionIndex[p.Migrations[k].Session] = -1
		lastMove[p.Migrations[k].Session] = k
	}

	for i := range u.Sessions {
		if _, moves := sessionIndex[u.Sessions[i].ID]; moves {
			sessionIndex[u.Sessions[i].ID] = i
		}
	}

	// Replay only the last moves on a fresh ledger.
	l.recomputeShares()
	direct := &Plan{Truncated: p.Truncated}
	for k := range p.Migrations {
		m := &p.Migrations[k]
		i := sessionIndex[m.Session]
		from, to := l.owner[i], l.index[m.To]
		if lastMove[m.Session] != k || from == to {
			continue // not its last move, or it ends where it started
		}

		direct.add(l, i, choice{node: to, missingBytes: l.missingBytes(&u.Sessions[i], from, to)}, m.Reason)
	}
	return direct, nil
}
