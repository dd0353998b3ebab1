package attach

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/tier"
)

// AdmitLoad decides whether a hit would arrive within maxWait; see tier.Hierarchy.AdmitLoad. An admitted load counts
// until EndLoad, or until this attachment ends.
func (a *Attachment) AdmitLoad(
	ctx context.Context,
	req tier.FetchRequest,
	maxWait time.Duration,
) (tier.LoadDecision, error) {
	if err := a.mgr.CheckServing(); err != nil {
		return tier.LoadDecision{}, err
	}

	layout, err := a.resolveLayout(req.Namespace)
	if err != nil {
		return tier.LoadDecision{}, err
	}
	if req.Parts, err = ResolveParts(layout, req.Parts); err != nil {
		return tier.LoadDecision{}, err
	}

	req.NUMANodes = a.placement(req.Namespace, layout, req.Parts).NUMANodes
	req.Engine = a.engineID
	return a.mgr.hier.AdmitLoad(ctx, req, maxWait)
}

// EndLoad ends one of the tenant's loads, whichever attachments have admitted it or fetch for it.
func (a *Attachment) EndLoad(id uint64) { a.mgr.hier.EndLoad(a.caller.Tenant, id) }
