package server_test

import (
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/check"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier"
)

// A cache hit takes a constant number of allocations and copies no page data.
func TestHitPathAllocations(t *testing.T) {
	if check.Race {
		t.Skip("the race detector changes allocation counts")
	}

	n := startNode(t, servertest.Config(t))
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	ns := paging.NamespaceID(e.register(4096, onePart))
	hashes := blockHashes(0, 64)
	e.put(ns[:], hashes)

	// Attach directly, without gRPC, so that only the node's allocations are counted.
	caller := auth.Caller{Tenant: auth.DefaultTenant, Role: auth.RoleEngine, Local: true}
	att, _, err := n.Server.Attachments().Attach(t.Context(), caller, &kvtierv1.Hello{StagingBytes: 4096})
	if err != nil {
		t.Fatal(err)
	}
	defer att.Detach()

	before := n.Metrics().Hierarchy

	// countAllocs returns the allocations of one fetch and release of that many blocks.
	countAllocs := func(blocks int) float64 {
		r := attach.FetchRequest{
			FetchRequest: tier.FetchRequest{Namespace: ns, Hashes: hashes[:blocks]},
			Timeout:      time.Second,
		}

		return testing.AllocsPerRun(500, func() {
			var res kvtierv1.FetchResponse
			if done, err := att.TryFetch(&r, &res); !done || err != nil || int(res.UsableBlocks) != blocks {
				t.Fatalf("TryFetch = %v, %v with %d usable blocks, want %d", done, err, res.UsableBlocks, blocks)
			}
			att.Release([]uint64{res.LeaseId})
		})
	}

	if one, many := countAllocs(1), countAllocs(64); many > one || many > 10 {
		t.Errorf("%v allocations for 64 blocks and %v for one, want no growth and at most 10", many, one)
	}

	after := n.Metrics().Hierarchy
	if after.LoadedBytes != before.LoadedBytes || after.CommittedBytes != before.CommittedBytes {
		t.Error("a cache hit copied page data")
	}
}
