package state

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// The audit log records operator actions, node state changes and changes of session ownership. It
// is part of the replicated state, so every node shows the same history.

// Audit log limits and fixed strings. They are part of the replicated state and must not change.
const (
	maxAuditRecords      = 5_000 // records per ring
	auditRecordsPerChunk = 1024  // audit records per snapshot record
	maxAuditRequester    = 128   // field lengths in bytes; longer text is truncated
	maxAuditAction       = 64
	maxAuditSubject      = 160
	maxAuditOutcome      = 256
	clusterRequester     = "cluster" // the actor of automatic changes
	sessionMigrated      = "session moved"
	sessionTakenOver     = "session taken over"
	sessionClosed        = "session closed by force"
	sessionRestarted     = "session restarted"
)

// AuditRecord is an immutable entry of the audit log.
type AuditRecord = kvtierv1.AuditRecord

// EnginePrefix starts the requester of a command that an engine has caused. It is not part of the
// audit record.
const EnginePrefix = "engine:"

// auditLog keeps the most recent records of three kinds, so that neither engines nor the ownership
// changes of a drain, which come by the thousand, can push out operator actions.
type auditLog struct {
	actions, ownerChanges auditRing
	lastNumber            uint64 // number of the last record

	engines      []*AuditRecord // up to maxAuditRecords, oldest first
	engineCounts map[string]int // by tenant
}

// auditRing holds up to maxAuditRecords records.
type auditRing struct {
	ring []*AuditRecord // once full, next indexes the oldest entry
	next int
}

// ringFor returns the ring that a record belongs to.
func (l *auditLog) ringFor(r *AuditRecord) *auditRing {
	if r.GetAction() == sessionMigrated || r.GetAction() == sessionTakenOver {
		return &l.ownerChanges
	}
	return &l.actions
}

// add appends a record to its ring, overwriting the oldest one if the ring is full.
func (l *auditLog) add(r *AuditRecord) {
	switch ring := l.ringFor(r); {
	case r.GetByEngine():
		l.addEngineRecord(r)
	case len(ring.ring) < maxAuditRecords:
		ring.ring = append(ring.ring, r)
	default:
		ring.ring[ring.next] = r
		ring.next = (ring.next + 1) % maxAuditRecords
	}
	l.lastNumber = r.Number
}

// addEngineRecord appends a record about a session. If there are too many, it drops the oldest of the
// tenants that have the most.
func (l *auditLog) addEngineRecord(r *AuditRecord) {
	if l.engineCounts == nil {
		l.engineCounts = map[string]int{}
	}
	l.engines = append(l.engines, r)
	l.engineCounts[TenantOf(r.GetSubject())]++
	if len(l.engines) <= maxAuditRecords {
		return
	}

	most := slices.Max(slices.Collect(maps.Values(l.engineCounts)))
	i := slices.IndexFunc(
		l.engines,
		func(r *AuditRecord) bool { return l.engineCounts[TenantOf(r.GetSubject())] == most },
	)
	tenant := TenantOf(l.engines[i].GetSubject())
	l.engines = slices.Delete(l.engines, i, i+1)
	if l.engineCounts[tenant]--; l.engineCounts[tenant] == 0 {
		delete(l.engineCounts, tenant)
	}
}

// inOrder returns the ring's records, oldest first.
func (l *auditRing) inOrder() []*AuditRecord { return slices.Concat(l.ring[l.next:], l.ring[:l.next]) }

// each merges the three kinds of records, oldest first.
func (l *auditLog) each(f func(*AuditRecord)) {
	lists := [][]*AuditRecord{l.actions.inOrder(), l.ownerChanges.inOrder(), l.engines}
	for {
		oldest := -1
		for i, list := range lists {
			if len(list) > 0 && (oldest < 0 || list[0].GetNumber() < lists[oldest][0].GetNumber()) {
				oldest = i
			}
		}
		if oldest < 0 {
			return
		}
		f(lists[oldest][0])
		lists[oldest] = lists[oldest][1:]
	}
}

// audit appends a record with the current command's time.
func (s *State) audit(requester, action, subject, outcome string) {
	requester, byEngine := strings.CutPrefix(requester, EnginePrefix)
	s.auditLog.add(&AuditRecord{
		ByEngine:  byEngine,
		Number:    s.auditLog.lastNumber + 1,
		UnixMs:    s.nowMillis,
		Requester: truncate(requester, maxAuditRequester),
		Action:    truncate(action, maxAuditAction),
		Subject:   truncate(subject, maxAuditSubject),
		Outcome:   truncate(outcome, maxAuditOutcome),
	})
}

// truncate shortens text to limit bytes of valid UTF-8, which protobuf requires of strings.
func truncate(text string, limit int) string {
	return strings.ToValidUTF8(text[:min(len(text), limit)], "")
}

// Audit calls f with each audit record, oldest first. f must not modify it.
func (s *State) Audit(f func(*AuditRecord)) { s.auditLog.each(f) }

// appendAudit applies an AppendAudit command.
func (s *State) appendAudit(c *kvtierv1.AppendAudit) Result {
	if c.GetRequester() == "" || c.GetAction() == "" {
		return Invalid
	}
	s.audit(c.GetRequester(), c.GetAction(), c.GetSubject(), c.GetOutcome())
	return OK
}

// nodeDisplayName returns a node's name, or its short ID if the name is unknown.
func (s *State) nodeDisplayName(node []byte) string {
	id, ok := DecodeNodeID(node)
	if n := s.nodes[id]; ok && n != nil && n.Name != "" {
		return n.Name
	}
	return id.Short()
}

// auditOwnerChange records an ownership change.
func (s *State) auditOwnerChange(requester, action, reason string, from, to *Session) {
	outcome := fmt.Sprintf("from %s to %s, epoch %d%s",
		s.nodeDisplayName(from.GetOwner()), s.nodeDisplayName(to.GetOwner()), to.GetEpoch(), reason)
	s.audit(requester, action, to.GetSession(), outcome)
}

// migrationRequester returns who requested a session's migration. If the migration is a step of a
// plan, it returns the plan's requester, and reason describes the plan.
func (s *State) migrationRequester(rec *Session) (requester, reason string) {
	if rec.GetMigrationRequester() != "" {
		return rec.GetMigrationRequester(), ""
	}

	// Look for an active plan with an unfinished step that matches this migration.
	var plan *Plan
	for _, p := range s.plans { // map order is random, so pick the lowest ID
		if PlanEnded(p) || (plan != nil && bytes.Compare(plan.GetPlan(), p.GetPlan()) < 0) {
			continue
		}
		if slices.ContainsFunc(p.GetSteps(), func(step *kvtierv1.PlanStep) bool {
			return step.GetSession() == rec.GetSession() && bytes.Equal(step.GetFrom(), rec.GetOwner()) &&
				bytes.Equal(step.GetTo(), rec.GetTarget()) &&
				!StepEnded(step)
		}) {
			plan = p
		}
	}

	if plan == nil {
		return clusterRequester, ""
	}

	reason = ", " + planKindName(plan.GetKind())
	if len(plan.GetNode()) > 0 {
		reason += " of " + s.nodeDisplayName(plan.GetNode())
	}
	return plan.GetRequester(), reason
}

// restoreAudit loads audit records from a snapshot. It returns false if they are invalid.
func (s *State) restoreAudit(r *kvtierv1.AuditRecords) bool {
	for _, rec := range r.GetRecords() {
		kept := s.auditLog.ringFor(rec).ring
		if rec.GetByEngine() {
			kept = s.auditLog.engines
		}
		if rec.GetNumber() <= s.auditLog.lastNumber || len(kept) == maxAuditRecords {
			return false
		}
		s.auditLog.add(rec)
	}
	return true
}

// records batches the log for a snapshot.
func (l *auditLog) records() (out []*kvtierv1.AuditRecords) {
	l.each(func(r *AuditRecord) {
		n := len(out) - 1
		if n < 0 || len(out[n].Records) == auditRecordsPerChunk {
			out = append(out, &kvtierv1.AuditRecords{})
			n++
		}
		out[n].Records = append(out[n].Records, r)
	})
	return out
}

// AuditCommand returns a command that appends a record to the audit log.
func AuditCommand(requester, action, subject, outcome string) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{
		Command: &kvtierv1.DirectoryCommand_AppendAudit{AppendAudit: &kvtierv1.AppendAudit{
			Requester: truncate(requester, maxAuditRequester),
			Action:    truncate(action, maxAuditAction),
			Subject:   truncate(subject, maxAuditSubject),
			Outcome:   truncate(outcome, maxAuditOutcome),
		}},
	}
}
