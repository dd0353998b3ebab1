package placement

import (
	"slices"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// Plan is an ordered list of steps.
type Plan struct {
	Migrations []Migration
	// Unplaced lists what the plan does not promise to move, and why.
	Unplaced []UnplacedData
	// Truncated reports that Options.MaxMigrations or MaxBytes cut the plan short.
	Truncated bool
	// Bytes to copy and the estimated duration, which is 0 if unknown.
	Bytes            int64
	ExpectedDuration time.Duration
}

// Migration is the migration of one session.
type Migration struct {
	Session  ids.SessionID
	From, To ids.NodeID
	Epoch    ids.Epoch // the step is skipped if the epoch has changed
	Bytes    int64     // missing on the target
	Reason   string    // one line
}

// UnplacedData is data for which the plan has no target.
type UnplacedData struct {
	Session ids.SessionID // empty for other blocks or, with zero Bytes, for a node left out of the plan
	Node    ids.NodeID
	Bytes   int64
	Reason  string // one line

	ToObjectStore bool // its blocks are uploaded instead
}

// estimateDuration sets ExpectedDuration to the transfer time of the busiest node.
func (p *Plan) estimateDuration(l *ledger) {
	if len(p.Migrations) == 0 || l.opts.BytesPerSecond == 0 {
		return
	}

	// A transfer occupies both of its nodes, and nodes transfer in parallel.
	transferred := make([]int64, len(l.nodes))
	for _, m := range p.Migrations {
		transferred[l.index[m.From]] += m.Bytes
		transferred[l.index[m.To]] += m.Bytes
	}
	seconds := float64(slices.Max(transferred)) / float64(l.opts.BytesPerSecond)
	p.ExpectedDuration = time.Duration(seconds * float64(time.Second)).Round(time.Millisecond)
}
