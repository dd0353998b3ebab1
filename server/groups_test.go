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
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/servertest"
)

// A group is the processes of one engine: a scheduler and one worker per tensor-parallel rank.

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

// Each worker writes and fetches its own parts, and the pages are unpinned after the last release.
func TestEachRankFetchesItsParts(t *testing.T) {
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

	// Each rank gets its own part and the replicated part, which all ranks share.
	const replicatedPart = 2
	var leases []*client.Lease
	for rank, worker := range []*client.Client{worker0, worker1} {
		wantParts := paging.PartMask(1<<replicatedPart | 1<<rank)
		workerLease, err := worker.Fetch(
			t.Context(),
			client.FetchRequest{Namespace: ns, Hashes: hashes, Parts: wantParts},
		)
		if err != nil || workerLease.UsableBlocks != 4 || workerLease.Parts != wantParts {
			t.Fatalf("rank %d: Fetch = %+v, %v; want 4 blocks with its own part and the replicated one",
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
		leases = append(leases, workerLease)
	}

	const wantPinnedBytes = 4 * 3 * 4096 // 4 blocks, each with 3 parts of 4 KiB
	if got := node.Metrics().Hierarchy.LeasedBytes; got != wantPinnedBytes {
		t.Errorf("the ranks pin %d bytes, want %d", got, wantPinnedBytes)
	}

	for _, workerLease := range leases {
		if err := workerLease.Release(t.Context()); err != nil {
			t.Error(err)
		}
	}

	if stats := node.Metrics(); stats.Hierarchy.LeasedBytes != 0 || stats.Leases != 0 {
		t.Errorf("after all ranks released: %d bytes pinned and %d leases, want none",
			stats.Hierarchy.LeasedBytes, stats.Leases)
	}
}

// Joining a group takes its secret, until the last member has left.
func TestGroupSecretLastsAsLongAsItsGroup(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	member := node.attachRaw(t, noToken, &kvtierv1.Hello{GroupId: "g", GroupSecret: groupSecret})
	joinWithOtherSecret := func() error {
		stream, err := member.pages.Attach(t.Context())
		if err == nil {
			err = stream.Send(&kvtierv1.AttachRequest{RequestId: 1, Message: &kvtierv1.AttachRequest_Hello{
				Hello: &kvtierv1.Hello{
					ProtocolVersion: wire.ProtocolVersion, GroupId: "g", GroupSecret: bytes.Repeat([]byte("x"), 16),
				},
			}})
		}
		if err != nil {
			t.Fatal(err)
		}
		_, err = stream.Recv()
		return kvstatus.Err(err)
	}

	if err := joinWithOtherSecret(); !errors.Is(err, paging.ErrDenied) {
		t.Errorf("join with a wrong secret: got %v, want ErrDenied", err)
	}

	if err := member.stream.CloseSend(); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the name is free again", func() bool { return joinWithOtherSecret() == nil })
}
