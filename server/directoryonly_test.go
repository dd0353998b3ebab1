package server_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
)

// awaitHealthyButForVoters is awaitHealthy for a cluster with too few dedicated voters.
func awaitHealthyButForVoters(t *testing.T, operator *admin.Client, nodes int) {
	t.Helper()
	testutil.Eventually(t, "all nodes are ready, and health asks only for more voters", func() bool {
		health, err := operator.Health(t.Context())
		hasOneProblem := err == nil && int(health.ReadyNodes) == nodes && len(health.Problems) == 1
		return hasOneProblem && strings.Contains(health.Problems[0], "add a voter")
	})
}

// The simulation's check of roles and its scenario scale-to-zero cover the rest.
func TestDirectoryOnlyNodeTakesNoEngineOrSession(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.Name, cfg.DirectoryOnly = "voter", true
	voter := startNode(t, cfg)
	gpu := startNeverVotingNode(t, "gpu", voter.PeerAddr())
	operator := voter.adminClient(t)
	awaitHealthyButForVoters(t, operator, 2)
	if got := voter.Metrics().Cluster.MinVoters; got != 3 {
		t.Errorf("the metrics ask for %d voters, want 3", got)
	}

	engineConfig := withLongTimeouts(client.Config{Socket: voter.Socket()})
	if _, err := client.Open(t.Context(), engineConfig); !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("an engine on the voter gets %v, want ErrIncompatible", err)
	}

	engine := gpu.connectTwoModelEngine(t)
	session := must(engine.OpenSession(t.Context(), client.SessionOptions{Name: "chat", Namespace: engine.kept}))
	defer session.Close()
	if err := errors.Join(session.Append(0, blockHashes(0, 4)), session.Wait(t.Context())); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the voter backs the session up", func() bool {
		found, _ := operator.Session(t.Context(), "", "chat")
		return found.GetSession().GetBackupName() == "voter"
	})
	_, err := operator.MigrateSession(t.Context(), client.MigrateRequest{Session: "chat", To: "voter"},
		func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("a migration to the voter gives %v, want ErrInvalid", err)
	}
}

// A leader deletes the packs that its own index cannot hold.
func TestDirectoryOnlyNodeKeepsTheIndexOfItsConfiguration(t *testing.T) {
	t.Parallel()
	gpu := clusterConfig(t, "")
	gpu.RAMBytes, gpu.NVMeBytes, gpu.NVMeDirs = 1<<40, 8<<40, []string{"/missing/a", "/missing/b"}
	gpu.Tenants = []config.Tenant{{Name: "a", UIDs: []uint32{4242}, RAMBytes: 256 << 30, NVMeBytes: 1 << 40}}
	gpu.InsecureListeners = []string{"peer", "gossip"}
	cfg := gpu
	cfg.DirectoryOnly = true

	voter := startNode(t, cfg)
	if got, want := voter.Config.IndexBytes, gpu.WithDefaults().IndexBytes; got != want {
		t.Errorf("index-memory is %v, want %v", got, want)
	}
	if got := voter.Metrics().RAM.BudgetBytes; got > 1<<20 {
		t.Errorf("the RAM tier has %d bytes", got)
	}
	if err := voter.Reload(cfg); err != nil || len(voter.NeedsRestart()) > 0 {
		t.Errorf("a reload of the same configuration gives %v, and needs a restart for %v", err, voter.NeedsRestart())
	}
}

// Its RAM tier has room for the shares of only seven tenants.
func TestDirectoryOnlyNodeTakesManyTenants(t *testing.T) {
	t.Parallel()
	var tenants []config.Tenant
	for i := range uint32(100) {
		tenants = append(tenants, config.Tenant{Name: fmt.Sprint("t", i), UIDs: []uint32{4000 + i}})
	}
	cfg := clusterConfig(t, "")
	cfg.DirectoryOnly, cfg.Tenants = true, tenants[:50]
	cfg.InsecureListeners = []string{"peer", "gossip"}
	voter := startNode(t, cfg)

	cfg.Tenants = tenants
	if err := voter.Reload(cfg); err != nil || len(voter.NeedsRestart()) > 0 {
		t.Errorf("adding tenants gives %v, and needs a restart for %v", err, voter.NeedsRestart())
	}
}
