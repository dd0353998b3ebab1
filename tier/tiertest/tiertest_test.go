package tiertest_test

import (
	"testing"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// TestMap runs the conformance suite on Map, wrapped in a Faulty that injects no faults.
func TestMap(t *testing.T) {
	var last *tiertest.Map
	tiertest.Run(t, tiertest.Subject{
		Open: func(t *testing.T, budget int64, namespaces ...*paging.Namespace) tiertest.Driver {
			last = tiertest.NewMap(budget)
			for _, ns := range namespaces {
				if err := last.PutNamespace(ns, 0); err != nil {
					t.Fatal(err)
				}
			}
			if err := last.Recover(t.Context(), nil, nil); err != nil {
				t.Fatal(err)
			}
			return &tiertest.Faulty{Durable: last}
		},
		Reopen: func(*testing.T) storage.Durable {
			last = last.Reopen()
			return &tiertest.Faulty{Durable: last}
		},
	})
}
