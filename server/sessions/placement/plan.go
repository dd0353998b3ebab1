package placement

import (
	"time"

	"github.com/kvtier/kvtier/internal/ids"
)

// Plan is an ordered list of steps. Each step fits the tier budgets once the earlier ones are done.
type Plan struct {
	Migrations []Migration
	Copies     []BlockCopy
	Drops      []BlockDrop
	// Unplaced lists what cannot be moved, and why.
	Unplaced []UnplacedData
	// Truncated reports that Options.MaxMigrations or MaxBytes cut the plan short.
	Truncated bool
	// Bytes to copy and the estimated duration, which is 0 if unknown.
	Bytes            int64
	ExpectedDuration time.Duration
}

// Empty reports whether there is nothing to do.
func (p *Plan) Empty() bool { return len(p.Migrations) == 0 && len(p.Copies) == 0 && len(p.Drops) == 0 }

// Migration is the migration of one session.
type Migration struct {
	Session  ids.SessionID
	From, To ids.NodeID
	Epoch    ids.Epoch // the step is skipped if the epoch has changed
	Bytes    int64     // missing on the target
	Tiers    TierBytes // Bytes by destination tier
	Reason   string    // one line
}

// BlockCopy copies unreplicated blocks that belong to no session.
type BlockCopy struct {
	From, To ids.NodeID
	Hot      bool
	Bytes    int64
	Tiers    TierBytes
	Reason   string // one line
}

// BlockDrop discards unreplicated cold blocks.
type BlockDrop struct {
	Node   ids.NodeID
	Bytes  int64
	Reason string // one line
}

// UnplacedData is data that has to stay on its node.
type UnplacedData struct {
	Session ids.SessionID // empty for other blocks or, with zero Bytes, for a node left out of the plan
	Node    ids.NodeID
	Bytes   int64
	Reason  string // one line

	ToObjectStore bool // its blocks are uploaded instead
}

// estimateDuration sets ExpectedDuration to the transfer time of the busiest node.
func (p *Plan) estimateDuration(l *ledger) {
	// A transfer occupies both of its nodes.
	transferred := make([]int64, len(l.nodes))
	add := func(from, to ids.NodeID, bytes int64) {
		transferred[l.index[from]] += bytes
		transferred[l.index[to]] += bytes
	}

	for i := range p.Migrations {
		add(p.Migrations[i].From, p.Migrations[i].To, p.Migrations[i].Bytes)
	}

	for i := range p.Copies {
		add(p.Copies[i].From, p.Copies[i].To, p.Copies[i].Bytes)
	}

	// Nodes transfer in parallel, so the slowest one determines the duration.
	for i, bytes := range transferred {
		bytesPerSecond := l.usage.Nodes[i].BytesPerSecond
		if limit := l.opts.BytesPerSecond; limit > 0 && (bytesPerSecond == 0 || limit < bytesPerSecond) {
			bytesPerSecond = limit
		}
		if bytes > 0 && bytesPerSecond > 0 {
			p.ExpectedDuration = max(p.ExpectedDuration,
				time.Duration(float64(bytes)/float64(bytesPerSecond)*float64(time.Second)).Round(time.Millisecond))
		}
	}
}
