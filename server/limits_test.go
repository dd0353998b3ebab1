package server_test

import (
	"bytes"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// These tests run a node at the limits of scale: very long prompts, layouts with many parts, and
// many engines.

const (
	hybridRanks        = 8
	hybridWindowBlocks = 4 // blocks
)

// hybridNamespace returns the namespace of a hybrid-attention model with nine KV cache groups on
// eight ranks, which makes 72 parts. The first group uses full attention, and the others a sliding
// window.
func hybridNamespace() paging.Namespace {
	ns := testNamespace(0, 0)
	ns.Layout.TP = hybridRanks
	for i := range uint32(9 * hybridRanks) {
		part := paging.Part{Name: fmt.Sprint(i), PageBytes: 16, BlocksPerPage: 1, Ranks: []uint32{i % hybridRanks}}
		if i >= hybridRanks {
			part.LastBlocks = hybridWindowBlocks
		}
		ns.Layout.Parts = append(ns.Layout.Parts, part)
	}
	return ns
}

// The prompt is long enough that the list of its page locations needs three gRPC messages.
func TestLongPromptOfWideLayout(t *testing.T) {
	t.Parallel()
	checkLongPrompt(t, 1900)
}

// BenchmarkMillionTokenPrompt needs about 8 GiB of memory, because a page takes at least 4 KiB.
func BenchmarkMillionTokenPrompt(b *testing.B) {
	for b.Loop() {
		checkLongPrompt(b, 65536)
	}
}

// checkLongPrompt takes one prompt through every kind of call, and migrates it to another node.
func checkLongPrompt(t testing.TB, blocks int) {
	ctx := t.Context()
	namespace := hybridNamespace()
	layout := &namespace.Layout
	hashes := blockHashes(0, blocks)
	checkStep := func(step string, err error) {
		t.Helper()
		if err != nil {
			t.Fatalf("%s: %v", step, err)
		}
	}

	startSizedNode := func(name, join string) testNode {
		cfg := clusterConfig(t, join)
		cfg.Name = name
		cfg.Listen = "127.0.0.1:0"
		cfg.RAMBytes = units.Size(blocks*hybridRanks*paging.UnitBytes*3/2 + 32<<20)
		return startNode(t, cfg)
	}
	source := startSizedNode("source", "")
	target := startSizedNode("target", source.PeerAddr())

	// The remote client's memory limit fits the prompt only if sliding-window parts are counted for
	// the last window alone, and not for every block.
	engineSecret := bytes.Repeat([]byte{1}, 16)
	scheduler := source.client(t, client.Config{Group: "g", GroupSecret: engineSecret})
	worker := source.client(t,
		client.Config{Group: "g", GroupSecret: engineSecret, Ranks: []uint32{0, 1, 2, 3, 4, 5, 6, 7}})
	remote, err := client.Open(ctx,
		withLongTimeouts(client.Config{Address: target.Addr().String(), ReadBufferBytes: int64(blocks) * 256}))
	checkStep("connect", err)
	defer remote.Close()

	var ns paging.NamespaceID
	for _, c := range []*client.Client{scheduler, worker, remote} {
		ns, err = c.RegisterNamespace(ctx, namespace)
		checkStep("register", err)
	}

	// Write the full-attention parts for all blocks, and all parts (an empty set) only for the last
	// window, so that no shorter prefix is usable. The writer is not in the scheduler's group,
	// because a group's blocks count as incomplete until they have all parts.
	writer := source.client(t, client.Config{})
	_, err = writer.RegisterNamespace(ctx, namespace)
	checkStep("register", err)
	for first, parts := range map[int]paging.PartSet{0: paging.AllParts(hybridRanks), blocks - hybridWindowBlocks: {}} {
		r := client.ReserveRequest{
			Namespace:  ns,
			Hashes:     hashes[first:],
			FirstBlock: first,
			Parts:      parts,
			Timeout:    time.Minute,
		}
		_, err = writer.WriteBlocks(ctx, r, client.CommitOptions{}, func(row, part int, dst []byte) error {
			fillPage(dst, r.Hashes[row], part)
			return nil
		})
		checkStep("write", err)
	}

	// Look up, prefetch and fetch the prompt. The worker then fetches it again in two steps:
	// first part 70 alone, and then all other parts.
	if p, err := scheduler.Lookup(ctx, ns, hashes, paging.PartSet{}); err != nil || p.UsableBlocks != blocks {
		t.Fatalf("lookup: %d usable blocks, %v", p.UsableBlocks, err)
	}
	ticket, err := scheduler.Prefetch(ctx, client.PrefetchRequest{Namespace: ns, Hashes: hashes})
	checkStep("prefetch", err)
	checkStep("cancel prefetch", ticket.Cancel(ctx))

	lease, err := scheduler.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes})
	checkStep("fetch", err)
	checkNeededPages(t, lease, layout, hashes)
	for _, parts := range []paging.PartSet{paging.PartsOf(70), layout.AllParts().Without(70)} {
		subset, err := worker.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes, Parts: parts})
		checkStep("fetch some parts", err)
		checkNeededPages(t, subset, layout, hashes)
	}

	outcomes, err := scheduler.Retain(ctx, ns, hashes, client.Retention{Priority: 10})
	if err != nil || slices.Contains(outcomes, client.ItemMissing) {
		t.Fatalf("retain missed blocks or failed: %v", err)
	}
	testutil.Eventually(t, "the other node sees every part", func() bool {
		p, err := remote.Lookup(ctx, ns, hashes, paging.PartSet{})
		return err == nil && p.UsableBlocks == blocks
	})

	// Migrate the prompt as a session. Once the source has dropped its copy, the target serves it
	// over TCP.
	session, err := scheduler.OpenSession(ctx, client.SessionOptions{Name: "s", Namespace: ns})
	checkStep("open session", err)
	defer session.Close()
	appendAll(t, session, hashes)

	operator := source.adminClient(t)
	testutil.Eventually(t, "the session has moved", func() bool {
		move, err := operator.MigrateSession(ctx, client.MigrateRequest{Session: "s", To: "target"},
			func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {})
		t.Logf("migration: %+v, %v", move, err)
		return err == nil && move.GetState() == "done"
	})

	_, err = scheduler.Drop(ctx, ns, hashes)
	checkStep("drop", err)
	lease, err = remote.Fetch(ctx, client.FetchRequest{Namespace: ns, Hashes: hashes})
	checkStep("streamed fetch", err)
	checkNeededPages(t, lease, layout, hashes)
}

// checkNeededPages verifies that a lease has exactly the pages that the whole chain needs, and
// releases it.
func checkNeededPages(t testing.TB, l *client.Lease, layout *paging.Layout, hashes []paging.BlockHash) {
	t.Helper()
	defer l.ReleaseAsync()
	if l.UsableBlocks != len(hashes) {
		t.Fatalf("%d of %d blocks are usable; misses: %v", l.UsableBlocks, len(hashes), l.Misses)
	}

	want := make([]byte, layout.Parts[0].PageBytes)
	for row, hash := range hashes {
		needed := layout.NeededParts(len(hashes), row, l.Parts)
		for _, part := range l.Parts.All() {
			fillPage(want, hash, part)
			view, ok := l.Page(row, part)
			if ok != needed.Has(part) || (ok && !bytes.Equal(view.Bytes(), want)) || view.Close() != nil {
				t.Fatalf("row %d, part %d is wrong (present: %v)", row, part, ok)
			}
		}
	}
}

// 32 engines can each write a block with the default share of staging memory. The test scales a
// node with 4 GiB of RAM and 2 MiB pages down by a factor of 32.
func TestManyEnginesWriteWithDefaultStaging(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.RAMBytes = 128 << 20
	cfg.StagingBytes = 2 << 20
	n := startNode(t, cfg)

	for i := range 32 {
		c := n.client(t, client.Config{})
		ns, err := c.RegisterNamespace(t.Context(), testNamespace(64<<10, 9))
		if err != nil {
			t.Fatalf("engine %d: %v", i, err)
		}
		write(t, c, ns, blockHashes(i, 1))
	}
}
