package server_test

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/testutil"
)

// An operator drains a node through its peer's AdminService, checks the audit log and undrains it.
func TestDrainByAnOperator(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Name = "first"
	first := startNode(t, cfg)
	cfg = clusterConfig(t, first.PeerAddr())
	cfg.Name = "second"
	second := startNode(t, cfg)
	local := first.client(t, client.Config{Engine: "test"})
	remote := second.client(t, client.Config{Engine: "test", PrefillRate: 1000})
	var ns paging.NamespaceID
	for _, c := range []*client.Client{local, remote} {
		var err error
		if ns, err = c.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
			t.Fatal(err)
		}
	}

	hashes := blockHashes(0, 200)
	write(t, remote, ns, hashes)
	s, err := remote.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()

	appendAll(t, s, hashes[:50])

	adminClient, err := admin.Open(withLongTimeouts(client.Config{Socket: first.Config.Socket}))
	if err != nil {
		t.Fatal(err)
	}
	defer adminClient.Close()

	testutil.Eventually(t, "both nodes are up", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && len(nodes) == 2 && nodes[0].State == "up" && nodes[1].State == "up" &&
			nodes[0].Claims+nodes[1].Claims >= 200
	})

	var move *client.MigrationPlan
	_, err = adminClient.MigrateSession(t.Context(),
		client.MigrateRequest{Session: "s", To: "first", DryRun: true},
		func(p *client.MigrationPlan, _ *client.MigrationProgress) { move = p })
	if err != nil {
		t.Fatal(err)
	}

	if move.MissingTokens == 0 || move.RecomputeS != float64(move.MissingTokens)/1000 {
		t.Errorf("plan with a prefill rate of 1000 tokens/s: %+v", move)
	}
	_, err = adminClient.Drain(t.Context(), "missing", admin.PlanOptions{}, false,
		func(*admin.Proposal, *admin.PlanStatus) {})
	if !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("drain of an unknown node: %v", err)
	}

	var plan *admin.Proposal
	for _, dry := range []bool{true, false} {
		last, err := adminClient.Drain(
			t.Context(),
			"second",
			admin.PlanOptions{},
			dry,
			func(p *admin.Proposal, _ *admin.PlanStatus) {
				if p != nil {
					plan = p
				}
			},
		)
		switch {
		case err != nil:
			t.Fatal(err)
		case len(plan.Steps) == 0 || plan.Steps[0].Kind != "move" || plan.Steps[0].Session != "default/s":
			t.Errorf("proposal: %+v", plan)
		case plan.ExpectedS <= 0:
			t.Errorf("no duration estimate: %+v", plan)
		case dry != (last == nil):
			t.Errorf("after a dry run (%v): %+v", dry, last)
		case !dry && (last.State != "done" || last.Moved != 1 || last.CopiedBytes < 150*2*10000):
			t.Errorf("got %+v, want a finished drain with 1 move and at least 150 blocks copied", last)
		}
	}

	if n := fetchPrefix(t, local, ns, hashes, twoParts); n != 200 {
		t.Errorf("%d of 200 blocks after the drain", n)
	}
	if n := fetchPrefix(t, remote, ns, hashes, twoParts); n != 200 {
		t.Errorf("the drained node serves %d of 200 blocks", n)
	}

	records, err := adminClient.Audit(t.Context(), time.Now().Add(-time.Hour), 0)
	if err != nil {
		t.Fatal(err)
	}

	started := false
	for _, r := range records {
		started = started ||
			(r.Action == "drain started" && r.Subject == "second" && r.Requester == fmt.Sprintf("uid %d", os.Getuid()))
	}

	if !started {
		t.Errorf("the audit log lacks the drain's actor: %+v", records)
	}
	if name, drained, err := adminClient.Undrain(t.Context(), "second"); err != nil || !drained || name != "second" {
		t.Errorf("undrain: %q, %v", name, err)
	}

	testutil.Eventually(t, "the node is back in service", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && nodes[0].State == "up" && nodes[1].State == "up"
	})

	if _, err := adminClient.PlanRebalance(t.Context(), admin.RebalanceRequest{Bytes: 1}); err != nil {
		t.Error(err)
	}
	if _, err := adminClient.Plan(t.Context(), ""); !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("status without any rebalance: %v", err)
	}
}
