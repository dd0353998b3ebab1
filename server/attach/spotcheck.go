package attach

import (
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// FailedSpotCheck describes an engine whose spot checks have found wrong pages. The node cannot verify that
// claim, so it is a warning and does not degrade the node.
type FailedSpotCheck struct {
	Tenant    string
	Model     string // empty if the engine has not used a namespace since it attached
	Engine    string
	PID       int
	Stopped   bool // the engine no longer loads or saves
	StoredNaN bool // it has found NaN or infinity in a stored page
}

func (f FailedSpotCheck) String() string {
	subject := "its hits"
	if f.Model != "" {
		subject = fmt.Sprintf("model %q", f.Model)
	}
	engine := fmt.Sprintf("engine %q (process %d, tenant %q)", f.Engine, f.PID, f.Tenant)
	if f.StoredNaN && !f.Stopped {
		return fmt.Sprintf("%s found stored NaN or infinity in its spot checks of %s, so some hits give wrong output: "+
			"run kvtier purge --model, and then restart the model's engines", engine, subject)
	}
	if !f.Stopped {
		return fmt.Sprintf("%s found mismatches in its spot checks of %s, and still uses the cache: "+
			"the cause may be numerical noise; see its log for the size of the errors", engine, subject)
	}
	return fmt.Sprintf("%s found wrong pages in its spot checks of %s, and has stopped loading and saving: "+
		"see its log, check that all engines of the model have the same weights, "+
		"then run kvtier purge --model and restart them", engine, subject)
}

// SetSpotCheckFailure records that the engine's spot checks have found wrong pages. It keeps f.
func (a *Attachment) SetSpotCheckFailure(f *kvtierv1.SpotCheckFailure) { a.spotCheckFailure.Store(f) }

// FailedSpotChecks returns the attached engines that have reported wrong pages.
func (m *Manager) FailedSpotChecks() (out []FailedSpotCheck) {
	for _, a := range m.attachments.all() {
		if f := a.spotCheckFailure.Load(); f != nil && a.Err() == nil {
			out = append(out, FailedSpotCheck{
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
