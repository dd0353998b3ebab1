//go:build deploy

package deploy

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/loopback"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// cronCluster is three local nodes with the certificates of the Kubernetes guide.
type cronCluster struct {
	t        *testing.T
	certs    string
	nodes    []*harness.Node
	operator *admin.Client
	sessions int // opened so far
}

func startCronCluster(t *testing.T) *cronCluster {
	// The path of t.TempDir is too long for a socket.
	dir, err := os.MkdirTemp("", "cron")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })

	c, kvtier := &cronCluster{t: t, certs: dir + "/certs"}, os.Getenv("KVTIER_BIN")
	mustRun(t, kvtier, "cert", "ca", "--cluster", "kvtier", "--dir", c.certs)
	mustRun(t, kvtier, "cert", "gossip-key", "--file", c.certs+"/gossip.key")
	mustRun(t, kvtier, "cert", "issue", "--dir", c.certs, "--node", "kvtier", "--host", "kvtier.default.svc")
	mustRun(t, kvtier, "cert", "issue", "--dir", c.certs, "--client", "init", "--role", "operator")

	fleet, err := harness.StartFleet(t.Context(), harness.NodeConfig{Program: kvtier, RAM: 128 << 20, Args: []string{
		"--listen", loopback.AnyPort, "--http-listen", "off", "--tls-client-auth", "--tls-ca", c.certs + "/ca.pem",
		"--tls-cert", c.certs + "/node-kvtier.pem", "--tls-key", c.certs + "/node-kvtier-key.pem",
		"--gossip-key", c.certs + "/gossip.key",
	}}, dir, 3, false /* standalone */)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = fleet.Close(context.Background()) })
	c.nodes = fleet.Nodes

	if err := fleet.AwaitStable(t.Context()); err != nil {
		t.Fatal(err)
	}
	c.operator, err = admin.Open(client.Config{Socket: c.nodes[0].Daemon.Socket(), CallTimeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.operator.Close() })
	return c
}

// openSessions gives a node n sessions of one stored block each.
func (c *cronCluster) openSessions(node, n int) {
	t, ctx := c.t, c.t.Context()
	engine, err := workload.OpenClient(ctx,
		client.Config{Socket: c.nodes[node].Daemon.Socket(), Engine: "test", CallTimeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	defer engine.Close()

	ns, err := engine.RegisterNamespace(ctx, workload.NewNamespace("model", 16, 256<<10))
	if err != nil {
		t.Fatal(err)
	}
	for range n {
		c.sessions++
		hashes := []paging.BlockHash{{byte(c.sessions)}}
		_, err := engine.WriteBlocks(ctx, client.ReserveRequest{Namespace: ns, Hashes: hashes, Timeout: time.Minute},
			client.CommitOptions{}, func(int, int, []byte) error { return nil })
		if err != nil {
			t.Fatal(err)
		}

		s, err := engine.OpenSession(ctx, client.SessionOptions{Name: fmt.Sprint("s", c.sessions), Namespace: ns})
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(s.Append(0, hashes), s.Wait(ctx)); err != nil {
			t.Fatal(err)
		}
		s.Close()
	}
}

// expectOwners waits until the nodes own these numbers of sessions.
func (c *cronCluster) expectOwners(want ...int) {
	c.t.Helper()
	testutil.Eventually(c.t, fmt.Sprint("the nodes own these numbers of sessions: ", want), func() bool {
		var got []int
		for i := range c.nodes {
			owned, _, _ := c.operator.Sessions(c.t.Context(), client.SessionFilter{Node: harness.NodeName(i)})
			got = append(got, len(owned))
		}
		return slices.Equal(got, want)
	})
}

// runPod runs a pod's two containers, with local directories for its volumes, and returns their output.
func (c *cronCluster) runPod(pod any) (output string) {
	t := c.t
	t.Helper()
	volumes := map[any]string{}
	for _, volume := range field(pod, "volumes").([]any) {
		dir := t.TempDir()
		volumes[field(volume, "name")] = dir
		if field(volume, "secret.secretName") == "kvtier-operator-tls" {
			files := map[string]string{
				"ca.crt": "ca.pem", "tls.crt": "client-init.pem", "tls.key": "client-init-key.pem",
			}
			for key, file := range files {
				mustRun(t, "cp", filepath.Join(c.certs, file), filepath.Join(dir, key))
			}
		}
	}

	for _, container := range []any{field(pod, "initContainers.0"), field(pod, "containers.0")} {
		pairs := []string{"kvtier.default.svc:7440", c.nodes[0].Daemon.ReadyField("listen")}
		for _, mount := range field(container, "volumeMounts").([]any) {
			pairs = append(pairs, field(mount, "mountPath").(string), volumes[field(mount, "name")])
		}

		var args []string
		for _, arg := range field(container, "args").([]any) {
			args = append(args, strings.NewReplacer(pairs...).Replace(arg.(string)))
		}
		output += mustRun(t, os.Getenv("KVTIER_BIN"), args...)
	}
	return output
}

// Runs the CronJob's commands, as the chart renders them, against real nodes. Every run must succeed.
func TestRebalanceCronJob(t *testing.T) {
	// The long window keeps the sessions in use, however slow the test is.
	objects := render(t, "rebalance.enabled=true,rebalance.planArgs={--hot-window=1h}")
	pod := field(objects, "CronJob/kvtier-rebalance.spec.jobTemplate.spec.template.spec")
	c, ctx := startCronCluster(t), t.Context()
	expectRun := func(want string) {
		t.Helper()
		if output := c.runPod(pod); !strings.Contains(output, want) {
			t.Fatalf("the output lacks %q:\n%s", want, output)
		}
	}

	// On a balanced cluster, it does not even record a plan.
	for node := range c.nodes {
		c.openSessions(node, 4)
	}
	expectRun("rebalance: nothing to move")
	if _, err := c.operator.Plan(ctx, nil); !errors.Is(err, paging.ErrNotFound) {
		t.Errorf("the status of the last rebalance: got %v, want ErrNotFound", err)
	}

	// During a drain it moves nothing, although n1 is overloaded. The rate limit keeps the drain running.
	c.openSessions(0, 12)
	drainCtx, detach := context.WithCancel(ctx)
	defer detach()
	options := admin.PlanOptions{NodeBytesPerSecond: 1 << 10, HotWindow: time.Hour}
	_, _ = c.operator.Drain(drainCtx, "n3", options, false, /* dryRun */
		func(_ *kvtierv1.PlanProposal, status *kvtierv1.PlanStatus) {
			if status != nil {
				detach()
			}
		})
	expectRun("n3 is being drained")
	c.expectOwners(16, 8, 0)

	// The drain completes, and its node gets nothing until it is back in service.
	if _, err := c.nodes[0].Daemon.RunCommand(ctx, "drain", "n3", "--max-bandwidth", "1GiB/s"); err != nil {
		t.Fatal(err)
	}
	expectRun("4 sessions moved")
	c.expectOwners(12, 12, 0)

	if _, err := c.operator.Undrain(ctx, "n3"); err != nil {
		t.Fatal(err)
	}
	expectRun("8 sessions moved")
	c.expectOwners(8, 8, 8)
	expectRun("rebalance: nothing to move")
}
