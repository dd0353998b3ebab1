package directory

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"path/filepath"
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

	// The libraries define most of these bytes, so an update of one can change them.
	dir, when := t.TempDir(), time.Unix(1_700_000_000, 0).UTC()
	stores, err := openStores(dir)
	frozen.NoError(t, err)
	entry := raft.Log{Index: 1, Term: 2, Data: []byte("command"), Extensions: []byte("x"), AppendedAt: when}
	frozen.NoError(t, errors.Join(
		stores.Log.StoreLog(&entry), stores.Stable.SetUint64([]byte(instanceKey), 3), stores.Close()))
	frozen.Bytes(t, "configuration", raft.EncodeConfiguration(id.asOnlyVoter()))

	for _, pattern := range []string{"end", "*.wal"} {
		paths, _ := filepath.Glob(filepath.Join(dir, "log", pattern))
		if len(paths) != 1 {
			t.Fatalf("log/%s matches %q", pattern, paths)
		}
		content, err := os.ReadFile(paths[0])
		frozen.NoError(t, err)
		frozen.Bytes(t, filepath.Base(paths[0]), content[:min(len(content), 128)]) // the rest is preallocated
	}

	m, err := readManifest(dir)
	frozen.NoError(t, err)
	m.record.Log.Segments[0].CreateTime = when
	m.record.Snapshots = []raft.SnapshotMeta{
		{Version: 1, ID: "s", Index: 4, Term: 5, Configuration: id.asOnlyVoter(), ConfigurationIndex: 6, Size: 7},
	}
	frozen.JSON(t, manifestFile, m.record)

	stores, err = openStores(dir)
	frozen.NoError(t, err)
	defer stores.Close()
	var got raft.Log
	err = stores.Log.GetLog(1, &got)
	frozen.Decoded(t, entry, got, err)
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
