package attach

import (
	"fmt"
	"slices"
)

// SetPrivateHashes records that the engine's block hashes no longer follow from its tokens. reason says why it
// shares no pages, and is empty if it still shares with the engines that have the same weights.
func (a *Attachment) SetPrivateHashes(reason string) {
	shortened := fmt.Sprintf("%.512s", reason) // the tenant chooses its length
	a.privateReason.Store(&shortened)
}

// PrivateCaches returns a warning for each attached engine that shares no pages. Ranks and replicas that give
// the same reason are reported once.
func (m *Manager) PrivateCaches() (warnings []string) {
	for _, a := range m.attachments.all() {
		reason := a.privateReason.Load()
		isPrivate := reason != nil && *reason != ""
		if !isPrivate || a.Err() != nil {
			continue
		}

		cache := "its cache"
		if model := a.model(); model != "" {
			cache = fmt.Sprintf("its cache of model %q", model)
		}
		warnings = append(warnings, fmt.Sprintf("engine %q of tenant %q keeps %s private, and shares no pages: %q",
			a.engine, a.caller.Tenant, cache, *reason))
	}
	slices.Sort(warnings)
	return slices.Compact(warnings)
}
