package migrate

import (
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// Phase is a session's state in the directory.
type Phase uint8

// Phases.
const (
	Gone      Phase = iota // closed or unknown
	Active                 // not migrating
	Migrating              // migrating; appends are still accepted
	Frozen                 // in the last stage of a migration; appends are rejected
)

// Record is the part of a session's directory record that the Machine needs.
type Record struct {
	Phase       Phase
	Owner       ids.NodeID
	Epoch       ids.Epoch
	MigrationID ids.MigrationID // ID of the migration; set while Migrating or Frozen
	Target      ids.NodeID      // while Migrating or Frozen
}

// EventKind is a kind of event.
type EventKind uint8

// Event kinds. Each comment lists the Event fields that the kind uses.
const (
	// Tick reports the passage of time, and in Bytes the progress of the running Copy.
	Tick EventKind = iota
	// Recorded reports the current Record.
	Recorded
	// Refused reports that the directory rejected a Proposal, for the reason in Text.
	Refused
	// OutcomeUnknown reports that a Proposal's outcome is unknown.
	OutcomeUnknown
	// QueryResult is the result of a Query: Number, Bytes, Blocks and UnavailableBlocks.
	QueryResult
	// Copied reports a complete, verified Copy: Number and Bytes.
	Copied
	// Failed reports a failed Query or Copy: Number, Failure and the Bytes transferred.
	Failed
	// TargetIneligible reports that the target is down or being drained, as described in Text.
	TargetIneligible
	// Cancel requests an abort, for the reason in Text.
	Cancel
)

// Failure is the reason a Query or Copy failed.
type Failure uint8

// Failures.
const (
	// Unreachable is retried after a delay.
	Unreachable Failure = iota
	// Unreadable means that source pages are unreadable or corrupt. The Machine queries again,
	// because another node may have them.
	Unreadable
	// NoSpace means that the target is full. It aborts the migration.
	NoSpace
	// Incompatible means that the target cannot store this layout. It aborts the migration.
	Incompatible
	// NoTier means that the target lacks the requested tier. It aborts the migration.
	NoTier
)

// Event is an input to the Machine.
type Event struct {
	Kind              EventKind
	Now               time.Time
	Record            Record
	Proposal          ActionKind
	Number            int   // identifies the Query or Copy
	Blocks            int   // missing on the target and available to copy
	Bytes             int64 // their size, or the bytes transferred
	Pages             int   // blocks times parts of the whole session
	UnavailableBlocks int   // blocks that no node has
	Failure           Failure
	Text              string
}

// ActionKind is a kind of action.
type ActionKind uint8

// Actions.
const (
	// Prepare, Freeze, Commit and Abort are directory proposals.
	Prepare ActionKind = iota + 1
	Freeze
	Commit
	Abort
	// Query asks the target which blocks of the current chain it is missing. It results in QueryResult
	// or Failed.
	Query
	// Copy transfers those blocks in chain order. It results in Copied or Failed.
	Copy
	// Stop cancels the running Query or Copy.
	Stop
	// Notify publishes the migration's new state.
	Notify
	// Release frees the migration's resources.
	Release
)

var actionNames = [...]string{
	"none",
	"prepare",
	"freeze",
	"commit",
	"abort",
	"query",
	"copy",
	"stop",
	"notify",
	"release",
}

// String returns the action's name.
func (k ActionKind) String() string { return actionNames[k] }

// Action is an output of the Machine.
type Action struct {
	Kind        ActionKind
	Epoch       ids.Epoch // the source's epoch
	MigrationID ids.MigrationID
	Target      ids.NodeID
	Number      int   // must be echoed in the result of a Query or Copy
	State       State // for Notify
	Text        string
}
