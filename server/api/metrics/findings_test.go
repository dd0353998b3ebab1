package metrics

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tier"
)

func TestOnlyLongAttachedEnginesWithoutTrafficAreUnused(t *testing.T) {
	old := durationpb.New(idleEngineDelay)
	findings := unusedFindings([]*kvtierv1.AttachmentInfo{
		{Tenant: "idle", Age: old},
		{Tenant: "idle", Age: old},
		{Tenant: "busy", Age: old},
		{Tenant: "new", Age: durationpb.New(idleEngineDelay - time.Second)},
		{Tenant: "exited", Age: old, OrphanedFor: durationpb.New(time.Second)},
	}, trafficSample{models: map[modelKey]tier.Traffic{{"busy", "m"}: {Reads: 1}}})

	if len(findings) != 1 || findings[0].Tenant != "idle" || findings[0].Cause != "unused" {
		t.Errorf("got %v, want only the idle tenant", findings)
	}
}

// TestLayoutMismatchIsFoundBeyondTheModelLimit checks that a model without its own traffic
// counters, because its tenant has too many models, still gets a finding under the name
// OtherModels.
func TestLayoutMismatchIsFoundBeyondTheModelLimit(t *testing.T) {
	requested := &paging.Namespace{Tenant: "t", Layout: paging.Layout{Model: "late", TP: 4}}
	stored := &paging.Namespace{Tenant: "t", Layout: paging.Layout{Model: "late", TP: 8}}
	now := trafficSample{
		models: map[modelKey]tier.Traffic{
			{"t", tier.OtherModels}: evidenceOfPrompts(1000, 60, paging.ReasonNotFound).Traffic,
		},
		namespaces: map[paging.NamespaceID]tier.NamespaceReads{
			{1}: {Namespace: requested, Calls: 50, MissedBlocks: 50},
		},
	}
	findings := modelFindings(trafficSample{}, now, func() map[paging.NamespaceID]*paging.Namespace {
		return map[paging.NamespaceID]*paging.Namespace{{1}: requested, {2}: stored}
	})

	if len(findings) != 1 {
		t.Fatalf("got %v, want one finding", findings)
	}
	f := findings[0]
	if f.Model != tier.OtherModels || f.Cause != "layout_mismatch" || !strings.Contains(f.Advice, `"late"`) {
		t.Errorf("got %#v, want a layout_mismatch for OtherModels that names the model", f)
	}
}
