package attach

import (
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// FailedAudit describes an engine whose audits have found wrong pages. The node cannot verify that
// claim, so it is a warning and does not degrade the node.
type FailedAudit struct {
	Tenant    string
	Model     string // empty if the engine has not used a namespace since it attached
	Engine    string
	PID       int
	Stopped   bool // the engine no longer loads or saves
	StoredNaN bool // it has found NaN or infinity in a stored page
}

func (f FailedAudit) String() string {
	subject := "its hits"
	if f.Model != "" {
		subject = fmt.Sprintf("model %q", f.Model)
	}
	engine := fmt.Sprintf("engine %q (process %d, tenant %q)", f.Engine, f.PID, f.Tenant)
	if f.StoredNaN && !f.Stopped {
		return fmt.Sprintf("%s found stored NaN or infinity in its audits of %s, so some hits give wrong output: "+
			"run kvtier purge --model, and then restart the model's engines", engine, subject)
	}
	if !f.Stopped {
		return fmt.Sprintf("%s found mismatches in its audits of %s, and still uses the cache: "+
			"the cause may be numerical noise; see its log for the size of the errors", engine, subject)
	}
	return fmt.Sprintf("%s found wrong pages in its audits of %s, and has stopped loading and saving: "+
		"see its log, check that all engines of the model have the same weights, "+
		"then run kvtier purge --model and restart them", engine, subject)
}

// SetAuditFailure records that the engine's audits have found wrong pages. It keeps f.
func (a *Attachment) SetAuditFailure(f *kvtierv1.AuditFailure) { a.auditFailure.Store(f) }

// FailedAudits returns the attached engines that have reported wrong pages.
func (m *Manager) FailedAudits() (out []FailedAudit) {
	for _, a := range m.attachments.all() {
		if f := a.auditFailure.Load(); f != nil && a.Err() == nil {
			out = append(out, FailedAudit{
				a.caller.Tenant, a.model(), a.engine, int(a.caller.PID), f.GetStopped(), f.GetStoredNan(),
			})
		}
	}
	return out
}

// model returns the model of a namespace that the attachment has used, or "" if there is none.
func (a *Attachment) model() string {
	for _, id := range a.recentNamespaces() {
		if layout, err := a.resolveLayout(paging.NamespaceID(id)); err == nil {
			return layout.Model
		}
	}
	return ""
}
