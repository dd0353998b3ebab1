package metrics

import (
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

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

	if len(findings) != 1 || findings[0].Tenant != "idle" || causeLabel(findings[0].Cause) != "unused" {
		t.Errorf("got %v, want only the idle tenant", findings)
	}
}
