package runs

import (
	"fmt"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
)

func TestFrozenFormats(t *testing.T) {
	var keys []ids.BlockKey
	for i := range byte(3) {
		keys = append(keys, ids.KeyOfBlock(paging.BlockID{Namespace: frozen.ID(100), Hash: frozen.ID(i)}))
	}
	frozen.Bytes(t, "claim key", keys[0][:])
	frozen.Text(t, "fingerprint digest", fmt.Sprint(FingerprintOf(&keys[0]).Digest()))

	run := MembersOf(append(keys, ids.BlockKey{}))
	frozen.Codec(t, "run", run, run.Append(nil), func(b []byte) (Members, error) { return DecodeMembers(b), nil })
}
