package sessions

import (
	"context"
	"sync"
	"time"
)

// Audit actions for failed migrations. The directory audits successful ones itself.
const (
	auditRefused = "session migration refused"
	auditAborted = "session migration aborted"
)

const (
	maxAuditedFailures = 100 // per requester and hour, so that a retry loop cannot fill the audit log
	auditTimeout       = time.Second
)

// auditLimiter counts audited failures per requester in the current hour. Requesters are
// authenticated, so the map is bounded.
type auditLimiter struct {
	mu     sync.Mutex
	since  time.Time
	counts map[string]int
}

// allow counts a failure and reports whether it may be audited, and whether it is the last one this
// hour.
func (l *auditLimiter) allow(requester string, now time.Time) (ok, last bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.Sub(l.since) >= time.Hour {
		l.since = now
		l.counts = map[string]int{}
	}
	l.counts[requester]++
	return l.counts[requester] <= maxAuditedFailures, l.counts[requester] == maxAuditedFailures
}

// auditFailure records a failed migration in the audit log. It does nothing without a requester;
// plans audit their own steps.
func (m *migrator) auditFailure(requester, action, fullName, reason string) {
	if requester == "" {
		return
	}

	ok, last := m.auditLimit.allow(requester, time.Now())
	if !ok {
		return
	}
	if last {
		m.log.Warn("too many failed migrations; not auditing more from this requester for up to an hour",
			"requester", requester)
	}

	ctx, cancel := context.WithTimeout(m.ctx, auditTimeout)
	defer cancel()

	if err := m.directory().Audit(ctx, requester, action, fullName, reason); err != nil {
		m.log.Warn("could not audit a failed migration", "session", fullName, "requester", requester, "reason",
			reason, "error", err)
	}
}
