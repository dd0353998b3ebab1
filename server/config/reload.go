package config

import (
	"maps"
	"slices"
)

// liveSettings can change while a node runs, and so can the tenants.
var liveSettings = []string{
	"log-level", "migration-bandwidth", "nvme-write-budget", "max-calls-in-flight", "max-connections", "request-memory",
}

// Reload returns the configuration that a node running with c has after it has loaded next. restart
// lists the changed settings that keep their old values until a restart. The result has its defaults
// applied, but needs validation: new quotas, for example, may depend on a new size of the tier.
func (c Config) Reload(next Config) (merged Config, restart []string) {
	c, next = c.WithDefaults(), next.WithDefaults()
	merged = c
	merged.Origins = map[string]string{}
	maps.Copy(merged.Origins, c.Origins)

	// Whether there are tenants at all decides how the listeners are protected.
	if (len(c.Tenants) == 0) == (len(next.Tenants) == 0) {
		merged.Tenants = next.Tenants
	} else {
		restart = append(restart, tenantsKey)
	}

	wanted := next.Settings()
	for i, s := range merged.Settings() {
		value := wanted[i].Value.String()

		// A default can follow another setting, such as ram. Only that setting is reported.
		derived := next.Origins != nil && c.Origins[s.Name] == "" && next.Origins[s.Name] == ""

		// Without a write budget, the disks keep no record of their writes.
		switchesBudget := s.Name == "nvme-write-budget" && (c.NVMeWriteBudget == 0) != (next.NVMeWriteBudget == 0)

		switch {
		case value == s.Value.String() || derived:
		case slices.Contains(liveSettings, s.Name) && !switchesBudget:
			_ = s.Value.Set(value) // a value's own text is valid
			merged.Origins[s.Name] = next.Origins[s.Name]
		default:
			restart = append(restart, s.Name)
		}
	}
	return merged, restart
}
