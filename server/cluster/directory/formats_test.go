package directory

import (
	"bytes"
	"context"
	"io"
	"net"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/check/frozen"
	"github.com/kvtier/kvtier/internal/ids"
)

func TestFrozenFormats(t *testing.T) {
	id := replicaID{node: ids.NodeID{1, 15: 2}, instance: 3}
	frozen.Text(t, "Raft ID", id.String())
	gotID, err := parseReplicaID(id.raftID())
	frozen.Decoded(t, id, gotID, err)

	applied := entryID{index: 4, term: 5}
	frozen.Bytes(t, "applied entry", applied.encode())
	frozen.Decoded(t, applied, decodeEntryID(applied.encode()), nil)
	frozen.Text(t, "names of the history", appliedKey+" "+divergenceFile)
	frozen.Bytes(t, "configuration", raft.EncodeConfiguration(id.asOnlyVoter()))
	frozen.Text(t, "key of the instance", instanceKey)
}

// The bytes are kvtier's preface and then Raft's own encoding, which an update of the library can change.
func TestFrozenRaftConnection(t *testing.T) {
	conn := &recordingConn{}
	transport := newRaftTransport(recordingPeers{conn: conn}, replicaID{}, nil)
	defer transport.Close()

	to := replicaID{node: ids.NodeID{1, 15: 2}, instance: 3}
	entry := raft.Log{Index: 4, Term: 5, Data: []byte("command"), AppendedAt: time.Unix(1_700_000_000, 0).UTC()}
	request := &raft.AppendEntriesRequest{Term: 5, Entries: []*raft.Log{&entry}}
	err := transport.NetworkTransport.AppendEntries(to.raftID(), "", request, &raft.AppendEntriesResponse{})
	if err == nil {
		t.Error("the call succeeded without a response")
	}
	frozen.Bytes(t, "Raft connection", conn.sent.Bytes())
}

// recordingPeers dials one connection, and accepts none.
type recordingPeers struct {
	Peers
	conn *recordingConn
}

func (p recordingPeers) Dial(context.Context, ids.NodeID) (net.Conn, error) { return p.conn, nil }

func (recordingPeers) Accept(ctx context.Context) (net.Conn, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// recordingConn keeps what is sent, and hangs up instead of responding.
type recordingConn struct {
	net.Conn
	sent bytes.Buffer
}

func (c *recordingConn) Write(b []byte) (int, error) { return c.sent.Write(b) }
func (*recordingConn) Read([]byte) (int, error)      { return 0, io.EOF }
func (*recordingConn) SetDeadline(time.Time) error   { return nil }
func (*recordingConn) Close() error                  { return nil }
