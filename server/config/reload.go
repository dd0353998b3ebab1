package config

import (
	"maps"
	"reflect"
	"slices"
)

// liveSettings lists the settings that take effect without a restart. The tenants do too; see
// Reload.
var liveSettings = []string{
	"log-level", "migration-bandwidth", "nvme-write-budget", "max-calls-in-flight", "max-connections", "request-memory",
	"spill-bandwidth", "max-age",
}

// Reload merges next into c, the configuration of a running node. merged takes the tenants and the
// live settings from next, and keeps the rest. restart lists the changed settings that keep their
// old values until a restart.
//
// merged has its defaults applied, but the caller must validate it: for example, new quotas may
// need a larger tier, which takes a restart.
func (c Config) Reload(next Config) (merged Config, restart []string) {
	c, next = c.WithDefaults(), next.WithDefaults()
	merged = c
	merged.Origins = map[string]string{}
	maps.Copy(merged.Origins, c.Origins)

	// An open node needs a restart for its first tenant, because that changes how the listeners must
	// be protected. No reload opens a node.
	if !c.IsOpen() {
		merged.Tenants, merged.Closed = c.withCurrentSeals(next.Tenants), len(next.Tenants) == 0
		if !reflect.DeepEqual(merged.Tenants, next.Tenants) {
			restart = append(restart, "writable-memory")
		}
	} else if len(next.Tenants) > 0 {
		restart = append(restart, tenantsKey)
	}

	wanted := next.Settings()
	for i, s := range merged.Settings() {
		value := wanted[i].Value.String()

		// A default value can change because it is derived from another setting, such as ram.
		// Report only that other setting.
		derived := next.Origins != nil && c.Origins[s.Name] == "" && next.Origins[s.Name] == ""

		// Turning the write budget on or off needs a restart, because disks without a budget do not
		// track their writes.
		switchesBudget := s.Name == "nvme-write-budget" && (c.NVMeWriteBudget == 0) != (next.NVMeWriteBudget == 0)

		switch {
		case value == s.Value.String() || derived:
		case slices.Contains(liveSettings, s.Name) && !switchesBudget:
			_ = s.Value.Set(value) // cannot fail: value came from String
			merged.Origins[s.Name] = next.Origins[s.Name]
		default:
			restart = append(restart, s.Name)
		}
	}
	return merged, restart
}

// withCurrentSeals returns a copy of tenants in which WritableMemory is what the running node can
// honor. Seals are permanent, and reserved huge pages need the write seal.
func (c Config) withCurrentSeals(tenants []Tenant) []Tenant {
	tenants = slices.Clone(tenants)
	for i, t := range tenants {
		if known := slices.IndexFunc(c.Tenants, func(old Tenant) bool { return old.Name == t.Name }); known >= 0 {
			tenants[i].WritableMemory = c.Tenants[known].WritableMemory
		} else if c.MayUseReservedPages() {
			tenants[i].WritableMemory = false
		}
	}
	return tenants
}

// WithoutRevokedSecrets returns a copy of c in which each token is disabled whose secret file no
// longer holds it, and whether there was such a token.
func (c Config) WithoutRevokedSecrets() (_ Config, revoked bool) {
	c.Tenants = slices.Clone(c.Tenants)
	for i := range c.Tenants {
		tokens := slices.Clone(c.Tenants[i].Tokens)
		for j, token := range tokens {
			if token.SecretPath == "" || token.Disabled != "" {
				continue
			}
			if secret, _ := readSecretFile(token.SecretPath); secret != token.Secret {
				tokens[j].Disabled = token.SecretPath + " has changed while the configuration is invalid"
				revoked = true
			}
		}
		c.Tenants[i].Tokens = tokens
	}
	return c, revoked
}
