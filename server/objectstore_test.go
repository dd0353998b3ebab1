package server_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/zeebo/blake3"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/server/servertest"
)

// objectStoreTests is the conformance suite. It runs on a directory here, and on SeaweedFS with the s3 tag.
var objectStoreTests = map[string]func(*testing.T, *testStore){
	"OutlivesItsCluster":        testStoreOutlivesItsCluster,
	"UploadsReusedAndRetained":  testStoreUploadsReusedAndRetained,
	"UploadsOncePerCluster":     testStoreUploadsOncePerCluster,
	"CountsRequests":            testStoreCountsRequests,
	"ServesPiecesAndRanks":      testStoreServesPiecesAndRanks,
	"ChecksTheFullHash":         testStoreChecksTheFullHash,
	"ForgetsBadPacks":           testStoreForgetsBadPacks,
	"RejectsChangedPages":       testStoreRejectsChangedPages,
	"KeepsBudgetAndShares":      testStoreKeepsBudgetAndShares,
	"SurvivesALeaderChange":     testStoreSurvivesALeaderChange,
	"LeavesForeignObjects":      testStoreLeavesForeignObjects,
	"RefusesAForeignPrefix":     testStoreRefusesAForeignPrefix,
	"PurgeWaitsForTheStore":     testStorePurgeWaitsForTheStore,
	"ServesARAMOnlyNode":        testStoreServesARAMOnlyNode,
	"RestoresWindows":           testStoreRestoresWindows,
	"ServesDisklessMembers":     testStoreServesDisklessMembers,
	"PurgeSkipsWaitingUploads":  testStorePurgeSkipsWaitingUploads,
	"NeedsEveryPurge":           testStoreNeedsEveryPurge,
	"SurvivesATakeover":         testStoreSurvivesATakeover,
	"RefusesAnImpossiblePurge":  testStoreRefusesAnImpossiblePurge,
	"PurgeWaitsForUploads":      testStorePurgeWaitsForUploads,
	"FollowsARecovery":          testStoreFollowsARecovery,
	"IsNotStolenByARecovery":    testStoreIsNotStolenByARecovery,
	"StopsAnOldWriter":          testStoreStopsAnOldWriter,
	"OutlastsAFetch":            testStoreOutlastsAFetch,
	"ReplacesADeadPeer":         testStoreReplacesADeadPeer,
	"HangsWithoutHarm":          testStoreHangsWithoutHarm,
	"TakesWhatADrainCannotCopy": testStoreTakesWhatADrainCannotCopy,
	"TakesTheLastNode":          testStoreTakesTheLastNode,
	"IsTooSmallForADrain":       testStoreIsTooSmallForADrain,
	"HangsDuringADrain":         testStoreHangsDuringADrain,
	"StopsWithItsDrain":         testStoreStopsWithItsDrain,
	"GoesMissing":               testStoreGoesMissing,
	"GoesMissingDuringAPurge":   testStoreGoesMissingDuringAPurge,
	"IsMissingOnANewMember":     testStoreIsMissingOnANewMember,
	"ExtendsTheCapacity":        testStoreExtendsTheCapacity,
	"CountsItsHitsApart":        testStoreCountsItsHitsApart,
	"CatchesUpAfterARestart":    testStoreCatchesUpAfterARestart,
	"TakesTheQueueAtAStop":      testStoreTakesTheQueueAtAStop,
	"RespectsNewerFormats":      testStoreRespectsNewerFormats,
	"LocksOutANodeWithAKey":     testStoreLocksOutAWrongKey,
	"KeyMustBeRight":            encrypted(testStoreLocksOutAWrongKey),
	"KeyHidesContents":          encrypted(testStoreHidesItsContents),
	"KeyStopsForeignPacks":      encrypted(testStoreMissesForeignPacks),
	"KeyStopsForgedPurges":      encrypted(testStoreRefusesForgedPurges),
	"KeyIsRotated":              encrypted(testStoreRotatesKeys),
	"KeyWithPiecesAndRanks":     encrypted(testStoreServesPiecesAndRanks),
	"KeyWithTheFullHash":        encrypted(testStoreChecksTheFullHash),
	"KeyWithBadPacks":           encrypted(testStoreForgetsBadPacks),
	"KeyWithChangedPages":       encrypted(testStoreRejectsChangedPages),
	"KeyWithARAMOnlyNode":       encrypted(testStoreServesARAMOnlyNode),
	"ErasesExpiredPages":        testStoreErasesExpiredPages,
	"LacksRAMOnlyTenants":       testStoreLacksRAMOnlyTenants,
	"KeyWithAnInheritedAge":     encrypted(testStorePassesOnTheAge),
	"AppearsLate":               testStoreAppearsLate,
}

func TestObjectStoreInADirectory(t *testing.T) {
	t.Parallel()
	for name, test := range objectStoreTests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			test(t, newDirectoryStore(t))
		})
	}
}

func TestObjectStoreFollowsNoSymlink(t *testing.T) {
	t.Parallel()
	s := newDirectoryStore(t)
	n := s.start(t, nil)
	n.store(t, n.register(t, "m", 4096), blockHashes(0, 4))

	// Replace the pack's directory with a link to a copy of it.
	name := s.packs(t)[0]
	inside := filepath.Join(strings.TrimPrefix(s.url, "file://"), path.Dir(name))
	outside := filepath.Join(t.TempDir(), "outside")
	if err := errors.Join(os.Rename(inside, outside), os.Symlink(outside, inside)); err != nil {
		t.Fatal(err)
	}

	_, getErr := s.raw.Get(t.Context(), name, 0, 0)
	if getErr == nil || s.raw.Put(t.Context(), name, nil) == nil || s.raw.Delete(t.Context(), name) == nil {
		t.Error("an operation went through the symlink")
	}
	n.purge(t, paging.Selector{}, admin.PurgeDone)
	if info, err := os.Stat(filepath.Join(outside, path.Base(name))); err != nil || info.Size() == 0 {
		t.Errorf("the file behind the symlink has changed: %v", err)
	}
}

func TestObjectStoreRemovesAbandonedUploads(t *testing.T) {
	t.Parallel()
	s := newDirectoryStore(t)
	n := s.start(t, nil)
	n.store(t, n.register(t, "m", 4096), blockHashes(0, 4))

	pack := s.packs(t)[0]
	abandoned, running, foreign := pack+".0123456789abcdef.tmp", pack+".fedcba9876543210.tmp", "packs/x.0123456789abcdef.tmp"
	root, longAgo := strings.TrimPrefix(s.url, "file://"), time.Now().Add(-time.Hour)
	for name, modified := range map[string]time.Time{running: time.Now().Add(time.Hour), foreign: longAgo, abandoned: longAgo} {
		staged := filepath.Join(t.TempDir(), "f")
		err := errors.Join(os.WriteFile(staged, []byte("x"), 0o600), os.Chtimes(staged, modified, modified),
			os.Rename(staged, filepath.Join(root, name)))
		if err != nil {
			t.Fatal(err)
		}
	}

	s.awaitListings(t)
	testutil.Eventually(
		t,
		"the abandoned upload is gone",
		func() bool { return !slices.Contains(s.packs(t), abandoned) },
	)
	if got := s.packs(t); len(got) != 3 {
		t.Errorf("objects = %q, want the pack, %q and %q", got, running, foreign)
	}
}

const storePrefix = "cache"

// testStore is a prefix that nodes reach through a bucket that counts calls and injects faults.
type testStore struct {
	url         string
	keyFile     string        // of the nodes; empty for none
	raw, parent bucket.Bucket // the prefix, and what contains it
	mountPoint  bucket.Bucket // what nodes see instead of raw while isUnmounted

	hasEnded func() bool // the test is over, so its nodes should stop without waiting for hung uploads

	packReads, packWrites, listings       atomic.Int64
	isDown, readsHang, deletesHang, hangs atomic.Bool
	isUnmounted, unmountsAtListing        atomic.Bool
	heldBytes                             atomic.Int64 // of the packs that writesHang holds
	listsPartly                           atomic.Bool
	writesHang, listsOfPurgesHang         atomic.Bool
}

func newDirectoryStore(t *testing.T) *testStore {
	dir := t.TempDir()
	if err := os.Mkdir(filepath.Join(dir, storePrefix), 0o700); err != nil {
		t.Fatal(err)
	}
	return newTestStore(t, "file://"+dir, "")
}

func newTestStore(t *testing.T, parent, options string) *testStore {
	url := parent + "/" + storePrefix + options
	return &testStore{
		url: url, raw: must(bucket.Open(url)), parent: must(bucket.Open(parent + options)),
		mountPoint: must(bucket.Open("file://" + t.TempDir())),
		hasEnded:   func() bool { return t.Context().Err() != nil },
	}
}

func (s *testStore) visible() bucket.Bucket {
	if s.isUnmounted.Load() {
		return s.mountPoint
	}
	return s.raw
}

// admit holds a call while hang is set, and fails it while the store is down.
func (s *testStore) admit(ctx context.Context, hang *atomic.Bool) error {
	for (hang.Load() || s.hangs.Load()) && ctx.Err() == nil && !s.hasEnded() {
		time.Sleep(time.Millisecond)
	}
	if s.isDown.Load() {
		return errors.New("injected outage")
	}
	return ctx.Err()
}

func (s *testStore) Get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	hang := &s.hangs
	if strings.HasPrefix(name, "packs/") {
		s.packReads.Add(1)
		hang = &s.readsHang
	}
	if err := s.admit(ctx, hang); err != nil {
		return nil, err
	}
	return s.visible().Get(ctx, name, offset, length)
}

func (s *testStore) Put(ctx context.Context, name string, data []byte) error {
	if err := s.admit(ctx, &s.hangs); err != nil {
		return err
	}
	if strings.HasPrefix(name, "packs/") {
		s.packWrites.Add(1)
		s.heldBytes.Add(int64(len(data)))
		err := s.admit(ctx, &s.writesHang)
		s.heldBytes.Add(-int64(len(data)))
		if err != nil {
			return err
		}
	}
	return s.visible().Put(ctx, name, data)
}

func (s *testStore) Delete(ctx context.Context, name string) error {
	if err := s.admit(ctx, &s.deletesHang); err != nil {
		return err
	}
	return s.visible().Delete(ctx, name)
}

func (s *testStore) List(ctx context.Context, dir string, f func(bucket.Object) bool) error {
	hang := &s.hangs
	if dir == "purges/" {
		hang = &s.listsOfPurgesHang
	}
	if err := s.admit(ctx, hang); err != nil {
		return err
	}
	if dir == "packs/" {
		s.listings.Add(1)
		s.isUnmounted.CompareAndSwap(false, s.unmountsAtListing.Load())
	}
	err := s.visible().List(ctx, dir, f)
	if err == nil && dir == "packs/" && s.listsPartly.Load() {
		return bucket.ErrPartialListing
	}
	return err
}

func (s *testStore) OldVersions(ctx context.Context) *bucket.Concern {
	return s.visible().OldVersions(ctx)
}

func (s *testStore) Review(ctx context.Context, needs bucket.Needs) []bucket.Concern {
	return s.visible().Review(ctx, needs)
}

// awaitListings waits for several polls.
func (s *testStore) awaitListings(t *testing.T) {
	t.Helper()
	want := s.listings.Load() + 6
	testutil.Eventually(t, "more listings", func() bool { return s.listings.Load() >= want })
}

func objectSizes(t *testing.T, b bucket.Bucket, dir string) map[string]int64 {
	t.Helper()
	sizes := map[string]int64{}
	if err := b.List(
		t.Context(),
		dir,
		func(o bucket.Object) bool { sizes[o.Name] = o.Bytes; return true },
	); err != nil {
		t.Fatal(err)
	}
	return sizes
}

func (s *testStore) packs(t *testing.T) []string {
	t.Helper()
	return slices.Sorted(maps.Keys(objectSizes(t, s.raw, "packs/")))
}

func (s *testStore) packBytes(t *testing.T) (total int64) {
	t.Helper()
	for _, size := range objectSizes(t, s.raw, "packs/") {
		total += size
	}
	return total
}

func readObject(t *testing.T, b bucket.Bucket, name string) []byte {
	t.Helper()
	r, err := b.Get(t.Context(), name, 0, 0)
	if err != nil {
		t.Fatalf("%s: %v", name, err)
	}
	defer r.Close()
	return must(io.ReadAll(r))
}

func putObject(t *testing.T, b bucket.Bucket, name string, data []byte) {
	t.Helper()
	if err := b.Put(t.Context(), name, data); err != nil {
		t.Fatal(err)
	}
}

// storeNode is a node with an object store, and its clients.
type storeNode struct {
	testNode
	c *client.Client
	a *admin.Client
}

// open starts a standalone node, unless configure changes that.
func (s *testStore) open(t *testing.T, configure func(*config.Config)) storeNode {
	t.Helper()
	cfg := clusterConfig(t, "")
	cfg.Bootstrap, cfg.ObjectStoreKey = false, s.keyFile
	cfg.ObjectStore, cfg.ObjectStoreBytes, cfg.ObjectStorePoll = s.url, 1<<30, 50*time.Millisecond
	if configure != nil {
		configure(&cfg)
	}

	drivers := servertest.Drivers()
	drivers.Bucket = func(string) (bucket.Bucket, error) { return s, nil }
	n := testNode{servertest.Start(t, cfg, drivers)}
	if len(cfg.Tenants) > 0 {
		return storeNode{testNode: n}
	}
	return storeNode{n, n.client(t, client.Config{Engine: "test"}), n.adminClient(t)}
}

// start is like open, and waits until the node has listed the store.
func (s *testStore) start(t *testing.T, configure func(*config.Config)) storeNode {
	t.Helper()
	n := s.open(t, configure)
	testutil.Eventually(t, "the node uses the store", func() bool { return n.status().GetEpoch() != 0 })
	return n
}

func inEpoch(epoch uint32) func(*config.Config) {
	return func(cfg *config.Config) { cfg.ObjectStoreEpoch = epoch }
}

// restart stops a standalone node, and opens it again with the same directory and socket.
func (s *testStore) restart(t *testing.T, n storeNode, epoch uint32) storeNode {
	t.Helper()
	n.stop(t)
	return s.open(t, func(cfg *config.Config) { *cfg, cfg.ObjectStoreEpoch = n.Config, epoch })
}

// startCluster starts two members.
func (s *testStore) startCluster(t *testing.T, epoch uint32) (first, second storeNode) {
	t.Helper()
	first = s.start(t, func(cfg *config.Config) { cfg.Bootstrap, cfg.ObjectStoreEpoch = true, epoch })
	return first, s.start(t, func(cfg *config.Config) { cfg.Join, cfg.ObjectStoreEpoch = first.PeerAddr(), epoch })
}

func (n storeNode) status() *kvtierv1.ObjectStoreStatus { return n.Metrics().ObjectStore }

func (n storeNode) stop(t *testing.T) {
	t.Helper()
	if err := errors.Join(n.c.Close(), n.Stop()); err != nil {
		t.Fatal(err)
	}
}

const storeSalt = "the salt of these tests"

func (n storeNode) register(t *testing.T, model string, pageBytes uint64) paging.NamespaceID {
	t.Helper()
	ns := testNamespace(pageBytes, twoParts)
	ns.Layout.Model, ns.Salt = model, []byte(storeSalt)
	return must(n.c.RegisterNamespace(t.Context(), ns))
}

// reuse writes a chain and reads it.
func (n storeNode) reuse(t *testing.T, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	write(t, n.c, ns, hashes)
	n.expectHits(t, ns, hashes, len(hashes))
}

// store reuses a chain and waits until it is uploaded.
func (n storeNode) store(t *testing.T, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	n.reuse(t, ns, hashes)
	n.awaitStored(t, ns, hashes)
}

func (n storeNode) storedBlocks(ns paging.NamespaceID, hashes []paging.BlockHash) int {
	parts := make([]paging.PartSet, len(hashes))
	n.Monitor().ObjectStore.Locate(ns, hashes, parts)
	return len(slices.DeleteFunc(parts, paging.PartSet.IsEmpty))
}

func (n storeNode) awaitStored(t *testing.T, ns paging.NamespaceID, hashes []paging.BlockHash) {
	t.Helper()
	testutil.Eventually(t, "the blocks are stored", func() bool { return n.storedBlocks(ns, hashes) == len(hashes) })
}

func (n storeNode) expectHits(t *testing.T, ns paging.NamespaceID, hashes []paging.BlockHash, want int) {
	t.Helper()
	if got := fetchPrefix(t, n.c, ns, hashes, twoParts); got != want {
		t.Fatalf("%d of %d blocks hit, want %d; store: %v", got, len(hashes), want, n.status())
	}
}

func (n storeNode) purge(t *testing.T, selector paging.Selector, state string) (generation uint64) {
	t.Helper()
	generation = must(n.a.Purge(t.Context(), selector))
	n.awaitPurge(t, generation, state)
	return generation
}

func (n storeNode) awaitPurge(t *testing.T, generation uint64, state string) {
	t.Helper()
	testutil.Eventually(t, "the purge is "+state, func() bool {
		status, err := n.a.PurgeStatus(t.Context(), generation)
		return err == nil &&
			!slices.ContainsFunc(status.Nodes, func(n *kvtierv1.NodePurgeStatus) bool { return n.State != state })
	})
}

func testStoreOutlivesItsCluster(t *testing.T, s *testStore) {
	before, after := blockHashes(0, 70), blockHashes(100, 40)
	first, second := s.startCluster(t, 1)
	kept, purged, unused := second.register(
		t,
		"..",
		4096,
	), second.register(
		t,
		"purged",
		4096,
	), second.register(
		t,
		"u",
		64,
	)
	for _, ns := range []paging.NamespaceID{kept, purged, unused} {
		second.store(t, ns, before)
	}

	// Put the purged packs back, as a slow upload or a restored version would.
	backup := map[string][]byte{}
	for _, name := range s.packs(t) {
		backup[name] = readObject(t, s.raw, name)
	}
	first.purge(t, paging.Selector{Model: "purged"}, admin.PurgeDone)
	if got := len(s.packs(t)); got != len(backup)*2/3 {
		t.Errorf("%d of %d packs remain after a third was purged", got, len(backup))
	}
	second.store(t, purged, after)
	second.stop(t)
	first.stop(t)
	for name, data := range backup {
		putObject(t, s.raw, name, data)
	}
	for name := range objectSizes(t, s.raw, "") {
		if strings.Contains(name, "..") || bytes.Contains(readObject(t, s.raw, name), []byte(storeSalt)) {
			t.Errorf("%s has a model's name as its path, or contains the salt", name)
		}
	}

	first, second = s.startCluster(t, 2)
	for _, n := range []storeNode{second, first} {
		n.expectHits(t, n.register(t, "purged", 4096), before, 0)
		n.expectHits(t, purged, after, len(after))
		n.register(t, "..", 4096)
	}
	x := must(first.a.Explain(t.Context(), admin.ExplainRequest{Namespace: kept, Hashes: before}))
	if int(x.UsableBlocks) != len(before) || x.Blocks[5].Text != "on the object store" {
		t.Errorf("explain: %d blocks, %v", x.UsableBlocks, x.Blocks[5])
	}
	first.expectHits(t, kept, before, len(before))

	// A model can be purged although no node knows it.
	first.purge(t, paging.Selector{Model: "u"}, admin.PurgeDone)
	first.expectHits(t, first.register(t, "u", 64), before, 0)
}

func testStoreUploadsReusedAndRetained(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	ns := n.register(t, "m", 4096)
	once, retained, onDisk := blockHashes(0, 8), blockHashes(100, 8), blockHashes(200, 40)
	write(t, n.c, ns, once)

	// Retaining the last block uploads those before it too. They have to be read from the disk.
	writeDurably(t, n.c, ns, onDisk)
	demoteBlocks(t, n.c, ns, onDisk)
	write(t, n.c, ns, retained)
	for _, hashes := range [][]paging.BlockHash{retained, onDisk[39:]} {
		must(n.c.Retain(t.Context(), ns, hashes, client.Retention{Priority: 1}))
	}
	n.awaitStored(t, ns, retained)
	n.awaitStored(t, ns, onDisk)

	// A chain that grows or branches adds only its new blocks.
	longer := slices.Concat(retained, blockHashes(300, 4))
	branch := slices.Concat(retained[:3], blockHashes(400, 4))
	n.store(t, ns, longer)
	n.store(t, ns, branch)
	n.stop(t)

	total := s.packBytes(t)
	if want := int64(8+40+4+4) * twoParts * (4096 + 24); total != want {
		t.Errorf("the packs have %d bytes, want %d", total, want)
	}

	n = s.start(t, inEpoch(2))
	n.expectHits(t, n.register(t, "m", 4096), once, 0)
	for _, hashes := range [][]paging.BlockHash{branch, longer, onDisk} {
		n.expectHits(t, ns, hashes, len(hashes))
	}
}

func testStoreUploadsOncePerCluster(t *testing.T, s *testStore) {
	first, second := s.startCluster(t, 1)
	hashes := blockHashes(0, 3*paging.RunBlocks)
	ns := first.register(t, "m", 4096)
	second.register(t, "m", 4096)

	// Both nodes want to upload before either has.
	s.hangs.Store(true)
	first.reuse(t, ns, hashes)
	second.reuse(t, ns, hashes)
	s.hangs.Store(false)

	first.awaitStored(t, ns, hashes)
	second.awaitStored(t, ns, hashes)
	s.awaitListings(t)
	if got := s.packWrites.Load(); got != 3 {
		t.Errorf("%d uploads of 3 runs", got)
	}
}

func testStoreCountsRequests(t *testing.T, s *testStore) {
	const pageBytes = 384 << 10 // a run has 24 MiB
	large := func(epoch uint32) func(*config.Config) {
		return func(cfg *config.Config) { cfg.RAMBytes, cfg.ObjectStoreEpoch = 128<<20, epoch }
	}
	hashes := blockHashes(0, paging.RunBlocks+4)
	n := s.start(t, large(1))
	n.store(t, n.register(t, "m", pageBytes), hashes)
	n.stop(t)

	n = s.start(t, large(2))
	ns := n.register(t, "m", pageBytes)
	n.expectHits(t, ns, blockHashes(1000, 64), 0)
	n.expectHits(t, n.register(t, "other", pageBytes), hashes, 0)
	if got := s.packReads.Load(); got != 0 {
		t.Errorf("misses made %d requests", got)
	}

	n.expectHits(t, ns, hashes, len(hashes))
	if got, limit := s.packReads.Load(), int64(len(hashes)*twoParts*pageBytes/(16<<20)+len(s.packs(t))); got > limit {
		t.Errorf("%d requests, want at most %d", got, limit)
	}
}

func testStoreServesPiecesAndRanks(t *testing.T, s *testStore) {
	spec := testNamespace(4096, 3)
	spec.Layout.Parts[1].LastBlocks = 6
	spec.Layout.Parts[2].BlocksPerPage = 4
	hashes := blockHashes(0, 2*paging.RunBlocks+8)
	n := s.start(t, nil)
	ns := must(n.c.RegisterNamespace(t.Context(), spec))
	write(t, n.c, ns, hashes)
	must(n.c.Retain(t.Context(), ns, hashes, client.Retention{Priority: 1}))
	n.awaitStored(t, ns, hashes)
	n.stop(t)

	n = s.start(t, inEpoch(2))
	must(n.c.RegisterNamespace(t.Context(), spec))

	// Going backward, no earlier request shows which pack has a piece.
	for first := len(hashes) - 4; first >= 0; first -= 4 {
		piece := hashes[first : first+4]
		l := must(n.c.Fetch(t.Context(), client.FetchRequest{
			Namespace: ns, Hashes: piece, FirstBlock: first, Parts: paging.PartsOf(0), Timeout: time.Minute,
		}))
		if l.Rows != len(piece) {
			t.Fatalf("%d hits from block %d on", l.Rows, first)
		}
		checkLease(t, l, piece, onePart)
	}

	l := must(n.c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: time.Minute}))
	if l.Rows != len(hashes) {
		t.Fatalf("%d of %d blocks hit", l.Rows, len(hashes))
	}
	checkNeededPages(t, l, &spec.Layout, hashes)
}

func testStoreChecksTheFullHash(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	ns, hashes := n.register(t, "m", 4096), blockHashes(0, 2)
	n.store(t, ns, hashes)
	n.stop(t)

	// Find another second block with the same fingerprint. The digest is linear, so these changes keep its low half.
	const digestBase = 0x1ce4e5b9
	want, lookalike := runs.FingerprintOf(new(cluster.ClaimKey(ns, hashes[1]))), slices.Clone(hashes)
	for lookalike[1] == hashes[1] || runs.FingerprintOf(new(cluster.ClaimKey(ns, lookalike[1]))) != want {
		words := lookalike[1][:]
		binary.LittleEndian.PutUint32(words, binary.LittleEndian.Uint32(words)-digestBase)
		binary.LittleEndian.PutUint32(words[4:], binary.LittleEndian.Uint32(words[4:])+1)
	}

	n = s.start(t, inEpoch(2))
	n.expectHits(t, n.register(t, "m", 4096), lookalike, 1)
	n.expectHits(t, ns, hashes, 2)
}

func testStoreForgetsBadPacks(t *testing.T, s *testStore) {
	// Each chain is one pack, which starts with another block or is in another namespace.
	n := s.start(t, nil)
	ns := n.register(t, "m", 4096)
	var names []string
	storeOne := func(ns paging.NamespaceID, chain int) {
		n.store(t, ns, blockHashes(10*chain, 4))
		names = append(
			names,
			slices.DeleteFunc(s.packs(t), func(p string) bool { return slices.Contains(names, p) })[0],
		)
	}
	const damaged = 6
	for chain := range damaged {
		storeOne(ns, chain)
	}
	storeOne(n.register(t, "other", 4096), 4)
	n.stop(t)

	n = s.start(t, inEpoch(2))
	n.register(t, "m", 4096)
	s.deletesHang.Store(true)
	content := func(i int) []byte { return readObject(t, s.raw, names[i]) }
	flipped := content(1)
	flipped[9] ^= 1
	for i, data := range [][]byte{
		content(0)[:100],
		flipped,
		content(5),       // other blocks
		{},               // empty
		content(damaged), // the same hashes in another namespace
		slices.Concat(content(5)[len(flipped)/2:], content(5)[:len(flipped)/2]), // the parts swapped
	} {
		putObject(t, s.raw, names[i], data)
	}

	for chain := range damaged {
		n.expectHits(t, ns, blockHashes(10*chain, 4), 0)
		reads := s.packReads.Load()
		n.expectHits(t, ns, blockHashes(10*chain, 4), 0)
		if s.packReads.Load() != reads {
			t.Errorf("pack %d was read again", chain)
		}
	}

	// A pack that vanishes is a miss too, even before a listing shows that.
	if err := s.raw.Delete(t.Context(), names[damaged]); err != nil {
		t.Fatal(err)
	}
	n.expectHits(t, n.register(t, "other", 4096), blockHashes(40, 4), 0)

	s.deletesHang.Store(false)
	testutil.Eventually(t, "the bad packs are deleted", func() bool { return len(s.packs(t)) == 0 })
	n.store(t, ns, blockHashes(0, 4))
}

func testStoreKeepsBudgetAndShares(t *testing.T, s *testStore) {
	const budget = 1 << 20
	n := s.start(t, func(cfg *config.Config) {
		cfg.ObjectStoreBytes = budget
		for _, name := range []string{"..", "large"} {
			token := config.Token{Secret: strings.Repeat(name, 8)}
			cfg.Tenants = append(cfg.Tenants, config.Tenant{Name: name, Tokens: []config.Token{token}})
		}
	})
	small, large := n, n
	small.c = n.client(t, client.Config{Engine: "test", Token: strings.Repeat("..", 8)})
	large.c = n.client(t, client.Config{Engine: "test", Token: strings.Repeat("large", 8)})
	smallNS, largeNS := small.register(t, "m", 8192), large.register(t, "m", 8192)

	few, many := blockHashes(0, 12), blockHashes(0, 150)
	small.store(t, smallNS, few)
	large.expectHits(t, largeNS, few, 0)

	usage := func() int64 { return s.packBytes(t) }
	s.deletesHang.Store(true)
	large.reuse(t, largeNS, many)
	testutil.Eventually(t, "the store is full", func() bool { return usage() > budget*9/10 })
	for range 20 {
		time.Sleep(10 * time.Millisecond)
		if got := usage(); got > budget {
			t.Fatalf("%d bytes are stored while deletes hang", got)
		}
	}

	s.deletesHang.Store(false)
	testutil.Eventually(t, "all was uploaded, and room was made", func() bool {
		return n.status().UploadedBytes >= uint64(len(few)+len(many))*twoParts*8192 && usage() <= budget*9/10
	})
	if got := n.storedBlocks(smallNS, few); got != len(few) {
		t.Errorf("the small tenant keeps %d of its %d older blocks", got, len(few))
	}
	if got := n.storedBlocks(largeNS, many[:12]); got != 12 {
		t.Errorf("the large tenant keeps %d of the first 12 blocks of its chain", got)
	}
}

func testStoreSurvivesALeaderChange(t *testing.T, s *testStore) {
	const budget = 1 << 20
	var nodes []storeNode
	for i := range 3 {
		nodes = append(nodes, s.start(t, func(cfg *config.Config) {
			cfg.ObjectStoreBytes, cfg.Bootstrap = budget, i == 0
			if i > 0 {
				cfg.Join = nodes[0].PeerAddr()
			}
		}))
	}
	leader, second, third := nodes[0], nodes[1], nodes[2]
	for _, n := range nodes {
		testutil.Eventually(t, "the cluster tolerates a failure", func() bool {
			status, err := n.a.Status(t.Context())
			return err == nil && status.Cluster != nil && status.Cluster.Voters == 3
		})
	}
	first, later := blockHashes(0, 12), blockHashes(100, 12)
	old := second.register(t, "old", 8192)
	second.store(t, old, first)

	// The leader stops while uploads that it has admitted are in flight.
	s.writesHang.Store(true)
	slow := third.register(t, "slow", 8192)
	third.reuse(t, slow, first)
	testutil.Eventually(t, "uploads are in flight", func() bool { return s.heldBytes.Load() > 0 })
	leader.stop(t)
	testutil.Eventually(t, "the new leader accepts a purge", func() bool {
		_, err := second.a.Purge(t.Context(), paging.Selector{Model: "old"})
		return err == nil || errors.Is(err, paging.ErrNotFound) // an earlier attempt took effect
	})
	testutil.Eventually(t, "the new leader has deleted the packs", func() bool { return len(s.packs(t)) == 0 })
	if got := s.heldBytes.Load(); got > budget/10 {
		t.Errorf("one node has %d bytes in flight", got)
	}

	s.writesHang.Store(false)
	third.awaitStored(t, slow, first)
	second.store(t, second.register(t, "new", 8192), later)
	third.expectHits(t, third.register(t, "old", 8192), first, 0)

	// The new leader admits uploads only while there is room.
	s.deletesHang.Store(true)
	second.reuse(t, old, blockHashes(200, 150))
	testutil.Eventually(t, "the store fills up", func() bool { return s.packBytes(t) > budget*6/10 })
	s.awaitListings(t)
	if got := s.packBytes(t); got > budget {
		t.Errorf("%d bytes are stored under the new leader", got)
	}
}

func testStoreLeavesForeignObjects(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	n.store(t, n.register(t, "m", 4096), blockHashes(0, 4))
	pack := s.packs(t)[0]
	dir, base := path.Split(pack)

	inside := storePrefix + "/"
	foreign := []string{
		"beside", storePrefix + "2/" + pack, pack, inside + "notes", inside + "packs/notes", inside + "purges/notes",
		inside + pack + ".bak", inside + dir + "0" + base, inside + dir + "sub/" + base, inside + "x/" + pack,
		inside + "epochs/2024-notes", inside + "epochs/7-node-a.bak",
		inside + strings.Replace(pack, "/1-", "/2-", 1), // a later epoch
	}
	for _, name := range foreign {
		putObject(t, s.parent, name, []byte(name))
	}

	n.purge(t, paging.Selector{}, admin.PurgeDone)
	if slices.Contains(s.packs(t), pack) {
		t.Error("the purged pack remains")
	}
	for _, name := range foreign {
		if got := readObject(t, s.parent, name); string(got) != name {
			t.Errorf("%s has changed", name)
		}
	}
}

func testStoreRefusesAForeignPrefix(t *testing.T, s *testStore) {
	putObject(t, s.raw, "data/weights", []byte("x"))
	n := s.open(t, nil)
	awaitProblem(t, n.testNode, "choose an empty prefix")
	n.reuse(t, n.register(t, "m", 4096), blockHashes(0, 4))
	n.stop(t)
	if got := objectSizes(t, s.raw, ""); len(got) != 1 {
		t.Errorf("objects = %v", got)
	}
}

func testStorePurgeWaitsForTheStore(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	ns, hashes := n.register(t, "m", 4096), blockHashes(0, 4)
	n.store(t, ns, hashes)

	s.isDown.Store(true)
	awaitProblem(t, n.testNode, "injected outage")
	generation := n.purge(t, paging.Selector{Model: "m"}, admin.PurgePending)
	n.expectHits(t, ns, hashes, 0)

	// The record comes first, and is enough for a new node to miss.
	s.deletesHang.Store(true)
	s.isDown.Store(false)
	n.awaitPurge(t, generation, admin.PurgeErasing)
	testutil.Eventually(t, "the purge is recorded", func() bool { return len(objectSizes(t, s.raw, "purges/")) == 1 })
	n.expectHits(t, ns, hashes, 0)
	n.stop(t)

	n = s.start(t, inEpoch(2))
	n.expectHits(t, n.register(t, "m", 4096), hashes, 0)
	if len(s.packs(t)) != 1 || s.packReads.Load() != 0 {
		t.Errorf("packs = %q after %d reads, want one that was not read", s.packs(t), s.packReads.Load())
	}
	s.deletesHang.Store(false)
	testutil.Eventually(t, "the pack is deleted", func() bool { return len(s.packs(t)) == 0 })
}

func testStoreServesARAMOnlyNode(t *testing.T, s *testStore) {
	ramOnly := func(cfg *config.Config) { cfg.Dir, cfg.NVMeBytes = "", 0 }
	n, hashes := s.start(t, ramOnly), blockHashes(0, 4)
	kept, purged := n.register(t, "kept", 4096), n.register(t, "purged", 4096)
	n.store(t, kept, hashes)
	n.store(t, purged, hashes)

	// A purge that the bucket does not record fails, but takes effect on the node.
	selector := paging.Selector{Model: "purged"}
	expectUnrecorded := func() {
		t.Helper()
		if _, err := n.a.Purge(t.Context(), selector); err == nil || !strings.Contains(err.Error(), "not recorded") {
			t.Fatalf("Purge = %v, want it to be unrecorded", err)
		}
		n.expectHits(t, purged, hashes, 0)
	}
	s.isDown.Store(true)
	awaitProblem(t, n.testNode, "injected outage")
	expectUnrecorded()
	s.isUnmounted.Store(true)
	s.isDown.Store(false)
	expectUnrecorded()

	// The node keeps its epoch. Only the purge itself writes the record now, because the polls are stuck.
	n = s.restart(t, n, 1)
	s.listsOfPurgesHang.Store(true)
	s.isUnmounted.Store(false)
	testutil.Eventually(t, "the repeated purge succeeds", func() bool {
		_, err := n.a.Purge(t.Context(), selector)
		return err == nil
	})
	n = s.restart(t, n, 1)
	s.listsOfPurgesHang.Store(false)
	n.awaitStored(t, n.register(t, "kept", 4096), hashes)
	n.expectHits(t, kept, hashes, len(hashes))
	n.expectHits(t, n.register(t, "purged", 4096), hashes, 0)

	// A node with another socket is another owner.
	awaitProblem(t, s.open(t, ramOnly).testNode, "set object-store-epoch to 2")
}

func testStorePurgeSkipsWaitingUploads(t *testing.T, s *testStore) {
	const budget = 1 << 20
	n := s.start(t, func(cfg *config.Config) { cfg.ObjectStoreBytes = budget })
	n.register(t, "other", 4096)

	// No room is made, so the uploads of the chain's end keep waiting.
	s.deletesHang.Store(true)
	n.reuse(t, n.register(t, "m", 8192), blockHashes(0, 150))
	testutil.Eventually(t, "the store is full", func() bool { return n.status().UsedBytes > budget*9/10 })
	n.purge(t, paging.Selector{Model: "other"}, admin.PurgeDone)
}

func testStoreNeedsEveryPurge(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	hashes := blockHashes(0, 4)
	n.store(t, n.register(t, "m", 4096), hashes)
	n.register(t, "other", 4096)
	n.purge(t, paging.Selector{Model: "other"}, admin.PurgeDone)
	n.stop(t)
	for name := range objectSizes(t, s.raw, "purges/") {
		putObject(t, s.raw, name, bytes.Replace(readObject(t, s.raw, name), []byte("other"), []byte("otter"), 1))
	}

	n = s.open(t, inEpoch(2))
	awaitProblem(t, n.testNode, "kvtier purge --all")
	n.expectHits(t, n.register(t, "m", 4096), hashes, 0)
	n.purge(t, paging.Selector{}, admin.PurgeDone)
	n.store(t, n.register(t, "m", 4096), hashes)
}

// A cluster with a later purge of its own adopts an old purge of everything.
func testStoreSurvivesATakeover(t *testing.T, s *testStore) {
	stored, own := blockHashes(0, 4), blockHashes(10, 4)
	old := s.start(t, nil)
	old.purge(t, paging.Selector{}, admin.PurgeDone)
	old.store(t, old.register(t, "m", 4096), stored)
	old.stop(t)
	packs := s.packs(t)

	s.isDown.Store(true)
	heir := s.open(t, func(cfg *config.Config) { cfg.Bootstrap, cfg.ObjectStoreEpoch = true, 2 })
	heir.register(t, "unrelated", 4096)
	ownPurge := must(heir.a.Purge(t.Context(), paging.Selector{Model: "unrelated"}))
	ns := heir.register(t, "m", 4096)
	write(t, heir.c, ns, own)

	s.isDown.Store(false)
	heir.awaitStored(t, ns, stored)
	heir.awaitPurge(t, ownPurge+1, admin.PurgeDone)
	s.awaitListings(t)
	if got := s.packs(t); !slices.Equal(got, packs) {
		t.Errorf("the takeover changed the packs from %q to %q", packs, got)
	}
	heir.expectHits(t, ns, stored, len(stored))
	heir.expectHits(t, ns, own, 0)

	// The adopted purge has the lower generation, but still stops a write that began before its adoption.
	fill := func(row, part int, dst []byte) error { fillPage(dst, own[row], part); return nil }
	for beganAfter, want := range []client.Outcome{client.OutcomePurged, client.OutcomeCommitted} {
		req := client.ReserveRequest{Namespace: ns, Hashes: own, BeganAfter: new(ownPurge + uint64(beganAfter))}
		if out := must(heir.c.WriteBlocks(t.Context(), req, client.CommitOptions{}, fill)); out[0] != want {
			t.Errorf("a write that began after purge %d got %v, want %v", *req.BeganAfter, out, want)
		}
	}
}

func testStoreRefusesAnImpossiblePurge(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	ns, hashes := n.register(t, "m", 4096), blockHashes(0, 4)
	n.store(t, ns, hashes)

	const impossible = " has an impossible generation"
	inAnHour := strconv.FormatInt(time.Now().Add(time.Hour).UnixMilli(), 10)
	for generation, problem := range map[string]string{
		"0": impossible, "9000000000000": impossible, "18446744073709551615": impossible,
		"99999999999999999999": impossible, inAnHour: "delete that object, which is dated in the future",
	} {
		content := []byte(`{"generation":` + generation + `}`)
		sum := blake3.Sum256(content)
		name := "purges/" + generation + "-1-" + hex.EncodeToString(sum[:16])
		putObject(t, s.raw, name, content)
		awaitProblem(t, n.testNode, name)
		awaitProblem(t, n.testNode, problem)
		testutil.Eventually(t, "the store is not used", func() bool { return n.storedBlocks(ns, hashes) == 0 })
		n.expectHits(t, ns, hashes, len(hashes))

		if err := s.raw.Delete(t.Context(), name); err != nil {
			t.Fatal(err)
		}
		n.awaitStored(t, ns, hashes)
	}
}

// A pack that is on its way during a purge lands afterwards.
func testStorePurgeWaitsForUploads(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	s.writesHang.Store(true)
	n.reuse(t, n.register(t, "m", 4096), blockHashes(0, 4))
	testutil.Eventually(t, "an upload is running", func() bool { return s.heldBytes.Load() > 0 })

	generation := n.purge(t, paging.Selector{}, admin.PurgeErasing)
	s.awaitListings(t)
	if state := must(n.a.PurgeStatus(t.Context(), generation)).Nodes[0].State; state == admin.PurgeDone {
		t.Error("the purge is done while an older upload is running")
	}

	s.writesHang.Store(false)
	n.awaitPurge(t, generation, admin.PurgeDone)
	if packs := s.packs(t); len(packs) > 0 {
		t.Errorf("packs remain: %q", packs)
	}
}

func testStoreStopsAnOldWriter(t *testing.T, s *testStore) {
	old := s.start(t, nil)
	ns, first, second := old.register(t, "m", 4096), blockHashes(0, 4), blockHashes(10, 4)
	old.store(t, ns, first)

	stranger := s.open(t, nil)
	awaitProblem(t, stranger.testNode, "set object-store-epoch to 2")
	stranger.expectHits(t, stranger.register(t, "m", 4096), first, 0)

	heir := s.start(t, inEpoch(2))
	heir.expectHits(t, heir.register(t, "m", 4096), first, len(first))
	heir.store(t, ns, second)
	awaitProblem(t, old.testNode, "set object-store-epoch to 3")

	before := objectSizes(t, s.raw, "")
	old.expectHits(t, ns, second, 0)
	old.reuse(t, ns, blockHashes(20, 4))
	old.purge(t, paging.Selector{}, admin.PurgePending)
	s.awaitListings(t)
	if after := objectSizes(t, s.raw, ""); !maps.Equal(before, after) {
		t.Errorf("the old writer changed %v to %v", before, after)
	}

	// Two owners of one epoch both stop.
	putObject(t, s.raw, "epochs/2-cluster-rival", []byte("x"))
	awaitProblem(t, heir.testNode, "cluster-rival")
}

func testStoreHangsWithoutHarm(t *testing.T, s *testStore) {
	stored, local := blockHashes(0, 4), blockHashes(10, 4)
	n := s.start(t, nil)
	n.store(t, n.register(t, "m", 4096), stored)
	n.stop(t)

	// The node starts and serves while no call returns.
	s.hangs.Store(true)
	n = s.open(t, func(cfg *config.Config) { cfg.ObjectStoreEpoch, cfg.PeerTimeout = 2, time.Second })
	ns := n.register(t, "m", 4096)
	n.reuse(t, ns, local)
	n.expectHits(t, ns, stored, 0)
	awaitProblem(t, n.testNode, "unanswered")

	// A read that hangs is a miss, and pauses further reads.
	s.readsHang.Store(true)
	s.hangs.Store(false)
	n.awaitStored(t, ns, stored)
	n.expectHits(t, ns, stored, 0)
	if status := n.status(); !strings.Contains(status.Problem, "reads are paused") || status.BadPacks != 0 {
		t.Errorf("status = %v", status)
	}
	n.expectHits(t, ns, local, len(local))

	s.hangs.Store(true)
	n.stop(t)
}

// A silent store costs a fetch its timeout, and is used again once it answers.
func testStoreOutlastsAFetch(t *testing.T, s *testStore) {
	hashes := blockHashes(0, 16)
	n := s.start(t, nil)
	n.store(t, n.register(t, "m", 4096), hashes)
	n.stop(t)

	n = s.start(t, func(cfg *config.Config) { cfg.ObjectStoreEpoch, cfg.PeerTimeout = 2, time.Minute })
	ns := n.register(t, "m", 4096)
	s.readsHang.Store(true)
	l := must(n.c.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: hashes, Timeout: time.Second}))
	if l.Rows != 0 || l.Misses[0].Reason != paging.ReasonTimeout {
		t.Fatalf("%d hits and the misses %v, want a timeout", l.Rows, l.Misses)
	}

	s.readsHang.Store(false)
	testutil.Eventually(t, "the store is used again", func() bool {
		return fetchPrefix(t, n.c, ns, hashes, twoParts) == len(hashes)
	})
}

func testStoreReplacesADeadPeer(t *testing.T, s *testStore) {
	first, second := s.startCluster(t, 1)
	ns, hashes := second.register(t, "m", 4096), blockHashes(0, 2*paging.RunBlocks)
	first.register(t, "m", 4096)
	second.store(t, ns, hashes)
	first.awaitStored(t, ns, hashes)
	second.stop(t)
	first.expectHits(t, ns, hashes, len(hashes))
}

func testStoreTakesWhatADrainCannotCopy(t *testing.T, s *testStore) {
	small := s.start(t, func(cfg *config.Config) { cfg.Bootstrap, cfg.RAMBytes, cfg.NVMeBytes = true, 8<<20, 16<<20 })
	large := s.start(
		t,
		func(cfg *config.Config) { cfg.Join, cfg.Name, cfg.RAMBytes = small.PeerAddr(), "large", 64<<20 },
	)
	ns := large.register(t, "m", 64<<10)
	small.register(t, "m", 64<<10)
	chains := slices.Collect(slices.Chunk(blockHashes(0, 256), 16))
	for _, chain := range chains {
		write(t, large.c, ns, chain)
	}

	testutil.Eventually(t, "both nodes are up", func() bool {
		nodes, err := small.a.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up"
	})
	last, err := small.a.Drain(t.Context(), "large", admin.PlanOptions{}, false, /* dryRun */
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
	if err != nil || last.Record.State != kvtierv1.PlanState_PLAN_STATE_DONE ||
		!strings.Contains(last.Record.Reason, "went to the object store") {
		t.Fatalf("Drain = %v, %v", last, err)
	}

	// Loading evicts from the small node, so only count what it could load.
	large.stop(t)
	for _, chain := range chains {
		testutil.Eventually(t, "the chain is on the other node or in the store", func() bool {
			local, _, _ := small.Hierarchy().StoredParts(ns, chain, paging.PartSet{})
			small.Monitor().ObjectStore.Locate(ns, chain, local)
			return !slices.ContainsFunc(local, paging.PartSet.IsEmpty)
		})
	}
}

// startOnly starts a cluster of one node, which can be drained.
func (s *testStore) startOnly(t *testing.T, budget units.Size) storeNode {
	t.Helper()
	n := s.start(t, func(cfg *config.Config) { cfg.Bootstrap, cfg.Name, cfg.ObjectStoreBytes = true, "only", budget })
	testutil.Eventually(t, "a drain can be planned", func() bool {
		_, err := n.a.Drain(t.Context(), "only", admin.PlanOptions{}, true, /* dryRun */
			func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
		return err == nil
	})
	return n
}

// drain drains the node of startOnly, and checks the outcome.
func (n storeNode) drain(t *testing.T, state kvtierv1.PlanState, reason string) *kvtierv1.PlanRecord {
	t.Helper()
	last, err := n.a.Drain(t.Context(), "only", admin.PlanOptions{}, false, /* dryRun */
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
	if err != nil || last.Record.State != state || !strings.Contains(last.Record.Reason, reason) {
		t.Errorf("Drain = %v, %v; want %v with %q", last, err, state, reason)
	}
	return last.GetRecord()
}

func testStoreTakesTheLastNode(t *testing.T, s *testStore) {
	n := s.startOnly(t, 1<<30)
	ns, inSession, other := n.register(t, "m", 4096), blockHashes(0, 40), blockHashes(100, 8)
	write(t, n.c, ns, inSession)
	write(t, n.c, ns, other)

	var session *client.Session
	testutil.Eventually(t, "the session opens", func() bool {
		var err error
		session, err = n.c.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns})
		return err == nil
	})
	if err := errors.Join(session.Append(0, inSession), session.Wait(t.Context())); err != nil {
		t.Fatal(err)
	}
	session.Close()

	// Neither the plan nor the result reads like a failure.
	must(n.a.Drain(t.Context(), "only", admin.PlanOptions{}, true, /* dryRun */
		func(p *kvtierv1.PlanProposal, _ *kvtierv1.PlanStatus) {
			isLost := func(u *kvtierv1.UnplacedData) bool { return !u.ToObjectStore }
			if len(p.GetUnplaced()) != 1 || slices.ContainsFunc(p.GetUnplaced(), isLost) {
				t.Errorf("got %v, want all blocks to go to the store", p)
			}
		}))
	const want = "1 session stayed on the node; 48 blocks went to the object store"
	if got := n.drain(t, kvtierv1.PlanState_PLAN_STATE_DONE, want).GetReason(); got != want {
		t.Errorf("the drain reports %q, want only %q", got, want)
	}
	n.stop(t)

	n, _ = s.startCluster(t, 2)
	n.expectHits(t, n.register(t, "m", 4096), inSession, len(inSession))
	n.expectHits(t, ns, other, len(other))
}

func testStoreIsTooSmallForADrain(t *testing.T, s *testStore) {
	// Without their tags, 144 of these blocks would just fit.
	const blockBytes, budget = twoParts * 4096, 160 * twoParts * 4096
	n := s.startOnly(t, budget)
	ns, hashes := n.register(t, "m", 4096), blockHashes(0, 200)
	write(t, n.c, ns, hashes[:100])

	// The end of the chain gets a later last use, in seconds, but is useless without its start. The writes
	// are out of order, or they would inherit the time of the first.
	time.Sleep(time.Second)
	for _, r := range [][2]int{{101, 200}, {100, 101}} {
		rest := hashes[r[0]:r[1]]
		req := client.ReserveRequest{Namespace: ns, Hashes: rest, FirstBlock: r[0], Parent: hashes[r[0]-1]}
		must(n.c.WriteBlocks(t.Context(), req, client.CommitOptions{}, func(row, part int, dst []byte) error {
			fillPage(dst, rest[row], part)
			return nil
		}))
	}

	record := n.drain(t, kvtierv1.PlanState_PLAN_STATE_FAILED, "raise object-store-size")
	testutil.Eventually(t, "eviction has ended", func() bool { return n.status().UsedBytes <= budget*9/10 })
	kept := n.storedBlocks(ns, hashes)
	if want := fmt.Sprintf("; %d blocks went", kept); kept < 100 || !strings.Contains(record.GetReason(), want) {
		t.Errorf("the store keeps %d blocks, but the drain reports %q", kept, record.GetReason())
	}
	if got := n.status().UploadedBytes; got > 200*blockBytes {
		t.Errorf("the drain uploaded %d bytes to a store of %d", got, budget)
	}
}

func testStoreHangsDuringADrain(t *testing.T, s *testStore) {
	n := s.startOnly(t, 1<<30)
	write(t, n.c, n.register(t, "m", 4096), blockHashes(0, 4))

	s.hangs.Store(true)
	n.drain(t, kvtierv1.PlanState_PLAN_STATE_FAILED, "unanswered")
	s.hangs.Store(false)
	n.drain(t, kvtierv1.PlanState_PLAN_STATE_DONE, "4 blocks went to the object store")
}

func testStoreStopsWithItsDrain(t *testing.T, s *testStore) {
	n := s.startOnly(t, 1<<20)
	ns := n.register(t, "m", 4096)

	// Fill the store while deletes hang, so that the drain's upload waits for room, for minutes.
	s.deletesHang.Store(true)
	n.store(t, ns, blockHashes(0, 100))
	write(t, n.c, ns, blockHashes(1000, 100))
	var drain sync.WaitGroup
	defer drain.Wait()
	before := s.packWrites.Load()
	drain.Go(func() { n.drain(t, kvtierv1.PlanState_PLAN_STATE_CANCELLED, "undrained") })
	testutil.Eventually(t, "the upload starts", func() bool { return s.packWrites.Load() > before })
	must(n.a.Undrain(t.Context(), "only"))

	// Only one upload runs at a time.
	testutil.Eventually(t, "another upload can run", func() bool {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_, err := n.Monitor().ObjectStore.Save(ctx, []paging.BlockID{{Namespace: ns}})
		return err == nil
	})
}

func testStoreGoesMissing(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	hashes := blockHashes(0, 4)
	n.store(t, n.register(t, "m", 4096), hashes)
	pack := s.packs(t)[0]

	// A restart does not make the empty prefix a new store either.
	s.isUnmounted.Store(true)
	awaitProblem(t, n.testNode, "set object-store-epoch to 2")
	generation := n.purge(t, paging.Selector{Model: "m"}, admin.PurgePending)
	n = s.restart(t, n, 1)
	awaitProblem(t, n.testNode, "set object-store-epoch to 2")
	n.awaitPurge(t, generation, admin.PurgePending)
	if got := objectSizes(t, s.mountPoint, ""); len(got) != 0 {
		t.Errorf("the node wrote %v", got)
	}

	s.isUnmounted.Store(false)
	n.awaitPurge(t, generation, admin.PurgeDone)
	if got := s.packs(t); len(got) != 0 {
		t.Errorf("packs = %q after the purge", got)
	}

	// A takeover accepts an emptied store, even if a late upload has landed in it.
	s.isUnmounted.Store(true)
	putObject(t, s.mountPoint, pack, []byte("x"))
	n = s.restart(t, n, 2)
	n.awaitPurge(t, generation, admin.PurgeDone)
	n.store(t, n.register(t, "m", 4096), hashes)

	// The earlier store is not this cluster's any more.
	s.isUnmounted.Store(false)
	awaitProblem(t, n.testNode, "set object-store-epoch to 3")
}

func testStoreGoesMissingDuringAPurge(t *testing.T, s *testStore) {
	n := s.start(t, func(cfg *config.Config) { cfg.ObjectStorePoll = time.Hour })
	s.unmountsAtListing.Store(true)
	generation := must(n.a.Purge(t.Context(), paging.Selector{}))
	awaitProblem(t, n.testNode, "mount")
	n.awaitPurge(t, generation, admin.PurgePending)
}

func testStoreIsMissingOnANewMember(t *testing.T, s *testStore) {
	first := s.start(t, func(cfg *config.Config) { cfg.Bootstrap = true })
	empty := newDirectoryStore(t)
	second := empty.open(t, func(cfg *config.Config) { cfg.Join = first.PeerAddr() })
	awaitProblem(t, second.testNode, "set object-store-epoch to 2")
	if got := objectSizes(t, empty.raw, ""); len(got) != 0 {
		t.Errorf("the new member wrote %v", got)
	}
}

func testStoreAppearsLate(t *testing.T, s *testStore) {
	n := s.start(t, nil)
	hashes := blockHashes(0, 4)
	n.store(t, n.register(t, "m", 4096), hashes)
	n.store(t, n.register(t, "purged", 4096), hashes)
	n.stop(t)

	// A cluster that is to take over waits for the store.
	s.isUnmounted.Store(true)
	n = s.open(t, inEpoch(2))
	awaitProblem(t, n.testNode, "no epoch to take over")
	s.isUnmounted.Store(false)
	n.awaitStored(t, n.register(t, "m", 4096), hashes)
	n.stop(t)

	// Any other takes the mount point for a new store, so its purges have to reach the real one later.
	s.isUnmounted.Store(true)
	n = s.start(t, nil)
	n.register(t, "purged", 4096)
	generation := n.purge(t, paging.Selector{Model: "purged"}, admin.PurgeDone)
	s.isUnmounted.Store(false)
	awaitProblem(t, n.testNode, "set object-store-epoch to 3")
	n.awaitPurge(t, generation, admin.PurgePending)

	n = s.restart(t, n, 3)
	n.awaitPurge(t, generation, admin.PurgeDone)
	n.expectHits(t, n.register(t, "m", 4096), hashes, len(hashes))
	n.expectHits(t, n.register(t, "purged", 4096), hashes, 0)
}
