package kvstatus

import (
	"strings"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// VerdictName returns the lower-case name of a verdict, such as "hit_here".
func VerdictName(v kvtierv1.Verdict) string {
	return strings.ToLower(strings.TrimPrefix(v.String(), "VERDICT_"))
}
