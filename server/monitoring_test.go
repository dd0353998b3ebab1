package server_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// The node warns about traffic patterns that indicate a misconfigured engine, and about no others.
func TestStatusReportsMisconfiguredEngines(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	node := startNode(t, cfg)
	engine := node.client(t, client.Config{})

	// sendPrompts acts as an engine that handles 40 prompts and stores those that miss. For prompt
	// i, hashSeed(i) selects the block hashes and dataSeed(i) selects the KV data. If dataSeed is
	// nil, nothing is stored.
	sendPrompts := func(model string, hashSeed, dataSeed func(i int) int) paging.NamespaceID {
		layout := testNamespace(4096, onePart)
		layout.Layout.Model = model
		ns, err := engine.RegisterNamespace(t.Context(), layout)
		if err != nil {
			t.Fatal(err)
		}

		for i := range 40 {
			hashes := blockHashes(10*hashSeed(i), 2)
			if fetchPrefix(t, engine, ns, hashes, onePart) > 0 || dataSeed == nil {
				continue
			}
			fill := func(row, part int, dst []byte) error {
				fillPage(dst, blockHashes(10*dataSeed(i), 2)[row], part)
				return nil
			}
			req := client.ReserveRequest{Namespace: ns, Hashes: hashes}
			if _, err := engine.WriteBlocks(t.Context(), req, client.CommitOptions{}, fill); err != nil {
				t.Fatal(err)
			}
		}
		return ns
	}

	// The first three models are fine. "consumer" never stores, and "unseeded" gives the same data
	// different hashes.
	sameSeed, uniqueSeed := func(int) int { return 0 }, func(i int) int { return i }
	healthy := sendPrompts("healthy", sameSeed, sameSeed)
	sendPrompts("cold", uniqueSeed, uniqueSeed)
	sendPrompts("one-time", uniqueSeed, nil)
	sendPrompts("consumer", sameSeed, nil)
	sendPrompts("unseeded", uniqueSeed, sameSeed)

	expectWarnings := func(want ...string) {
		t.Helper()
		status, err := node.adminClient(t).Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		if !slices.EqualFunc(status.Warnings, want, strings.Contains) || status.State != "ready" {
			t.Errorf("state %s with warnings %q, want ready with %q", status.State, status.Warnings, want)
		}
		if len(status.Diagnoses) != len(want) {
			t.Errorf("diagnoses %v, want one for each of %q", status.Diagnoses, want)
		}
	}
	expectWarnings("stored nothing", "PYTHONHASHSEED")

	const series = `kvtier_cache_misconfigured{cause="never_stores",model="consumer",tenant="default"}`
	if scrape(t, "http://"+node.HTTPAddr().String()+"/metrics")[series] != "1" {
		t.Errorf("%s is not set", series)
	}

	// The warnings expire once the traffic that caused them ages out.
	node.Monitor().Tick(time.Now().Add(time.Hour))
	node.Monitor().Tick(time.Now().Add(2 * time.Hour))
	expectWarnings()

	// A long reply writes for a whole window without a lookup.
	for i := range 40 {
		req := client.ReserveRequest{Namespace: healthy, Hashes: blockHashes(1000+i, 1)}
		fill := func(row, part int, dst []byte) error {
			fillPage(dst, req.Hashes[row], part)
			return nil
		}
		if _, err := engine.WriteBlocks(t.Context(), req, client.CommitOptions{}, fill); err != nil {
			t.Fatal(err)
		}
	}
	expectWarnings()
}

// The node recalls memory from a tenant by asking its engines to unmap it. If an engine ignores the
// request, the status names its tenant.
func TestStatusReportsTenantThatKeepsRecalledMemory(t *testing.T) {
	if testutil.Short() {
		t.Skip("the node waits 5 s before it reports the tenant")
	}
	t.Parallel()
	n := startNode(t, configWithQuotas(t, 32<<20, 0, 0))

	// The hoarder uses the wire protocol directly. It maps the shared memory that it reads, and
	// ignores recalls.
	hoarder := n.attachRaw(t, tokenOf(0), &kvtierv1.Hello{})
	ns := hoarder.register(tenantPageBytes, 1)
	for i := range 512 {
		hashes := blockHashes(i, 1)
		hoarder.put(ns, hashes)
		fetched := hoarder.fetch(ns, hashes, time.Minute)
		for _, slot := range hoarder.decodeSlots(fetched.GetSlots()) {
			hoarder.slotBytes(slot)
		}
		hoarder.release(fetched.GetLeaseId())
	}

	// The second tenant's writes make the node recall memory from the first.
	victim, admin, nextBlock := n.tenantClient(t, 1, client.Config{}), n.adminClient(t), 0
	testutil.Eventually(t, "status names the tenant", func() bool {
		write(t, victim.Client, victim.ns, blockHashes(nextBlock, 4))
		nextBlock += 4
		status, err := admin.Status(t.Context())
		return err == nil && strings.Contains(strings.Join(status.Problems, "\n"), `tenant "t0" still maps`)
	})
}

// A prompt that four ranks look up and fetch is counted once in the token metrics.
func TestRanksCountTokensOnce(t *testing.T) {
	t.Parallel()
	n := startNode(t, servertest.Config(t))
	layout := testNamespace(4096, 1) // every rank reads the same page
	layout.Layout.TP = 4

	hashes := blockHashes(0, 10)
	for rank := range uint32(4) {
		c := n.client(t, client.Config{Ranks: []uint32{rank}})
		ns, err := c.RegisterNamespace(t.Context(), layout)
		if err != nil {
			t.Fatal(err)
		}
		write(t, c, ns, hashes[:4])
		found, err := c.Lookup(t.Context(), ns, hashes, paging.PartSet{})
		if err != nil {
			t.Fatal(err)
		}
		fetchPrefix(t, c, ns, hashes[:found.UsableBlocks], 1)
	}

	if got := n.Metrics().Traffic[0]; got.Hits() != 4*16 || got.Requested() != 10*16 {
		t.Errorf("%d of %d tokens hit, want 64 of 160", got.Hits(), got.Requested())
	}
}

func TestCallMetricsHaveCodesAndNoUnusedMethods(t *testing.T) {
	t.Parallel()
	cfg := servertest.Config(t)
	cfg.HTTPListen = "127.0.0.1:0"
	n := startNode(t, cfg)
	c := n.client(t, client.Config{})
	if _, err := c.Lookup(t.Context(), paging.NamespaceID{}, blockHashes(0, 1), paging.PartSet{}); err == nil {
		t.Fatal("a lookup in an unknown namespace succeeded")
	}

	values := scrape(t, "http://"+n.HTTPAddr().String()+"/metrics")
	if got := values[`kvtier_rpc_errors_total{code="FailedPrecondition",method="Lookup"}`]; got != "1" {
		t.Errorf("counted %q failed lookups, want 1", got)
	}
	for series := range values {
		if strings.Contains(series, `method="Purge"`) {
			t.Fatalf("%s exists although the method was never called", series)
		}
	}
}
