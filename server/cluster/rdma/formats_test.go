package rdma

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
)

func TestFrozenFormats(t *testing.T) {
	q := &queuePair{local: endpoint{GID: [16]byte{1, 15: 2}, QueuePair: 3, Sequence: 4, LID: 5, MTU: 6, MaxReads: 7}}
	frozen.Bytes(t, "endpoint", q.Endpoint())
}
