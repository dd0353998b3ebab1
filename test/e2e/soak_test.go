//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// survivorNode is the node that the soak test never kills, so that its leaks accumulate.
const survivorNode = 0

// disklessNode keeps its pages only in RAM.
const disklessNode = 2

// resourceUse is one sample of a daemon's resources.
type resourceUse struct {
	heapMiB, goroutines, descriptors float64
}

// resourceUse samples the resources of a node's daemon.
func (c *faultCluster) resourceUse(node int) resourceUse {
	s, err := c.Fleet.Status(c.t.Context(), node)
	c.must(err)
	descriptors, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", c.Fleet.Nodes[node].Daemon.PID()))
	c.must(err)
	return resourceUse{
		heapMiB:     float64(s.HeapBytes) / (1 << 20),
		goroutines:  float64(s.Goroutines),
		descriptors: float64(len(descriptors)),
	}
}

// injectRandomFault kills, pauses or partitions a node, fully or in part. It undoes that, and
// describes what it did.
func (c *faultCluster) injectRandomFault(random *rand.Rand, victim int) string {
	n := c.Fleet.Nodes[victim]
	duration := time.Duration(1+random.IntN(12)) * time.Second

	switch kind := random.IntN(4 + len(partialFaults)); {
	case kind >= 4 && c.net.canDrop():
		// The cluster needs about 20 s to work around such a fault, so repair it before or after that.
		f := partialFaults[kind-4]
		duration *= 3
		f.inject(c.net, victim)
		c.sleep(duration)
		c.healPartialFaults()
		return fmt.Sprint(f.name, " ", duration)

	case kind == 0 && victim != survivorNode:
		c.killAndRestart(victim)
		return "kill"

	case kind == 1 && c.net != nil:
		c.cutLink(victim, duration)
		return fmt.Sprint("partition ", duration)

	case kind == 2 && c.net != nil:
		c.net.tc("qdisc add dev %s root blackhole", c.net.port(victim))
		c.sleep(duration)
		c.net.tc("qdisc del dev %s root", c.net.port(victim))
		return fmt.Sprint("one-way partition ", duration)
	}

	// In all other cases, pause the process.
	n.BeginOutage()
	c.must(syscall.Kill(n.Daemon.PID(), syscall.SIGSTOP))
	c.sleep(duration)
	c.must(syscall.Kill(n.Daemon.PID(), syscall.SIGCONT))
	c.must(workload.AwaitReattach(c.t.Context(), c.Engines[victim], c.Namespace()))
	n.EndOutage()
	return fmt.Sprint("pause ", duration)
}

// disturb injects a fault into a node or the bucket, or runs an operator's command. It describes what
// it did.
func (l *tenantLoad) disturb(random *rand.Rand, victim int) string {
	name := harness.NodeName(victim)
	switch random.IntN(12) {
	case 0:
		l.must(os.Rename(l.bucket, l.bucket+".unmounted"))
		l.sleep(2 * faultDuration)
		l.must(os.Rename(l.bucket+".unmounted", l.bucket))
		return "bucket outage"

	case 1:
		l.damagePacks(random)
		return "damaged packs"

	case 2:
		return l.drain(victim)

	case 3:
		plan := filepath.Join(l.t.TempDir(), "plan.yaml")
		l.command(victim, "rebalance plan -f "+plan)
		_, ok := l.command(victim, "rebalance apply --deadline 20s "+plan)
		return fmt.Sprintf("rebalance (applied: %v)", ok)
	}
	return l.injectRandomFault(random, victim) + " of " + name
}

// drain drains a node and returns it to service. The cluster has recovered from the previous fault, so nothing
// excuses a failure.
func (l *tenantLoad) drain(node int) string {

	name := harness.NodeName(node)
	if output, ok := l.command(node, fmt.Sprintf("drain --deadline %v %s", soakDrainDeadline, name)); !ok {
		l.t.Errorf("the drain of %s has failed:\n%s", name, output)
	}
	l.undrain(node, node)
	return "drain of " + name
}

// soakRound appends to a new session, injects a fault, and checks that the session survived. In
// every third round, a purge runs during the fault.
func (c *faultCluster) soakRound(random *rand.Rand, round int, tenants *tenantLoad) (fault string) {
	ctx, cancel := context.WithTimeout(c.t.Context(), 6*replay.RecoveryTimeout)
	defer cancel()

	owner, victim := random.IntN(faultClusterNodes), random.IntN(faultClusterNodes)
	name := fmt.Sprint("soak-", round)

	// The session's pages must survive any fault, so they need a disk.
	holder := owner
	if owner == disklessNode {
		holder = survivorNode
	}
	hashes, err := c.StoreProbes(ctx, holder, replay.ProbeBlocks, true)
	c.must(err)
	e := c.Engines[owner]
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: e.Namespace})
	c.must(err)
	c.must(s.Append(0, hashes))
	c.must(s.Wait(ctx))
	s.Close()

	var purge sync.WaitGroup
	defer purge.Wait()
	if round%3 == 0 {
		target := tenants.scopes[random.IntN(len(tenants.scopes))]
		selector := [][2]string{{target.tenant, target.model}, {target.tenant, ""}, {"", target.model}}[random.IntN(3)]
		purge.Go(func() { tenants.purge(nextNode(victim, 1), selector[0], selector[1]) })
	}

	fault = tenants.disturb(random, victim)
	c.must(c.Fleet.AwaitStable(ctx))
	c.awaitHealthy(ctx)
	c.checkSessionUsable(ctx, c.awaitOwner(ctx, name), name, hashes)
	return fault
}

// The cluster runs under load and random faults for $KVTIER_SOAK, such as "20m". It must serve
// correct pages, keep every acknowledged append, and not leak memory, goroutines or descriptors.
// The invariants of tenantLoad and retentionLoad must hold throughout, and the hit rate must recover.
func TestSoak(t *testing.T) {
	testutil.SkipIfShort(t)
	duration := 30 * time.Second
	if text := os.Getenv("KVTIER_SOAK"); text != "" {
		var err error
		if duration, err = time.ParseDuration(text); err != nil {
			t.Fatal(err)
		}
	}

	var table strings.Builder
	report := tabwriter.NewWriter(&table, 0, 8, 2, ' ', 0)
	fmt.Fprintln(report, "time\tfault\trequests\theap MiB/goroutines/descriptors of n1\tn2\tn3")
	defer func() {
		report.Flush()
		t.Logf("\n%s", &table)
	}()

	bucket, config := t.TempDir(), filepath.Join(t.TempDir(), "kvtier.yaml")
	settings := fmt.Appendf(nil, soakConfig, bucket, soakBucketBytes, os.Getuid(), soakMaxAge)
	if err := os.WriteFile(config, settings, 0o600); err != nil {
		t.Fatal(err)
	}
	cluster := startFaultCluster(t, func(cfg *harness.NodeConfig) {
		cfg.RAM, cfg.NVMe = 96<<20, 268<<20
		if filepath.Base(cfg.Dir) == harness.NodeName(disklessNode) {
			cfg.RAM, cfg.NVMe = 176<<20, 0
		}
		cfg.SetFlags("--config", config)
	})
	if !cluster.net.canDrop() {
		// The short default run is part of the e2e suite, which must also pass without root.
		const message = "network faults need root, network namespaces and nftables"
		if os.Getenv("KVTIER_SOAK") != "" {
			t.Fatal(message)
		}
		t.Log(message + "; pausing nodes instead")
	}

	tenants := startTenantLoad(cluster, bucket)
	hitRateBefore := tenants.warmHitRate()

	random := rand.New(rand.NewPCG(cluster.Config.Seed, 0))
	var samples []resourceUse
	for round, start := 0, time.Now(); time.Since(start) < duration && !t.Failed(); round++ {
		fault := cluster.soakRound(random, round, tenants)
		tenants.checkRAMOnly()

		elapsed := time.Since(start).Round(time.Second)
		fmt.Fprintf(report, "%v\t%s\t%d", elapsed, fault, cluster.Stats.ServedRequests.Load())
		for node := range faultClusterNodes {
			usage := cluster.resourceUse(node)
			fmt.Fprintf(report, "\t%.0f/%.0f/%.0f", usage.heapMiB, usage.goroutines, usage.descriptors)
			if node == survivorNode {
				samples = append(samples, usage)
			}
		}
		fmt.Fprintln(report)
	}

	if os.Getenv("KVTIER_SOAK") != "" {
		hitRateAfter := tenants.warmHitRate()
		t.Logf("hit rate: %.2f before the faults, %.2f after", hitRateBefore, hitRateAfter)
		if hitRateAfter < 0.85*hitRateBefore {
			t.Error("the hit rate has not recovered")
		}
	}
	tenants.drain(disklessNode) // the random rounds of a short run may have no drain
	tenants.checkFeaturesWereUsed(os.Getenv("KVTIER_SOAK") != "")

	failed, wrong := cluster.Stats.FailedRequests.Load(), cluster.Stats.WrongPages.Load()
	if failed != 0 || wrong != 0 {
		t.Errorf("%d requests failed, %d pages wrong: %v", failed, wrong, cluster.Stats.Errors())
	}
	cluster.verifyAllNodes()
	checkNoGrowth(t, samples)
}

// verifyAllNodes compares the directory with every node's blocks and scrubs them, under load.
func (c *faultCluster) verifyAllNodes() {
	a, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[survivorNode].Daemon.Socket()})
	c.must(err)
	defer a.Close()

	nodes, err := a.Nodes(c.t.Context())
	c.must(err)
	for _, n := range nodes {
		v, err := a.Verify(c.t.Context(), n.Node, admin.VerifyOptions{Scrub: true}, func(admin.Verification) {})
		if err != nil || v.Discrepancies() > 0 || v.ScrubbedPages == 0 {
			c.t.Errorf("verify %s: %+v, %v", n.Name, v, err)
		}
	}
}

// checkNoGrowth compares the last quarter of the samples with the second quarter. The first
// quarter is warm-up.
func checkNoGrowth(t *testing.T, samples []resourceUse) {
	quarter := len(samples) / 4
	if quarter < 5 {
		t.Log("the run is too short to detect leaks")
		return
	}

	for _, resource := range []struct {
		name  string
		value func(resourceUse) float64
		slack float64
	}{
		{"heap MiB", func(u resourceUse) float64 { return u.heapMiB }, 32},
		{"goroutines", func(u resourceUse) float64 { return u.goroutines }, 15},
		{"descriptors", func(u resourceUse) float64 { return u.descriptors }, 10},
	} {
		var values []float64
		for _, usage := range samples {
			values = append(values, resource.value(usage))
		}

		// Minimums ignore the work that was in progress when a sample was taken.
		early, late := slices.Min(values[quarter:2*quarter]), slices.Min(values[len(values)-quarter:])
		if late > early+resource.slack {
			t.Errorf("%s grew from %.0f to %.0f", resource.name, early, late)
		}
	}
}
