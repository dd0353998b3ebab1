package state

import (
	"bytes"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/runs"
)

// digestOf returns a checkpoint's digest as a comparable string.
func digestOf(t *testing.T, c *Checkpoint) string {
	t.Helper()
	digest, err := c.Digest()
	if err != nil {
		t.Fatal(err)
	}
	return string(digest)
}

// A replica that has loaded a snapshot must agree with one that has applied the log.
func TestDigestSurvivesASnapshot(t *testing.T) {
	s := New(1 << 40)
	for i, c := range sampleCommands() {
		var saved bytes.Buffer
		if _, err := s.Apply(c); err != nil {
			t.Fatal(err)
		}
		if err := s.Snapshot().Write(&saved); err != nil {
			t.Fatal(err)
		}
		if digestOf(t, s.Checkpoint()) != digestOf(t, mustRestore(t, saved.Bytes()).Checkpoint()) {
			t.Fatalf("the digests differ after command %d", i)
		}
	}
}

func TestDigestCoversSessionsAndClaims(t *testing.T) {
	digestWith := func(session string, key int) string {
		f := newSessionFixture(t)
		open := f.openSession(node1)
		open.GetSession().Session = session
		changes := AppendChange(nil, statetest.SpreadKey(key), runs.Claim{Parts: paging.PartsOf(0)})
		for _, c := range []*kvtierv1.DirectoryCommand{open, statetest.ClaimBatch(ids.NodeID{1}, 1, 1, changes)} {
			f.mustApply(OK, c)
		}
		return digestOf(t, f.s.Checkpoint())
	}

	base := digestWith("s", 1)
	if base != digestWith("s", 1) || base == digestWith("r", 1) || base == digestWith("s", 2) {
		t.Error("the digest must change exactly when a session or a claim does")
	}
}
