package hashdb

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/testutil"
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
		s, err := Open(original, nil, nil)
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

			s, err := Open(dir, nil, nil)
			if err != nil {
				t.Errorf("%s %s: Open: %v", file.Name(), fault, err)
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
