package sessions

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Damage to any file leaves a store that works and returns no wrong hash.
func TestDamagedStoreIsReplaced(t *testing.T) {
	if !testutil.InChild(t) { // Pebble leaks goroutines if it finds damage while it opens
		return
	}

	const sessions, blocks = 20, 200
	name := func(i int) string { return fmt.Sprintf("t/s%02d", i) }
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	// Write the sessions in two halves. Reopening flushes the first half to an sstable, and the
	// second stays in Pebble's write-ahead log.
	original := filepath.Join(t.TempDir(), "sessions")
	for half := range 2 {
		s, err := OpenStore(original, nil, nil)
		must(err)
		for i := half; i < sessions; i += 2 {
			must(s.Put(name(i), 1, 0, testHashes(byte(i), 0, blocks)))
		}
		must(s.Close())
	}

	// Damage each file in several ways, each time in a fresh copy of the store.
	files, err := os.ReadDir(original)
	must(err)
	for _, file := range files {
		intact, err := os.ReadFile(filepath.Join(original, file.Name()))
		must(err)
		damagedVersions := map[string][]byte{"deleted": nil}
		if len(intact) > 0 {
			damagedVersions["truncated"] = intact[:len(intact)/2]
			for _, offset := range []int{1, len(intact) / 2, len(intact) - 2} {
				flipped := slices.Clone(intact)
				flipped[offset] ^= 0x10
				damagedVersions[fmt.Sprint("flipped at ", offset)] = flipped
			}
		}

		// Also change settings in the OPTIONS file, which Pebble does not report as damage.
		for _, setting := range []string{"comparer=", "merger=", "wal_dir="} {
			if strings.Contains(string(intact), setting) {
				damagedVersions["another "+setting] = []byte(strings.Replace(string(intact), setting, setting+"x", 1))
			}
		}

		for fault, contents := range damagedVersions {
			dir := filepath.Join(t.TempDir(), "sessions")
			must(os.CopyFS(dir, os.DirFS(original)))
			must(os.Remove(filepath.Join(dir, file.Name())))
			if contents != nil {
				must(os.WriteFile(filepath.Join(dir, file.Name()), contents, 0o600))
			}

			s, err := OpenStore(dir, nil, nil)
			if err != nil {
				t.Errorf("%s %s: OpenStore: %v", file.Name(), fault, err)
				continue
			}
			kept := 0
			for i := range sessions {
				got, err := s.Hashes(name(i), 1)
				if err != nil || !slices.Equal(got, testHashes(byte(i), 0, len(got))) {
					t.Errorf("%s %s: session %d: %d hashes, %v", file.Name(), fault, i, len(got), err)
				}
				kept += len(got) / blocks
			}

			// One bad sstable block must not lose the sessions in other blocks, which may have
			// no backup.
			oneBadTableBlock := strings.HasSuffix(file.Name(), ".sst") &&
				strings.HasSuffix(fault, fmt.Sprint(" ", len(intact)/2))
			quarantined, _ := filepath.Glob(filepath.Join(dir, "../quarantine/*", file.Name()))
			if oneBadTableBlock && (kept < sessions*2/3 || len(quarantined) != 1) {
				t.Errorf("%s %s: kept %d sessions, quarantined %v", file.Name(), fault, kept, quarantined)
			}
			must(s.Put("t/new", 1, 0, testHashes(1, 0, 1)))
			must(s.Close())
		}
	}
}

// hasStoredChain reports whether a node's own store has a session's whole chain.
func (m *testNode) hasStoredChain(session string, want []paging.BlockHash) bool {
	hashes, err := m.store.Hashes("t/"+session, m.svc.records.get("t/"+session).GetEpoch())
	return err == nil && slices.Equal(hashes, want)
}

// The owner and the backup each restore a lost store from the other, without waiting for the
// session to be used. So they can lose their stores in turn.
func TestLostStoresAreRestoredInTurn(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, backup := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 100)

		for _, m := range []*testNode{backup, owner, backup} {
			m.Crash()
			m.wipeStore()
			m.Start()
			tc.Eventually(20*time.Second, "the hashes to be restored",
				func() bool { return m.hasStoredChain("s", chain(chainA, 0, 100)) && len(m.svc.Problems()) == 0 })
		}

		// If the store is emptied while the session is cached in memory, an append refills it.
		owner.writeAndAppend("s", chainA, 100, 1)
		if err := owner.store.Drop("t/s", 1<<62); err != nil {
			t.Fatal(err)
		}
		owner.writeAndAppend("s", chainA, 101, 1)
		if !owner.hasStoredChain("s", chain(chainA, 0, 102)) {
			t.Error("the append did not restore the earlier hashes")
		}
	})
}

// Hashes that cannot be restored are reported until their other copy returns.
func TestMissingHashesAreReported(t *testing.T) {
	t.Parallel()
	withCluster(t, 2, nil, func(t *testing.T, tc *testCluster) {
		owner, backup := tc.Nodes[0], tc.Nodes[1]
		owner.mustOpen("s", nil)
		owner.writeAndAppend("s", chainA, 0, 100)
		backup.Crash()
		owner.Crash()
		owner.wipeStore()
		owner.Start()

		time.Sleep(time.Minute)
		if problems := owner.svc.Problems(); len(problems) != 1 || !strings.Contains(problems[0], "of 1 session") {
			t.Errorf("got problems %q, want one that reports the missing hashes of 1 session", problems)
		}

		backup.Start()
		tc.Eventually(2*time.Minute, "the hashes to be restored",
			func() bool { return owner.hasStoredChain("s", chain(chainA, 0, 100)) && len(owner.svc.Problems()) == 0 })
	})
}

// A node that has restarted without a quorum has applied nothing. It must not report that there are
// no sessions.
func TestListFailsBeforeTheLogIsReplayed(t *testing.T) {
	t.Parallel()
	withCluster(t, 3, nil, func(t *testing.T, tc *testCluster) {
		survivor := tc.Nodes[0]
		survivor.mustOpen("s", nil)
		for _, m := range tc.Nodes {
			m.Crash()
		}

		survivor.Start()
		resp, err := survivor.svc.List(t.Context(), &kvtierv1.ListSessionsRequest{})
		if !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("List = %v, %v; want ErrUnavailable", resp, err)
		}
	})
}
