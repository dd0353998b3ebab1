package server_test

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/zeebo/blake3"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/objectstore"
)

func storeKey(letter byte) []byte { return bytes.Repeat([]byte{letter}, 32) }

// writeKeys replaces a key file. Each letter stands for a key.
func writeKeys(t *testing.T, file, letters string) string {
	t.Helper()
	content := "# keys\n"
	for _, letter := range []byte(letters) {
		content += base64.StdEncoding.EncodeToString(storeKey(letter)) + "\n"
	}
	if err := errors.Join(os.WriteFile(file+".new", []byte(content), 0o600), os.Rename(file+".new", file)); err != nil {
		t.Fatal(err)
	}
	return file
}

// useKeys gives the nodes that start from now on a new key file, or none.
func (s *testStore) useKeys(t *testing.T, letters string) {
	if s.keyFile = ""; letters != "" {
		s.keyFile = writeKeys(t, filepath.Join(t.TempDir(), "keys"), letters)
	}
}

func (s *testStore) contents(t *testing.T) map[string]string {
	all := map[string]string{}
	for name := range objectSizes(t, s.raw, "") {
		all[name] = string(readObject(t, s.raw, name))
	}
	return all
}

// encrypted runs a test of the suite with a key.
func encrypted(test func(*testing.T, *testStore)) func(*testing.T, *testStore) {
	return func(t *testing.T, s *testStore) {
		s.useKeys(t, "a")
		test(t, s)
	}
}

func testStoreHidesItsContents(t *testing.T, s *testStore) {
	n, hashes := s.start(t, nil), blockHashes(0, 4)
	n.register(t, "secret-model", 4096)
	n.purge(t, paging.Selector{Model: "secret-model"}, admin.PurgeDone)
	n.store(t, n.register(t, "m", 4096), hashes)
	n.stop(t)

	page := make([]byte, 4096)
	fillPage(page, hashes[0], 0)
	for name, content := range s.contents(t) {
		if strings.Contains(content, string(page[:32])) || strings.Contains(content, "secret-model") {
			t.Errorf("%s has plaintext", name)
		}
		if !strings.Contains(name, "-v6-") && !strings.Contains(content, `"format":6`) {
			t.Errorf("%s has no format version", name)
		}
	}
}

func testStoreMissesForeignPacks(t *testing.T, s *testStore) {
	n, hashes := s.start(t, nil), blockHashes(0, 4)
	ns := n.register(t, "m", 4096)

	// These packs are valid, but plaintext or under another key.
	for _, letters := range []string{"", "b"} {
		other := newDirectoryStore(t)
		other.useKeys(t, letters)
		writer := other.start(t, nil)
		writer.store(t, writer.register(t, "m", 4096), hashes)
		name := other.packs(t)[0]
		putObject(t, s.raw, name, readObject(t, other.raw, name))
	}
	s.awaitListings(t)
	n.expectHits(t, ns, hashes, 0)
	n.store(t, ns, hashes)
	if got := len(s.packs(t)); got != 3 {
		t.Fatalf("%d packs, want the node's own beside the two others", got)
	}

	// Nor does a purged pack come back under the name of the new generation.
	backup := s.contents(t)
	generation := n.purge(t, paging.Selector{}, admin.PurgeDone)
	if got := s.packs(t); len(got) != 0 {
		t.Errorf("the purge has left %q", got)
	}
	for name, content := range backup {
		putObject(t, s.raw, strings.Replace(name, "-0/1-", fmt.Sprintf("-%d/1-", generation), 1), []byte(content))
	}
	n.awaitStored(t, ns, hashes)
	n.expectHits(t, ns, hashes, 0)
}

func testStoreLocksOutAWrongKey(t *testing.T, s *testStore) {
	n, hashes := s.start(t, nil), blockHashes(0, 160)
	n.store(t, n.register(t, "m", 4096), hashes)
	n.stop(t)

	// The node owns the prefix or is to take it over, and finds it above its size limit.
	before, wasEncrypted := s.contents(t), s.keyFile != ""
	for epoch, letters := range []string{"b", "c", ""} {
		if letters == "" && !wasEncrypted {
			break
		}
		s.useKeys(t, letters)
		wrong := s.open(t, func(cfg *config.Config) {
			*cfg = n.Config
			cfg.ObjectStoreKey, cfg.ObjectStoreBytes, cfg.ObjectStoreEpoch = s.keyFile, 1<<20, uint32(epoch+1)
		})
		awaitProblem(t, wrong.testNode, "correct object-store-key")
		generation, failed := must(wrong.a.Purge(t.Context(), paging.Selector{})), wrong.status().Errors
		wrong.reuse(t, wrong.register(t, "m", 4096), hashes[:4])
		testutil.Eventually(t, "more polls", func() bool { return wrong.status().Errors > failed+3 })
		wrong.awaitPurge(t, generation, admin.PurgePending)
		wrong.stop(t)
		if !maps.Equal(before, s.contents(t)) {
			t.Fatalf("a node with the keys %q has changed the store", letters)
		}
	}
}

func testStoreRefusesForgedPurges(t *testing.T, s *testStore) {
	n, hashes := s.start(t, nil), blockHashes(0, 4)
	ns := n.register(t, "m", 4096)
	n.register(t, "other", 4096)
	n.purge(t, paging.Selector{Model: "other"}, admin.PurgeDone)
	n.store(t, ns, hashes)

	plain := []byte(`{"format":6,"generation":7}`)
	sum := blake3.Sum256(plain)
	name := "purges/7-1-" + hex.EncodeToString(sum[:16])
	genuine := readObject(t, s.raw, slices.Collect(maps.Keys(objectSizes(t, s.raw, "purges/")))[0])
	for problem, content := range map[string][]byte{
		"is not encrypted":       plain,
		"damaged or forged":      genuine,
		"object-store-key lacks": regexp.MustCompile(`"key":\d+`).ReplaceAll(genuine, []byte(`"key":7`)),
	} {
		putObject(t, s.raw, name, content)
		awaitProblem(t, n.testNode, problem)
		testutil.Eventually(t, "the store is not used", func() bool { return n.storedBlocks(ns, hashes) == 0 })
		n.expectHits(t, ns, hashes, len(hashes))

		if err := s.raw.Delete(t.Context(), name); err != nil {
			t.Fatal(err)
		}
		n.awaitStored(t, ns, hashes)
	}
}

func testStoreRotatesKeys(t *testing.T, s *testStore) {
	underOld, underNew := blockHashes(0, 4), blockHashes(10, 4)
	leader := s.start(t, func(cfg *config.Config) { cfg.Bootstrap = true })
	purged := leader.register(t, "purged", 4096)
	generation := leader.purge(t, paging.Selector{Model: "purged"}, admin.PurgeDone)

	// A member that is ahead still writes what the leader can read.
	s.useKeys(t, "ba")
	member := s.start(t, func(cfg *config.Config) { cfg.Join = leader.PeerAddr() })
	member.store(t, member.register(t, "m", 4096), underOld)
	ns := leader.register(t, "m", 4096)
	leader.awaitStored(t, ns, underOld)

	remaining := func() int {
		return must(objectstore.CheckKeys(t.Context(), s.raw, [][]byte{storeKey('b'), storeKey('a')})).UnderOtherKeys
	}
	if got := remaining(); got != 2 {
		t.Errorf("%d records are under the old key, want the marker and the purge", got)
	}
	writeKeys(t, leader.Config.ObjectStoreKey, "ba")
	testutil.Eventually(t, "the rotation ends", func() bool { return remaining() == 0 })
	leader.store(t, ns, underNew)
	member.stop(t)
	leader.stop(t)

	// Retiring the old key costs its packs, but no purge.
	s.useKeys(t, "b")
	n := s.start(t, inEpoch(2))
	n.expectHits(t, n.register(t, "m", 4096), underNew, len(underNew))
	n.expectHits(t, ns, underOld, 0)
	if n.register(t, "purged", 4096); n.Hierarchy().Generation(purged) != generation {
		t.Error("the purge was lost")
	}

	s.awaitListings(t)
	writeKeys(t, s.keyFile, "ba")
	n.awaitStored(t, ns, underOld)
	n.expectHits(t, ns, underOld, len(underOld))
}

func testStoreRespectsNewerFormats(t *testing.T, s *testStore) {
	const budget = 1 << 20
	n := s.start(t, func(cfg *config.Config) { cfg.ObjectStoreBytes = budget })
	ns := n.register(t, "m", 4096)
	n.store(t, ns, blockHashes(0, 4))

	// A newer pack takes up room, and only a purge deletes it.
	prefix, _, _ := strings.Cut(s.packs(t)[0], "-v6-")
	newer := prefix + "-v99-anything"
	putObject(t, s.raw, newer, make([]byte, budget*9/10))
	testutil.Eventually(t, "the other pack is evicted", func() bool { return len(s.packs(t)) < 2 })
	s.awaitListings(t)
	if got := s.packs(t); !slices.Equal(got, []string{newer}) {
		t.Errorf("packs = %q, want only the newer one", got)
	}
	n.purge(t, paging.Selector{}, admin.PurgeDone)
	if got := s.packs(t); len(got) != 0 {
		t.Errorf("the purge has left %q", got)
	}

	// Unlike a damaged record, a newer one is not covered by that purge of everything.
	const record = `{"key":["of another type"],"format":99}`
	for _, name := range []string{"purges/7-1-" + strings.Repeat("0", 32), "kvtier.json"} {
		putObject(t, s.raw, name, []byte(record))
		awaitProblem(t, n.testNode, "cannot open "+name)
		awaitProblem(t, n.testNode, "version 0.99, which kvtier 0.")
		if n.status().Epoch != 0 || string(readObject(t, s.raw, name)) != record {
			t.Errorf("the node has ignored or replaced %s", name)
		}
	}
}
