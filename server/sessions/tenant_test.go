package sessions

import (
	"errors"
	"testing"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Open rejects another tenant's namespace. A session on it would let the caller probe, retain and
// migrate that tenant's blocks.
func TestOpenRejectsForeignNamespace(t *testing.T) {
	t.Parallel()
	withCluster(t, 1, nil, func(t *testing.T, tc *testCluster) {
		node := tc.Nodes[0]
		node.mustOpen("existing", nil)

		for _, session := range []string{"existing", "new"} {
			_, err := node.open(session, func(r *kvtierv1.OpenSessionRequest) { r.Tenant = "intruder" })
			if !errors.Is(err, paging.ErrUnknownNamespace) {
				t.Errorf("Open(%q) on a foreign namespace = %v, want ErrUnknownNamespace", session, err)
			}
		}
	})
}
