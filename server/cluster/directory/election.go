package directory

import (
	"time"

	"github.com/hashicorp/raft"
)

const (
	promptElections = 2 // keep the configured timeout, because a healthy cluster splits its vote now and then
	stableTimeouts  = 4 // a leader that lasts this many election timeouts ends the backoff
	maxBackoffStall = 4 // the longest timeout in stall timeouts, because a vote takes several writes
)

// electionBackoff doubles the election timeout while terms pass without a lasting leader. On a machine that
// needs longer than the timeout to save a vote, every election would otherwise be overtaken by the next.
//
// A replica that is merely cut off does not back off: it loses its pre-votes, so its term stays the same.
type electionBackoff struct {
	timeout   time.Duration
	term      uint64
	elections int       // since the last lasting leader
	unledAt   time.Time // when the replica last had no leader
}

// observe updates the timeout. It is called by watchdogLoop.
func (b *electionBackoff) observe(d *Directory, r *raft.Raft) {
	base := d.cfg.ElectionTimeout
	_, hasLeader := d.Leader()
	isLed := r.State() == raft.Leader || (hasLeader && time.Since(r.LastContact()) < base)

	switch term := r.CurrentTerm(); {
	case term != b.term:
		b.term, b.unledAt = term, time.Now()
		b.elections++
		if next := 2 * b.timeout; b.elections > promptElections && next <= maxBackoffStall*d.cfg.StallTimeout {
			b.timeout = next
			d.log.Warn("directory elections keep failing; check the load on the voters' CPUs and disks",
				"term", term, "election_timeout", next)
		}
	case !isLed:
		b.unledAt = time.Now()
	case time.Since(b.unledAt) >= stableTimeouts*base:
		b.timeout, b.elections = base, 0
	}
}
