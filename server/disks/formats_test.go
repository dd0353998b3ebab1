package disks

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/tier/writebudget"
)

func TestFrozenFormats(t *testing.T) {
	history := writebudget.History{Newest: 1}
	written := history.Tenants["t"]
	written[1] = 2
	history.Tenants = map[string][len(written)]int64{"t": written}
	frozen.JSON(t, "write-budget.json", budgetRecord{Disks: map[string]writebudget.History{"/disk": history}})
}
