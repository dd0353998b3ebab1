package server_test

import (
	"errors"
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// An operator drains a node, which moves its sessions and blocks elsewhere. The operator does so
// through another node's AdminService, then checks the audit log and returns the node to service.
func TestDrainByAnOperator(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Name = "first"
	first := startNode(t, cfg)
	cfg = clusterConfig(t, first.PeerAddr())
	cfg.Name = "second"
	second := startNode(t, cfg)
	firstClient := first.client(t, client.Config{Engine: "test"})
	secondClient := second.client(t, client.Config{Engine: "test", PrefillRate: 1000})
	var ns paging.NamespaceID
	for _, c := range []*client.Client{firstClient, secondClient} {
		var err error
		if ns, err = c.RegisterNamespace(t.Context(), testNamespace(10000, twoParts)); err != nil {
			t.Fatal(err)
		}
	}

	// The second node holds 200 blocks, 50 of which belong to a session.
	hashes := blockHashes(0, 200)
	write(t, secondClient, ns, hashes)
	s, err := secondClient.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: ns})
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
			nodes[0].Claims+nodes[1].Claims > 200/paging.RunBlocks
	})

	// A migration dry run estimates the time to recompute the session from the engine's prefill
	// rate.
	var migrationPlan *kvtierv1.MigrationPlan
	_, err = adminClient.MigrateSession(t.Context(),
		client.MigrateRequest{Session: "s", To: "first", DryRun: true},
		func(p *kvtierv1.MigrationPlan, _ *kvtierv1.MigrationProgress) { migrationPlan = p })
	if err != nil {
		t.Fatal(err)
	}

	if migrationPlan.MissingTokens == 0 ||
		migrationPlan.RecomputeTime.AsDuration().Round(
			time.Millisecond,
		) != time.Duration(
			migrationPlan.MissingTokens,
		)*time.Millisecond {
		t.Errorf("got plan %+v, want the missing tokens recomputed at 1000 tokens/s", migrationPlan)
	}

	// Draining an unknown node fails.
	_, err = adminClient.Drain(t.Context(), "missing", admin.PlanOptions{}, false, /* dryRun */
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
	if !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("drain of an unknown node: got %v, want ErrNotFound", err)
	}

	// Drain the second node, first as a dry run. Both runs propose to move the session.
	var proposal *kvtierv1.PlanProposal
	for _, dryRun := range []bool{true, false} {
		finalStatus, err := adminClient.Drain(
			t.Context(),
			"second",
			admin.PlanOptions{},
			dryRun,
			func(p *kvtierv1.PlanProposal, _ *kvtierv1.PlanStatus) {
				if p != nil {
					proposal = p
				}
			},
		)
		switch {
		case err != nil:
			t.Fatal(err)
		case len(proposal.Steps) == 0 || proposal.Steps[0].Step.Session != "default/s":
			t.Errorf("got proposal %+v, want it to start by moving session default/s", proposal)
		case proposal.Expected.AsDuration() <= 0:
			t.Errorf("no duration estimate: %+v", proposal)
		case dryRun != (finalStatus == nil):
			t.Errorf("dry run %v: got final status %+v, want one only for a real drain", dryRun, finalStatus)
		case !dryRun && (finalStatus.Record.State != kvtierv1.PlanState_PLAN_STATE_DONE || finalStatus.Record.MigratedSessions != 1 ||
			finalStatus.Record.CopiedBytes < 150*2*10000):
			t.Errorf("got %+v, want a finished drain with 1 move and at least 150 blocks copied", finalStatus)
		}
	}

	// Both nodes can still serve every block.
	if n := fetchPrefix(t, firstClient, ns, hashes, twoParts); n != 200 {
		t.Errorf("%d of 200 blocks after the drain", n)
	}
	if n := fetchPrefix(t, secondClient, ns, hashes, twoParts); n != 200 {
		t.Errorf("the drained node serves %d of 200 blocks", n)
	}

	// The audit log names the user that started the drain.
	records, err := adminClient.Audit(t.Context(), time.Now().Add(-time.Hour), 0)
	if err != nil {
		t.Fatal(err)
	}

	hasDrainRecord := false
	for _, r := range records {
		hasDrainRecord = hasDrainRecord ||
			(r.Action == "drain started" && r.Subject == "second" && r.Requester == fmt.Sprintf("uid %d", os.Getuid()))
	}

	if !hasDrainRecord {
		t.Errorf("the audit log does not name the user who started the drain: %+v", records)
	}

	// Return the node to service.
	if r, err := adminClient.Undrain(t.Context(), "second"); err != nil || !r.WasCordoned || r.Name != "second" {
		t.Errorf("Undrain = %v, %v; want node second, previously drained", r, err)
	}

	testutil.Eventually(t, "the node is back in service", func() bool {
		nodes, err := adminClient.Nodes(t.Context())
		return err == nil && nodes[0].State == "up" && nodes[1].State == "up"
	})

	// Proposing a rebalance does not start one.
	if _, err := adminClient.PlanRebalance(t.Context(), admin.RebalanceRequest{BytesWeight: 1}); err != nil {
		t.Error(err)
	}
	if _, err := adminClient.Plan(t.Context(), nil); !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("plan status without a rebalance: got %v, want ErrNotFound", err)
	}
}
