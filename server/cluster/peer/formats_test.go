package peer

import (
	"bytes"
	"fmt"
	"io"
	"testing"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
)

func TestFrozenFormats(t *testing.T) {
	versions := release.Range{Oldest: 0x0102, Newest: 0x0103}
	h := hello{kind: Bulk, versions: versions, from: ids.NodeID{4, 15: 5}, to: ids.NodeID{6, 15: 7}, cluster: "c"}
	frozen.Codec(t, "hello", h, h.encode(), fromBytes(readHello))
	w := welcome{refusal: WrongVersion, versions: versions, node: h.to}
	frozen.Codec(t, "welcome", w, w.encode(), fromBytes(readWelcome))
	intro := Introduction{Cluster: "c", Gossip: "g:1", Founder: "f:2"}
	frozen.Codec(t, "introduction", intro, intro.encode(), fromBytes(readIntroduction))
	intro = Introduction{Cluster: "c", Gossip: "g:1", HasLeader: true}
	frozen.Codec(t, "introduction with a leader", intro, intro.encode(), fromBytes(readIntroduction))

	frozen.Text(t, "kinds", fmt.Sprintf("%d", []Kind{Raft, Control, Bulk, discover, RPC, Probe}))
	frozen.Text(t, "refusals", fmt.Sprintf("%d",
		[]Refusal{NotRefused, WrongCluster, WrongVersion, WrongNode, WrongName, WrongKind, Overloaded, SameNode}))
}

func fromBytes[T any](read func(io.Reader) (T, error)) func([]byte) (T, error) {
	return func(b []byte) (T, error) { return read(bytes.NewReader(b)) }
}
