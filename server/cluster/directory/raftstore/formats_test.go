package raftstore

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/check/frozen"
)

const voterID = "01000000000000000000000000000002/0000000000000003"

var onlyVoter = raft.Configuration{Servers: []raft.Server{{Suffrage: raft.Voter, ID: voterID, Address: voterID}}}

func TestFrozenFormats(t *testing.T) {
	// The libraries define most of these bytes, so an update of one can change them.
	dir, when := t.TempDir(), time.Unix(1_700_000_000, 0).UTC()
	stores, err := Open(dir)
	frozen.NoError(t, err)
	entry := raft.Log{Index: 1, Term: 2, Data: []byte("command"), Extensions: []byte("x"), AppendedAt: when}
	frozen.NoError(t, errors.Join(
		stores.Log.StoreLog(&entry), stores.Stable.SetUint64([]byte("Instance"), 3), stores.Close()))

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
		{Version: 1, ID: "s", Index: 4, Term: 5, Configuration: onlyVoter, ConfigurationIndex: 6, Size: 7},
	}
	frozen.JSON(t, manifestFile, m.record)

	stores, err = Open(dir)
	frozen.NoError(t, err)
	defer stores.Close()
	var got raft.Log
	err = stores.Log.GetLog(1, &got)
	frozen.Decoded(t, entry, got, err)
}
