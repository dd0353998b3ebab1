package member

import (
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
)

func TestFrozenFormats(t *testing.T) {
	for name, m := range map[string]meta{
		"leaving":     {id: ids.NodeID{1, 15: 2}, incarnation: 3, name: "n", peer: "p:1", rpc: "r:2", leaving: true},
		"never votes": {neverVotes: true},
	} {
		encoded, err := m.encode()
		frozen.NoError(t, err)
		frozen.Codec(t, name, m, encoded, decodeMeta)
	}
}
