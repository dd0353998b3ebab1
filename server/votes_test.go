package server_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/servertest"
)

func (n testNode) votes() bool { return n.Metrics().Cluster.Directory.Voter }

func startNeverVotingNode(t *testing.T, name, join string) testNode {
	cfg := clusterConfig(t, join)
	cfg.Name, cfg.NeverVote = name, true
	return startNode(t, cfg)
}

func TestSharingContinuesAfterTwoVotersStop(t *testing.T) {
	t.Parallel()
	testutil.SkipIfShort(t)
	nodes := []testNode{startNamedNode(t, "a", "")}
	for _, name := range []string{"b", "c", "d", "e"} {
		nodes = append(nodes, startNamedNode(t, name, nodes[0].PeerAddr()))
	}
	awaitHealthy(t, nodes[0].adminClient(t), 5)

	other := 1 + slices.IndexFunc(nodes[1:], testNode.votes)
	var stops errgroup.Group
	stops.Go(nodes[0].Stop)
	stops.Go(nodes[other].Stop)
	if err := stops.Wait(); err != nil {
		t.Fatal(err)
	}

	hashes := blockHashes(0, 8)
	for i, n := range slices.Concat(nodes[1:other], nodes[other+1:]) {
		c := n.client(t, client.Config{Engine: "test"})
		ns := must(c.RegisterNamespace(t.Context(), testNamespace(4096, twoParts)))
		if i == 0 {
			write(t, c, ns, hashes)
		}
		testutil.Eventually(t, "a survivor votes and has the new blocks",
			func() bool { return n.votes() && fetchPrefix(t, c, ns, hashes, twoParts) == len(hashes) })
	}
}

func TestAbsentNeverVotingNodeIsHealthyButNotPurged(t *testing.T) {
	t.Parallel()
	testutil.SkipIfShort(t)
	first := startNamedNode(t, "a", "")
	a := first.adminClient(t)
	startNeverVotingNode(t, "b", first.PeerAddr())
	spot := startNeverVotingNode(t, "c", first.PeerAddr())
	awaitHealthy(t, a, 3)
	if voters := must(a.Health(t.Context())).Voters; voters != 1 {
		t.Errorf("%d voters, want 1", voters)
	}

	if err := spot.Stop(); err != nil {
		t.Fatal(err)
	}
	awaitHealthy(t, a, 2)
	status := must(a.PurgeStatus(t.Context(), must(a.Purge(t.Context(), paging.Selector{}))))
	if len(status.Nodes) != 3 || status.Nodes[2].Name != "c" || status.Nodes[2].State != admin.PurgePending {
		t.Errorf("purge status = %v, want c pending", status)
	}
}

func TestNeverVotingNodeCreatesNoCluster(t *testing.T) {
	t.Parallel()
	waiting := startNeverVotingNode(t, "a", "127.0.0.1:1").adminClient(t)
	if _, err := waiting.InitCluster(t.Context(), admin.InitOptions{Force: true}); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("InitCluster() = %v, want ErrInvalid", err)
	}

	cfg := clusterConfig(t, "")
	cfg.NeverVote = true
	_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("bootstrap: got %v, want ErrInvalid", err)
	}
}

func TestCordonedNodeIsAWarningOfAHealthyCluster(t *testing.T) {
	t.Parallel()
	testutil.SkipIfShort(t)
	first := startNamedNode(t, "a", "")
	a := first.adminClient(t)
	c := startNamedNode(t, "b", first.PeerAddr()).client(t, client.Config{Engine: "test"})
	awaitHealthy(t, a, 2)
	write(t, c, must(c.RegisterNamespace(t.Context(), testNamespace(64<<10, twoParts))), blockHashes(0, 32))
	awaitWarning := func(want string) {
		testutil.Eventually(t, "a healthy cluster with the warning "+want, func() bool {
			health := must(a.Health(t.Context()))
			return health.Healthy && strings.HasPrefix(fmt.Sprint(health.Warnings), want)
		})
	}

	// Detaching ends the call with an error, but not the drain.
	ctx, detach := context.WithCancel(t.Context())
	defer detach()
	_, _ = a.Drain(ctx, "b", admin.PlanOptions{NodeBytesPerSecond: 4096}, false, /* dryRun */
		func(_ *kvtierv1.PlanProposal, status *kvtierv1.PlanStatus) {
			if status != nil {
				detach()
			}
		})
	awaitWarning("[node b is cordoned")
	must(a.Undrain(t.Context(), "b"))
	awaitWarning("[]")

	mustDrain(t, a, "b")
	awaitWarning("[node b is drained")
}

// mustDrain drains a node with the default options, and ends the test unless that succeeds.
func mustDrain(t *testing.T, a *admin.Client, node string) {
	t.Helper()
	last, err := a.Drain(t.Context(), node, admin.PlanOptions{}, false, /* dryRun */
		func(*kvtierv1.PlanProposal, *kvtierv1.PlanStatus) {})
	if err != nil || last.GetRecord().GetState() != kvtierv1.PlanState_PLAN_STATE_DONE {
		t.Fatalf("the drain of %s: %v, %v", node, last, err)
	}
}
