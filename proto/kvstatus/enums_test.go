package kvstatus

import (
	"fmt"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// The Go enums are converted to and from the wire by a cast, so their numbers must match.
func TestEnumsMatchProtobuf(t *testing.T) {
	checkEnum[paging.Tier](t, "TIER_", kvtierv1.Tier_name)
	checkEnum[paging.Reason](t, "REASON_", kvtierv1.Reason_name)
	checkEnum[paging.Outcome](t, "WRITE_OUTCOME_", kvtierv1.WriteOutcome_name)
	checkEnum[paging.ItemOutcome](t, "ITEM_OUTCOME_", kvtierv1.ItemOutcome_name)

	if paging.NumReasons != len(kvtierv1.Reason_name) {
		t.Errorf("NumReasons = %d, want %d", paging.NumReasons, len(kvtierv1.Reason_name))
	}
}

func checkEnum[E ~uint8](t *testing.T, prefix string, wireNames map[int32]string) {
	t.Helper()
	for number, want := range wireNames {
		if number == 0 {
			continue // always called UNSPECIFIED in protobuf
		}
		if got := prefix + strings.ToUpper(fmt.Sprint(E(number))); got != want {
			t.Errorf("value %d is %s in Go and %s in protobuf", number, got, want)
		}
	}
}
