package paging

import (
	"fmt"
	"slices"
	"unicode/utf8"
)

// An alias is another name of a tenant's model, such as the name under which an engine serves it.
// Commands and routers accept it in place of Layout.Model. It is not part of a namespace, so it
// never affects which engines share pages.

// Limits on the aliases of one model.
const (
	MaxAliases    = 16
	MaxAliasBytes = 256
)

// ValidateAliases returns ErrInvalid if aliases exceed the limits.
func ValidateAliases(aliases []string) error {
	if len(aliases) > MaxAliases {
		return fmt.Errorf("%w: %d aliases, want at most %d", ErrInvalid, len(aliases), MaxAliases)
	}
	for i, alias := range aliases {
		if alias == "" || len(alias) > MaxAliasBytes || !utf8.ValidString(alias) {
			return fmt.Errorf("%w: aliases[%d] is not 1 to %d bytes of UTF-8", ErrInvalid, i, MaxAliasBytes)
		}
	}
	return nil
}

// MergeAliases returns a new list of the last MaxAliases names of known and added, without
// repetitions. It returns known itself if that contains all of added.
func MergeAliases(known, added []string) []string {
	if !slices.ContainsFunc(added, func(alias string) bool { return !slices.Contains(known, alias) }) {
		return known
	}

	merged := slices.Clone(known)
	for _, alias := range added {
		merged = append(slices.DeleteFunc(merged, func(other string) bool { return other == alias }), alias)
	}
	return merged[max(len(merged)-MaxAliases, 0):]
}
