package admincmd

import (
	"errors"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client/admin"
)

func TestRestoreOfLiveClusterRequiresForce(t *testing.T) {
	if err := errors.Join(checkRestorable(nil), checkRestorable(&admin.ClusterStatus{NodesSeen: 1})); err != nil {
		t.Error(err)
	}
	if err := checkRestorable(&admin.ClusterStatus{NodesSeen: 3}); err == nil ||
		!strings.Contains(err.Error(), "--force") {
		t.Errorf("restore with three live nodes: got %v, want an error that mentions --force", err)
	}
}
