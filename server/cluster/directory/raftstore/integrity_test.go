package raftstore

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	walfs "github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/types"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore/raftstoretest"
)

// must fails the test if err is not nil.
func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// writeSmallStores creates stores with a vote, a snapshot, a sealed segment and a tail.
func writeSmallStores(t *testing.T, dir string) {
	t.Helper()
	must(t, createStores(dir))
	meta, err := readManifest(dir)
	must(t, err)
	first := types.SegmentInfo{BaseIndex: 1, MinIndex: 1, Codec: 1, SizeLimit: 256, CreateTime: time.Now()}
	must(t, meta.CommitState(types.PersistentState{NextSegmentID: 1, Segments: []types.SegmentInfo{first}}))

	st, err := Open(dir)
	must(t, err)
	must(t, st.Stable.SetUint64([]byte("CurrentTerm"), 7))
	for index := uint64(1); index <= 7; index++ {
		must(t, st.Log.StoreLog(&raft.Log{Index: index, Term: 7, Data: []byte("default/s")}))
	}

	_, transport := raft.NewInmemTransport("")
	const version, snapshotIndex, term, configurationIndex = 1, 2, 7, 1
	configuration := onlyVoter
	sink, err := st.Snapshots.Create(version, snapshotIndex, term, configuration, configurationIndex, transport)
	must(t, err)
	_, err = sink.Write([]byte("the state"))
	must(t, errors.Join(err, sink.Close(), st.Log.DeleteRange(1, 1), st.Close()))

	// Drop the tail's preallocated space.
	for path, contents := range raftstoretest.ReadFiles(t, filepath.Join(dir, logDir)) {
		if len(contents) > 1<<20 {
			must(t, os.Truncate(path, int64(len(strings.TrimRight(contents[:4096], "\x00"))+16)))
		}
	}
}

// describeStores returns everything that Raft would read from the stores.
func describeStores(dir string) (_ string, err error) {
	st, err := OpenReadOnly(walfs.New(), dir)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, st.Close()) }()

	term, _ := st.Stable.GetUint64([]byte("CurrentTerm"))
	first, _ := st.Log.FirstIndex()
	last, _ := st.Log.LastIndex()
	out := fmt.Sprintln(term)
	for index := first; index <= last; index++ {
		var entry raft.Log
		err = errors.Join(err, st.Log.GetLog(index, &entry))
		out += fmt.Sprintln(entry)
	}

	snapshots, _ := st.Snapshots.List()
	for _, listed := range snapshots {
		meta, r, err := st.Snapshots.Open(listed.ID)
		if err != nil {
			return "", err
		}
		contents, _ := io.ReadAll(r)
		out += fmt.Sprintln(*meta, string(contents), r.Close())
	}
	return out, err
}

// After any single bit flip, truncation or file deletion, the stores either report damage or return
// exactly what was written.
func TestDamagedStoresNeverReturnWrongData(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	writeSmallStores(t, dir)
	want, err := describeStores(dir)
	must(t, err)

	files := raftstoretest.ReadFiles(t, dir)
	if len(files) != 6 {
		t.Fatalf("got %v, want a manifest, an end mark, two segments and a snapshot", slices.Collect(maps.Keys(files)))
	}
	for path, intact := range files {
		// Damage may go unreported only if it does not change what Raft reads.
		checkDetectedOrHarmless := func(what string, mustDetect bool) {
			got, err := describeStores(dir)
			if !IsDamage(err) && (mustDetect || err != nil || got != want) {
				t.Fatalf("%s, %s: the damage was not detected: error %v, contents:\n%s", path, what, err, got)
			}
		}

		for offset := range len(intact) {
			if testutil.Short() && offset%5 != 0 && len(intact) > 400 {
				continue
			}

			flipped := []byte(intact)
			flipped[offset] ^= 1 << (offset % 8)
			must(t, os.WriteFile(path, flipped, 0o600))
			checkDetectedOrHarmless(fmt.Sprint("flip in byte ", offset), false)

			if offset%8 == 0 {
				must(t, os.WriteFile(path, []byte(intact[:offset]), 0o600))
				checkDetectedOrHarmless(fmt.Sprint("truncated at byte ", offset), offset == 0)
			}
		}

		// A failed open for writing must not modify the damaged files.
		must(t, os.Remove(path))
		checkDetectedOrHarmless("deleted", true)
		before := raftstoretest.ReadFiles(t, dir)
		if st, err := Open(dir); err == nil {
			must(t, st.Close()) // a snapshot's contents are verified later
		} else if !maps.Equal(before, raftstoretest.ReadFiles(t, dir)) {
			t.Errorf("opening without %s changed the files", path)
		}
		must(t, os.WriteFile(path, []byte(intact), 0o600))
	}
}
