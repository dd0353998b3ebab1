package migrate

import (
	"cmp"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// State is the stage that a migration has reached.
type State uint8

// States. Done and those after it are terminal.
const (
	idle State = iota // before the first action
	Preparing
	Checking // querying the target
	Copying
	Freezing
	Final     // querying the target while frozen
	FinalCopy // copying while frozen
	Committing
	Aborting
	Done
	Aborted
	Superseded // the session was taken over or closed
)

var stateNames = [...]string{
	"idle",
	"preparing",
	"checking",
	"copying",
	"freezing",
	"final",
	"final copy",
	"committing",
	"aborting",
	"done",
	"aborted",
	"superseded",
}

// String returns the name that MigrationProgress reports to clients.
func (s State) String() string { return stateNames[s] }

// Ended reports whether s is terminal.
func (s State) Ended() bool { return s >= Done }

// Limits tunes a migration. Zero values select the defaults.
type Limits struct {
	// TargetPause is the estimated final copy time below which the session is frozen. The default
	// is 20 ms.
	TargetPause time.Duration
	// MaxPause aborts a migration that stays frozen this long, unless it is already committing. The
	// default is 1 s. A long session gets pausePerPage in addition.
	MaxPause time.Duration
	// MaxRounds limits the complete pre-copy rounds. The default is 16.
	MaxRounds int
	// MaxFailures limits consecutive failures without progress. The default is 8.
	MaxFailures int
	// RetryDelay is the time before a proposal or a failed query is repeated. The default is 250
	// ms.
	RetryDelay time.Duration
	// QueryTimeout limits a Query (default 5 s). CopyStallTimeout limits the time that a Copy may
	// make no progress (default 5 minutes).
	QueryTimeout, CopyStallTimeout time.Duration
	// Timeout limits the whole migration up to the commit. The default is 10 minutes.
	Timeout time.Duration
}

func (l Limits) withDefaults() Limits {
	l.TargetPause = cmp.Or(l.TargetPause, 20*time.Millisecond)
	l.MaxPause = cmp.Or(l.MaxPause, time.Second)
	l.RetryDelay = cmp.Or(l.RetryDelay, 250*time.Millisecond)
	l.QueryTimeout = cmp.Or(l.QueryTimeout, 5*time.Second)
	l.CopyStallTimeout = cmp.Or(l.CopyStallTimeout, 5*time.Minute)
	l.Timeout = cmp.Or(l.Timeout, 10*time.Minute)
	l.MaxRounds = cmp.Or(l.MaxRounds, 16)
	l.MaxFailures = cmp.Or(l.MaxFailures, 8)
	return l
}

// Machine is the state of one session migration. It alternates between a Query, which asks the
// target what it lacks, and a Copy, which sends those blocks; one such pair is a round, and either
// action is called work. Once little remains, it freezes the session, copies the rest and commits.
//
// A Machine is not safe for concurrent use. It shares no state, so it may be copied by value.
type Machine struct {
	id     ids.MigrationID
	source ids.NodeID
	target ids.NodeID
	epoch  ids.Epoch
	limits Limits

	state             State
	deadline          time.Time
	retryAt           time.Time // when to repeat a proposal or a failed Query
	workStart         time.Time // start of the running Query or Copy
	workBytes         int64     // bytes that it has transferred
	lastProgress      time.Time // when it last made progress
	pages             int       // number of pages in the session at the latest Query
	frozenAt          time.Time // zero until the freeze
	workNumber        int       // identifies the latest Query or Copy
	workRunning       bool      // a Query or Copy is running
	failures          int       // consecutive failures without progress
	completedRounds   int       // rounds whose Copy succeeded
	lastRoundComplete bool      // the latest round's Copy succeeded
	lastRoundBytes    int64     // size of the latest round
	roundBytesLeft    int64     // bytes of that round not yet transferred
	bytesPerSecond    float64   // bytes per second of the latest Copy; 0 if unknown

	progress Progress
}

// Progress summarizes a migration so far.
type Progress struct {
	State             State
	Round             int
	MissingBytes      int64         // total bytes found missing, including later appends
	SentBytes         int64         // total bytes transferred
	RemainingBytes    int64         // bytes missing at the latest Query
	UnavailableBlocks int           // blocks that no node has
	Pause             time.Duration // how long the session was frozen
	BytesPerSecond    float64       // bytes per second of the latest Copy; 0 if unknown
	Reason            string        // set if the migration did not succeed
}

// Start begins migrating an active session from its owner to target.
func Start(id ids.MigrationID, r Record, target ids.NodeID, l Limits, now time.Time) (Machine, []Action) {
	m := Machine{id: id, source: r.Owner, target: target, epoch: r.Epoch, limits: l.withDefaults()}
	m.deadline = now.Add(m.limits.Timeout)
	return m, m.propose(Preparing, now)
}

// Resume continues a migration after its source has restarted. It returns false if r shows none.
func Resume(r Record, self ids.NodeID, l Limits, now time.Time) (m Machine, actions []Action, ok bool) {
	if r.Owner != self || (r.Phase != Migrating && r.Phase != Frozen) {
		return m, nil, false
	}
	m = Machine{id: r.MigrationID, source: self, target: r.Target, epoch: r.Epoch, limits: l.withDefaults()}
	m.deadline = now.Add(m.limits.Timeout)
	if r.Phase == Frozen {
		m.frozenAt = now
		return m, m.startQuery(Final, now), true
	}
	return m, m.startQuery(Checking, now), true
}

// ShouldTakeOver reports whether self should take over from a failed owner on its own. Only a
// migration's target does: it has most of the blocks, and the session would otherwise stay stuck.
func ShouldTakeOver(r Record, self ids.NodeID, ownerDown bool) bool {
	return ownerDown && (r.Phase == Migrating || r.Phase == Frozen) && r.Target == self && r.Owner != self
}

// Progress returns the current progress.
func (m *Machine) Progress() Progress {
	p := m.progress
	p.State = m.state
	p.BytesPerSecond = m.bytesPerSecond
	return p
}

// ID returns the migration's ID.
func (m *Machine) ID() ids.MigrationID { return m.id }

// newAction returns an action that carries the migration's epoch, ID and target.
func (m *Machine) newAction(k ActionKind) Action {
	return Action{Kind: k, Epoch: m.epoch, MigrationID: m.id, Target: m.target}
}

// enterState changes state and returns the matching Notify.
func (m *Machine) enterState(s State) Action {
	m.state = s
	a := m.newAction(Notify)
	a.State = s
	return a
}

// proposals maps each state that waits for the directory to the action that it proposes.
var proposals = map[State]ActionKind{Preparing: Prepare, Freezing: Freeze, Committing: Commit, Aborting: Abort}

// propose enters a state that waits for the directory, or repeats its proposal.
func (m *Machine) propose(s State, now time.Time) []Action {
	m.workRunning = false
	m.retryAt = now.Add(m.limits.RetryDelay)
	if m.state == s {
		return []Action{m.newAction(proposals[s])}
	}
	return []Action{m.enterState(s), m.newAction(proposals[s])}
}

// startQuery enters state s and asks the target which blocks it is missing.
func (m *Machine) startQuery(s State, now time.Time) []Action {
	return m.startWork(s, Query, now)
}

// startWork enters state s and starts a Query or Copy under a new number, so that late results of
// earlier ones are ignored.
func (m *Machine) startWork(s State, k ActionKind, now time.Time) (out []Action) {
	if m.state != s {
		out = append(out, m.enterState(s))
	}
	m.workNumber++
	m.workRunning = true
	m.workStart = now
	m.workBytes = 0
	m.lastProgress = now
	a := m.newAction(k)
	a.Number = m.workNumber
	return append(out, a)
}

// abort starts aborting. A commit that is already proposed may still be applied first.
func (m *Machine) abort(reason string, now time.Time) (out []Action) {
	if m.state == Aborting {
		return nil
	}
	m.progress.Reason = reason
	if m.workRunning {
		out = append(out, m.newAction(Stop))
	}
	out = append(out, m.propose(Aborting, now)...)
	out[len(out)-1].Text = reason
	return out
}

// finish enters a terminal state.
func (m *Machine) finish(s State, reason string) (out []Action) {
	if m.workRunning {
		out = append(out, m.newAction(Stop))
	}

	m.workRunning = false
	if s == Done {
		m.progress.Reason = ""
	} else if m.progress.Reason == "" {
		m.progress.Reason = reason
	}

	a := m.enterState(s)
	a.Text = m.progress.Reason
	return append(out, m.newAction(Release), a)
}
