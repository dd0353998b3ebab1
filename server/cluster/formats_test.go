package cluster

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

func TestFrozenFormats(t *testing.T) {
	frozen.Text(t, "stale header", wire.StaleKey)

	id := ids.NodeID{1}
	m := &linkMonitor{timeout: time.Minute, links: map[ids.NodeID]*link{id: {Link: topology.Link{Failures: 2}}}}
	m.clock = func() time.Time { return time.UnixMilli(1_700_000_000_000) }
	prober, listener := net.Pipe()
	go func() {
		defer listener.Close()
		m.answerProbe(&peer.Conn{Conn: listener, Node: id})
	}()

	_, err := prober.Write(make([]byte, linkProbeBytes))
	frozen.NoError(t, err)
	reply, err := io.ReadAll(prober)
	frozen.NoError(t, err)
	frozen.Bytes(t, "probe reply", reply)
}
