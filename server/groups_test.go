package server_test

import (
	"bytes"
	"errors"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// A group is the processes of one engine: a scheduler and one worker per tensor-parallel rank. The
// scheduler fetches blocks for the whole group and gets an adopt token. With that token, each
// worker adopts (takes its own lease on) the parts of the blocks that its rank needs.

// groupSecret authenticates the members of the test groups.
var groupSecret = bytes.Repeat([]byte("s"), 16)

// tensorParallelNamespace returns a layout with one part per rank and one replicated part.
func tensorParallelNamespace(ranks int) paging.Namespace {
	ns := testNamespace(4096, 0)
	ns.Layout.TP = uint32(ranks)
	for r := range ranks {
		ns.Layout.Parts = append(ns.Layout.Parts,
			paging.Part{Name: string(rune('a' + r)), PageBytes: 4096, BlocksPerPage: 1, Ranks: []uint32{uint32(r)}})
	}
	ns.Layout.Parts = append(ns.Layout.Parts, paging.Part{Name: "all", PageBytes: 4096, BlocksPerPage: 1})
	return ns
}

// The scheduler fetches for all ranks, each worker adopts its parts, and the pages are unpinned
// after the last release.
func TestAdopt(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	joinGroup := func(ranks ...uint32) *client.Client {
		return node.client(t, client.Config{Group: "g", GroupSecret: groupSecret, Ranks: ranks})
	}

	worker0, worker1 := joinGroup(0), joinGroup(1)
	scheduler := joinGroup()
	layout := tensorParallelNamespace(2)
	ns, err := scheduler.RegisterNamespace(t.Context(), layout)
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 4)
	for _, worker := range []*client.Client{worker0, worker1} {
		if id, err := worker.RegisterNamespace(t.Context(), layout); err != nil || id != ns {
			t.Fatalf("RegisterNamespace = %v, %v; want %v", id, err, ns)
		}
		write(t, worker, ns, hashes)
	}

	// The adopt token keeps the pages pinned after the scheduler releases its lease.
	req := client.FetchRequest{Namespace: ns, Hashes: hashes, ForGroup: true}
	schedulerLease, err := scheduler.Fetch(t.Context(), req)
	if err != nil || schedulerLease.UsableBlocks != 4 || len(schedulerLease.AdoptToken) != 16 {
		t.Fatalf("fetch for the group: %+v, %v", schedulerLease, err)
	}
	if err := schedulerLease.Release(t.Context()); err != nil {
		t.Fatal(err)
	}

	const wantPinnedBytes = 4 * 3 * 4096 // 4 blocks, each with 3 parts of 4 KiB
	pinnedBytes := node.Metrics().Hierarchy.LeasedBytes
	if pinnedBytes != wantPinnedBytes {
		t.Errorf("the token pins %d bytes, want %d", pinnedBytes, wantPinnedBytes)
	}

	// Each rank gets its own part and the replicated part, which all ranks share.
	const replicatedPart = 2
	var adopted []*client.Lease
	for rank, worker := range []*client.Client{worker0, worker1} {
		wantParts := paging.PartMask(1<<replicatedPart | 1<<rank)
		workerLease, err := worker.Adopt(t.Context(), schedulerLease.AdoptToken, paging.PartSet{})
		if err != nil || workerLease.UsableBlocks != 4 || workerLease.Parts != wantParts {
			t.Fatalf("rank %d: Adopt = %+v, %v; want 4 blocks with its own part and the replicated one",
				rank, workerLease, err)
		}

		for row := range workerLease.Rows {
			for _, part := range []int{rank, replicatedPart} {
				page, ok := workerLease.Page(row, part)
				if !ok || !bytes.Equal(page.Bytes(), expectedPage(4096, hashes[row], part)) {
					t.Errorf("rank %d row %d part %d: wrong page", rank, row, part)
				}
				page.Close()
			}
			if _, ok := workerLease.Page(row, 1-rank); ok {
				t.Errorf("rank %d received another rank's part", rank)
			}
		}
		adopted = append(adopted, workerLease)
	}

	if stats := node.Metrics(); stats.AdoptTokens != 0 || stats.Hierarchy.LeasedBytes != pinnedBytes {
		t.Errorf("after all ranks adopted: %d tokens, %d bytes pinned, want 0 and %d",
			stats.AdoptTokens, stats.Hierarchy.LeasedBytes, pinnedBytes)
	}

	_, err = worker0.Adopt(t.Context(), schedulerLease.AdoptToken, paging.PartSet{})
	if !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("adopt after every rank has adopted: got %v, want ErrNotFound", err)
	}

	for _, workerLease := range adopted {
		if err := workerLease.Release(t.Context()); err != nil {
			t.Error(err)
		}
	}

	if stats := node.Metrics(); stats.Hierarchy.LeasedBytes != 0 || stats.Leases != 0 {
		t.Errorf("after all ranks released: %d bytes pinned and %d leases, want none",
			stats.Hierarchy.LeasedBytes, stats.Leases)
	}
}

// A rank that attached after the fetch gets an error, never another rank's parts.
func TestAdoptByLateRank(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	joinGroup := func(ranks ...uint32) *client.Client {
		return n.client(t, client.Config{Group: "g", GroupSecret: groupSecret, Ranks: ranks})
	}

	writer := n.client(t, client.Config{})
	ns, err := writer.RegisterNamespace(t.Context(), tensorParallelNamespace(2))
	if err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 4)
	write(t, writer, ns, hashes[:2])
	scheduler := joinGroup()
	for _, c := range []*client.Client{scheduler, joinGroup(0)} {
		if _, err := c.RegisterNamespace(t.Context(), tensorParallelNamespace(2)); err != nil {
			t.Fatal(err)
		}
	}

	l, err := scheduler.Fetch(t.Context(),
		client.FetchRequest{Namespace: ns, Hashes: hashes, ForGroup: true, Mode: client.ModeSet})
	if err != nil || l.UsableBlocks != 2 {
		t.Fatalf("Fetch = %+v, %v; want 2 usable blocks", l, err)
	}
	defer l.ReleaseAsync()

	lateRank := joinGroup(1)
	if _, err := lateRank.RegisterNamespace(t.Context(), tensorParallelNamespace(2)); err != nil {
		t.Fatal(err)
	}
	if got, err := lateRank.Adopt(t.Context(), l.AdoptToken, paging.PartSet{}); !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("Adopt = %+v, %v; want ErrNotFound", got, err)
	}
}

// The first rank to adopt a replicated part does not invalidate the token for the others.
func TestReplicatedPartIsAdoptedByEachRank(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	layout := testNamespace(4096, onePart)
	layout.Layout.TP = 2
	worker0 := n.client(t, client.Config{Group: "g", GroupSecret: groupSecret, Ranks: []uint32{0}})
	worker1 := n.client(t, client.Config{Group: "g", GroupSecret: groupSecret, Ranks: []uint32{1}})
	ns, err := worker0.RegisterNamespace(t.Context(), layout)
	if err != nil {
		t.Fatal(err)
	}

	if _, err := worker1.RegisterNamespace(t.Context(), layout); err != nil {
		t.Fatal(err)
	}

	write(t, worker0, ns, blockHashes(0, 2))
	l, err := worker0.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: blockHashes(0, 2), ForGroup: true})
	if err != nil {
		t.Fatal(err)
	}

	for rank, w := range []*client.Client{worker0, worker1} {
		workerLease, err := w.Adopt(t.Context(), l.AdoptToken, paging.PartSet{})
		if err != nil {
			t.Fatalf("rank %d: %v", rank, err)
		}
		checkLease(t, workerLease, blockHashes(0, 2), onePart)
	}
	l.ReleaseAsync()
	testutil.Eventually(t, "nothing is pinned", func() bool { return n.Metrics().Hierarchy.LeasedBytes == 0 })
}

// An adopt token ends when its scheduler releases it, or when the last member leaves the group.
func TestTokenEndsWithItsSchedulerOrGroup(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	hello := func() *kvtierv1.Hello { return &kvtierv1.Hello{GroupId: "g", GroupSecret: groupSecret} }
	engine := node.attachRaw(t, noToken, hello())
	ns := engine.register(4096, onePart)
	hashes := blockHashes(0, 2)
	engine.put(ns, hashes)
	fetchForGroup := func() *kvtierv1.FetchResponse {
		res, err := engine.callFetch(&kvtierv1.FetchRequest{
			NamespaceId: ns, BlockHashes: packHashes(hashes), ForGroup: true,
		})
		if err != nil {
			t.Fatal(err)
		}
		engine.release(res.GetLeaseId())
		return res
	}

	// Releasing a token unpins its pages.
	released := fetchForGroup()
	_, err := engine.callRelease(&kvtierv1.ReleaseRequest{AdoptTokens: [][]byte{released.GetAdoptToken()}})
	if err != nil {
		t.Fatal(err)
	}
	if stats := node.Metrics(); stats.AdoptTokens != 0 || stats.Hierarchy.LeasedBytes != 0 {
		t.Errorf("after releasing the token: %d tokens and %d bytes pinned, want none",
			stats.AdoptTokens, stats.Hierarchy.LeasedBytes)
	}

	kept := fetchForGroup()

	// The token is useless to another group, or without the secret.
	other := node.attachRaw(t, noToken, &kvtierv1.Hello{GroupId: "h", GroupSecret: groupSecret})
	_, err = other.callAdopt(&kvtierv1.AdoptRequest{AdoptToken: kept.GetAdoptToken()})
	if !errors.Is(kvstatus.Err(err), paging.ErrNotFound) {
		t.Errorf("adopt by another group: got %v, want ErrNotFound", err)
	}

	wrongSecretStream, err := other.pages.Attach(t.Context())
	if err == nil {
		err = wrongSecretStream.Send(&kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{
			Hello: &kvtierv1.Hello{ProtocolVersion: 1, GroupId: "g", GroupSecret: bytes.Repeat([]byte("x"), 16)},
		}})
	}
	if err != nil {
		t.Fatal(err)
	}

	if _, err := wrongSecretStream.Recv(); !errors.Is(kvstatus.Err(err), paging.ErrDenied) {
		t.Errorf("join with a wrong secret: got %v, want ErrDenied", err)
	}
	if stats := node.Metrics(); stats.AdoptTokens != 1 || stats.Hierarchy.LeasedBytes == 0 {
		t.Errorf("%d tokens and %d bytes pinned, want the token to remain",
			stats.AdoptTokens, stats.Hierarchy.LeasedBytes)
	}

	// The token ends when the group's only member detaches.
	if err := engine.stream.CloseSend(); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the group ends",
		func() bool {
			stats := node.Metrics()
			return stats.AdoptTokens == 0 && stats.Hierarchy.LeasedBytes == 0
		})
}
