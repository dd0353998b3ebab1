package server_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
)

func TestGrantsSurviveARestartButNotAPurge(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.NVMeBytes = 16 << 20
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{})
	layout := testNamespace(diskPageBytes, onePart)
	ns := must(engine.RegisterNamespace(t.Context(), layout))
	grant := func(hashes []paging.BlockHash) client.GrantResult {
		return must(engine.Grant(t.Context(), ns, hashes, time.Hour))
	}

	// The start of the prompt is on disk before the grant.
	prompt, other := blockHashes(0, 100), blockHashes(100, 50)
	writeDurably(t, engine, ns, prompt[:50])
	if got := grant(prompt); got != (client.GrantResult{Lifetime: time.Hour, StoredBlocks: 50}) {
		t.Fatalf("Grant = %+v, want an hour and 50 stored blocks", got)
	}
	write(t, engine, ns, prompt)
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	node = startNode(t, cfg)
	engine = node.client(t, client.Config{})
	for hashes := range slices.Chunk(blockHashes(1000, 500), 25) {
		writeDurably(t, engine, ns, hashes)
		must(engine.Retain(t.Context(), ns, hashes, client.Retention{Priority: 100}))
	}
	lease := must(engine.Fetch(t.Context(), client.FetchRequest{Namespace: ns, Hashes: prompt, Timeout: time.Minute}))
	checkLease(t, lease, prompt, onePart)
	if got := grant(other); lease.UsableBlocks != len(prompt) || got.Refusal != "space" {
		t.Errorf("%d blocks hit, and another grant gives %+v; want 100 and no space", lease.UsableBlocks, got)
	}
	lease.Release(t.Context())

	must(node.adminClient(t).Purge(t.Context(), paging.Selector{Model: layout.Layout.Model}))
	testutil.Eventually(t, "the purge frees the share", func() bool { return grant(other).Lifetime > 0 })
	if reportsBrokenGrants(t, node.adminClient(t)) {
		t.Error("the restart or the purge counts as breaking grants")
	}
}

func TestRestartReportsTheGrantsThatWereInRAM(t *testing.T) {
	t.Parallel()
	cfg := ramAndDiskConfig(t)
	cfg.Dir, cfg.NVMeBytes = "", 0
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{})
	ns, prompt := writeAndFlush(t, node, engine, 10)
	must(engine.Grant(t.Context(), ns, prompt, time.Hour))
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	operator := startNode(t, cfg).adminClient(t)
	testutil.Eventually(t, "a warning", func() bool { return reportsBrokenGrants(t, operator) })
}

func reportsBrokenGrants(t *testing.T, operator *admin.Client) bool {
	status := must(operator.Status(t.Context()))
	return strings.Contains(strings.Join(status.Warnings, " "), "granted tokens")
}
