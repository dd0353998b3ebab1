package server_test

import (
	"errors"
	"slices"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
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
