package server_test

import (
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/objectstore/bucket/s3test"
)

// s3FaultTests run on an in-memory server here, and on SeaweedFS with the s3 tag.
var s3FaultTests = map[string]func(t *testing.T, s *testStore, inject func(s3test.Fault)){
	"WorksWhileThrottled":       testStoreWorksWhileThrottled,
	"ResumesBrokenReads":        testStoreResumesBrokenReads,
	"LosesOnlyAnUnreadablePack": testStoreLosesOnlyAnUnreadablePack,
	"ClearsItsAlarms":           testStoreClearsItsAlarms,
	"StopsAtAnUnreadablePurge":  testStoreStopsAtAnUnreadablePurge,
	"DeletesAroundLockedPacks":  testStoreDeletesAroundLockedPacks,
}

func TestObjectStoreUnderS3Faults(t *testing.T) {
	testutil.SkipIfShort(t)
	for name, test := range s3FaultTests {
		t.Run(name, func(t *testing.T) {
			server := s3test.Start(t)
			test(t, newTestStore(t, "s3://bucket", "?endpoint="+server.Endpoint), server.Inject)
		})
	}
}

func TestObjectStoreWorksAroundAnUnlistedDirectory(t *testing.T) {
	t.Parallel()
	s, hashes := newDirectoryStore(t), blockHashes(0, 4)
	s.listsPartly.Store(true)
	n, ns, _ := s.startOnPacks(t, hashes)
	n.expectHits(t, ns, hashes, len(hashes))
	awaitProblem(t, n.testNode, "cannot be listed")

	generation := must(n.a.Purge(t.Context(), paging.Selector{}))
	testutil.Eventually(t, "the listed packs are gone", func() bool { return len(s.packs(t)) == 0 })
	s.awaitListings(t)
	n.awaitPurge(t, generation, admin.PurgePending)
	s.listsPartly.Store(false)
	n.awaitPurge(t, generation, admin.PurgeDone)
	n.awaitNoProblem(t)
}

var accessDenied = s3test.Refuse(http.StatusForbidden, "AccessDenied")

func everyNth(n int64) func(*http.Request) bool {
	var requests atomic.Int64
	return func(*http.Request) bool { return requests.Add(1)%n == 1 }
}

// startOnPacks stores chains of one pack each, and starts an empty node that sees them. It returns the name of
// the first chain's pack.
func (s *testStore) startOnPacks(t *testing.T, chains ...[]paging.BlockHash) (storeNode, paging.NamespaceID, string) {
	t.Helper()
	n := s.start(t, nil)
	ns := n.register(t, "m", 4096)
	n.store(t, ns, chains[0])
	first := s.packs(t)[0]
	for _, chain := range chains[1:] {
		n.store(t, ns, chain)
	}
	n.stop(t)

	n = s.start(t, func(cfg *config.Config) { cfg.ObjectStoreEpoch, cfg.PeerTimeout = 2, 2*time.Second })
	return n, n.register(t, "m", 4096), first
}

func (n storeNode) awaitNoProblem(t *testing.T) {
	t.Helper()
	testutil.Eventually(t, "the alarm clears", func() bool { return n.status().Problem == "" })
}

func testStoreWorksWhileThrottled(t *testing.T, s *testStore, inject func(s3test.Fault)) {
	const packs = 64
	s.useKeys(t, "a")
	inject(s3test.Refuse(http.StatusServiceUnavailable, "SlowDown").If(everyNth(20)))
	start := func(epoch uint32) storeNode {
		return s.start(t, func(cfg *config.Config) {
			cfg.RAMBytes, cfg.ObjectStoreEpoch, cfg.ObjectStoreUpload = 64<<20, epoch, "written"
		})
	}

	writer, prompt := start(1), blockHashes(0, packs*paging.RunBlocks)
	ns := writer.register(t, "m", 1024)
	write(t, writer.c, ns, prompt)
	writer.awaitStored(t, ns, prompt)
	s.awaitListings(t)
	if status := writer.status(); status.Errors != 0 || int(s.packWrites.Load()) != len(s.packs(t)) {
		t.Errorf("after %d uploads, the writer's status is %v", s.packWrites.Load(), status)
	}
	writer.stop(t)

	reader := start(2)
	reader.expectHits(t, reader.register(t, "m", 1024), prompt, len(prompt))
	reader.purge(t, paging.Selector{}, admin.PurgeDone)
	if status := reader.status(); status.Errors != 0 || len(s.packs(t)) != 0 {
		t.Errorf("%d packs remain, and the reader's status is %v", len(s.packs(t)), status)
	}
}

func testStoreResumesBrokenReads(t *testing.T, s *testStore, inject func(s3test.Fault)) {
	chains := [][]paging.BlockHash{blockHashes(0, 32), blockHashes(100, 32), blockHashes(200, 32)}
	n, ns, _ := s.startOnPacks(t, chains...)

	// Each of these replies has only half of the range, so the read ends only if it resumes.
	var cuts atomic.Int64
	for i, fault := range []s3test.Fault{
		s3test.Fault(s3test.Cut).If(func(*http.Request) bool { return cuts.Add(1) <= 8 }),
		s3test.Fault(s3test.Stall).If(everyNth(100)),
		s3test.Refuse(http.StatusOK, "InternalError").If(everyNth(100)),
	} {
		inject(fault.On(http.MethodGet, "/packs/"))
		n.expectHits(t, ns, chains[i], len(chains[i]))
	}
	if status := n.status(); status.BadPacks != 0 || status.ReadBytes != 3*32*twoParts*4096 {
		t.Errorf("status = %v", status)
	}
}

func testStoreLosesOnlyAnUnreadablePack(t *testing.T, s *testStore, inject func(s3test.Fault)) {
	bad, good := blockHashes(0, 4), [][]paging.BlockHash{blockHashes(10, 4), blockHashes(20, 4), blockHashes(30, 4)}
	n, ns, name := s.startOnPacks(t, bad, good[0], good[1], good[2])
	for i, fault := range []s3test.Fault{
		s3test.Refuse(http.StatusForbidden, "InvalidObjectState"),
		s3test.Refuse(http.StatusBadRequest, "SomethingNew"),
		s3test.Refuse(http.StatusInternalServerError, "InternalError"),
	} {
		inject(fault.On(http.MethodGet, name))
		n.expectHits(t, ns, bad, 0)
		n.expectHits(t, ns, good[i], 4)
		s.awaitListings(t)
		if status := n.status(); status.Problem != "" || int(status.BadPacks) != i+1 || n.storedBlocks(ns, bad) != 0 {
			t.Errorf("fault %d: status = %v", i, status)
		}

		inject(nil)
		n.awaitStored(t, ns, bad)
	}
	n.expectHits(t, ns, bad, len(bad))
}

func testStoreClearsItsAlarms(t *testing.T, s *testStore, inject func(s3test.Fault)) {
	hashes := blockHashes(0, 4)
	n, ns, _ := s.startOnPacks(t, hashes, blockHashes(10, 4))
	for problem, fault := range map[string]s3test.Fault{
		"KMS key":          s3test.Refuse(http.StatusBadRequest, "KMS.DisabledException").On(http.MethodGet, "/packs/"),
		"reads are paused": s3test.Reply(http.StatusNotFound, "no backend").On(http.MethodGet, "/packs/"),
		"ExpiredToken":     s3test.Refuse(http.StatusBadRequest, "ExpiredToken"),
	} {
		inject(fault)
		n.expectHits(t, ns, hashes, 0)
		awaitProblem(t, n.testNode, problem)
		inject(nil)
		n.awaitNoProblem(t)
		n.awaitStored(t, ns, hashes)
	}
	n.expectHits(t, ns, hashes, len(hashes))

	inject(accessDenied.On(http.MethodPut, ""))
	n.reuse(t, ns, blockHashes(20, 4))
	awaitProblem(t, n.testNode, "AccessDenied")
	inject(nil)
	n.awaitNoProblem(t)
}

func testStoreStopsAtAnUnreadablePurge(t *testing.T, s *testStore, inject func(s3test.Fault)) {
	hashes := blockHashes(0, 4)
	n, ns, _ := s.startOnPacks(t, hashes)
	n.register(t, "other", 4096)

	inject(accessDenied.On(http.MethodGet, "/purges/"))
	generation := must(n.a.Purge(t.Context(), paging.Selector{Model: "other"}))
	awaitProblem(t, n.testNode, "unreadable")
	n.expectHits(t, ns, hashes, 0)

	inject(nil)
	n.awaitPurge(t, generation, admin.PurgeDone)
	n.expectHits(t, ns, hashes, len(hashes))
}

func testStoreDeletesAroundLockedPacks(t *testing.T, s *testStore, inject func(s3test.Fault)) {
	// The oldest packs are locked, and exceed the room that eviction keeps free.
	n := s.start(t, func(cfg *config.Config) { cfg.ObjectStoreBytes = 1 << 20 })
	ns := n.register(t, "m", 8192)
	n.store(t, ns, blockHashes(0, 30))
	locked := s.packs(t)
	inject(accessDenied.If(func(r *http.Request) bool {
		return slices.ContainsFunc(locked, func(name string) bool { return strings.HasSuffix(r.URL.Path, name) })
	}).On(http.MethodDelete, ""))

	for chain := range 16 {
		before := n.status().UploadedBytes
		n.reuse(t, ns, blockHashes(100+10*chain, 3))
		testutil.Eventually(t, "there is room", func() bool { return n.status().UploadedBytes > before })
	}

	generation := must(n.a.Purge(t.Context(), paging.Selector{}))
	testutil.Eventually(t, "only the locked packs remain", func() bool { return slices.Equal(s.packs(t), locked) })
	n.awaitPurge(t, generation, admin.PurgePending)
	inject(nil)
	n.awaitPurge(t, generation, admin.PurgeDone)
	n.awaitNoProblem(t)
}
