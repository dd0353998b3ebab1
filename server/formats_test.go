package server

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy"
)

func TestFrozenFormats(t *testing.T) {
	model := &policy.Model{Shift: 1}
	model.Classes[2].Hits[3] = 4.5
	frozen.JSON(t, "eviction.json", savedLearned{Tenants: map[string]tier.Learned{"t": {RAM: model}}})
}
