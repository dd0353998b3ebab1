package attach

import (
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/paging"
)

// layoutRefusal is a namespace that an engine has failed to register.
type layoutRefusal struct {
	namespace paging.NamespaceID
	warning   string
}

// RecordRegistration records the result of the engine's attempt to register ns. RefusedLayouts reports
// the latest failure until that namespace is registered or the stream ends.
func (a *Attachment) RecordRegistration(ns *paging.Namespace, err error) {
	if err != nil {
		// The strings of an invalid layout can have any length.
		warning := fmt.Sprintf(
			"engine %q of tenant %q cannot cache model %.256q, because its layout was refused: %.1024s",
			a.engine,
			a.caller.Tenant,
			ns.Layout.Model,
			err,
		)
		a.refusal.Store(&layoutRefusal{ns.ID(), warning})
	} else if r := a.refusal.Load(); r != nil && r.namespace == ns.ID() {
		a.refusal.CompareAndSwap(r, nil)
	}
}

// RefusedLayouts returns a warning for each distinct refusal of an attached engine's layout.
func (m *Manager) RefusedLayouts() (warnings []string) {
	for _, a := range m.attachments.all() {
		if r := a.refusal.Load(); r != nil && a.Err() == nil {
			warnings = append(warnings, r.warning)
		}
	}
	slices.Sort(warnings)
	return slices.Compact(warnings)
}
