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
	"sync/atomic"
	"syscall"
	"testing"
	"text/tabwriter"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// faultCluster is a three-node cluster of real daemons under continuous load. Tests inject faults
// into it and check that no request fails and no page is wrong. Where possible, each node runs in
// its own network namespace, so that its link can be impaired.
type faultCluster struct {
	*replay.ClusterRun
	t    *testing.T
	net  *testNet // nil if namespaces are unavailable and the nodes use loopback
	stop atomic.Bool
	load sync.WaitGroup
}

const faultClusterNodes = 3

// requestInterval is the time between requests on each node.
const requestInterval = 20 * time.Millisecond

// startFaultCluster starts the cluster and its load. If set, prepare is called on each node's
// configuration first, once its directory exists.
func startFaultCluster(t *testing.T, prepare func(*harness.NodeConfig)) *faultCluster {
	t.Helper()
	trace, err := replay.OpenTrace(replay.ChatWorkload, 1 /* seed */, replay.DefaultBlockTokens)
	if err != nil {
		t.Fatal(err)
	}

	c := &faultCluster{
		t: t,
		ClusterRun: &replay.ClusterRun{
			Ledger: workload.NewLedger(),
			Fleet:  &harness.Fleet{},
			Config: &replay.ClusterConfig{
				Trace:       trace,
				Requests:    500,
				BlockBytes:  16 << 10,
				BlockTokens: replay.DefaultBlockTokens,
				Nodes:       faultClusterNodes,
				Seed:        1,
				Node: harness.NodeConfig{
					Program: daemonBinary(t),
					RAM:     32 << 20,
					NVMe:    192 << 20,
					Args:    []string{"--http-listen", "off", "--insecure-listener", "grpc,peer,gossip"},
				},
			},
		},
	}

	if c.net, err = newTestNet(t, faultClusterNodes); err != nil {
		t.Logf("network namespaces are unavailable (%v); using loopback and skipping network faults", err)
	}

	// Prepare the directories before registering close, so that the nodes stop before any cleanup
	// that prepare registers, such as unmounting a disk.
	dir := clusterTempDir(t)
	configs := slices.Repeat([]harness.NodeConfig{c.Config.Node}, faultClusterNodes)
	for i := range configs {
		configs[i].Dir = filepath.Join(dir, harness.NodeName(i))
		if err := os.Mkdir(configs[i].Dir, 0o700); err != nil {
			t.Fatal(err)
		}
		if prepare != nil {
			prepare(&configs[i])
		}
	}

	t.Cleanup(c.close)
	for i, cfg := range configs {
		if c.net != nil {
			cfg.Program = c.net.writeLauncher(i, cfg.Program, dir)
		}

		cfg.Args = append(slices.Clone(cfg.Args), c.memberArgs(i)...)
		n, err := harness.StartNode(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}
		c.Fleet.Nodes = append(c.Fleet.Nodes, n)
	}

	// Call InitCluster on every node. The first call creates the cluster. Each later call makes its
	// node join that cluster immediately.
	for _, n := range c.Fleet.Nodes {
		c.must(harness.InitCluster(t.Context(), n.Daemon.Socket(), faultClusterNodes, false))
	}
	if err := c.OpenEngines(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := c.Fleet.AwaitStable(t.Context()); err != nil {
		t.Fatal(err)
	}
	c.startLoad()
	return c
}

// These ports are outside the ephemeral range.
const peerPort, gossipPort = 27441, 27442

// address returns the address of a port of node i.
func (c *faultCluster) address(i, port int) string {
	if c.net != nil {
		return fmt.Sprintf("%s:%d", c.net.address(i), port)
	}
	return fmt.Sprintf("127.0.0.%d:%d", i+11, port)
}

// memberArgs returns the cluster settings of node i. All nodes have the same join addresses.
func (c *faultCluster) memberArgs(i int) []string {
	var join []string
	for node := range faultClusterNodes {
		join = append(join, c.address(node, peerPort))
	}

	return []string{
		"--name", harness.NodeName(i),
		"--peer-listen", c.address(i, peerPort),
		"--gossip-listen", c.address(i, gossipPort),
		"--join", strings.Join(join, ","),
	}
}

// startLoad sends random trace requests to every node until close is called.
func (c *faultCluster) startLoad() {
	for i, e := range c.Engines {
		c.load.Go(func() {
			random := rand.New(rand.NewPCG(c.Config.Seed, uint64(i)))
			tick := time.NewTicker(requestInterval)
			defer tick.Stop()
			for !c.stop.Load() {
				<-tick.C
				e.RunRequest(context.Background(), c.Fleet.Nodes[i],
					c.Config.Trace.Chain(random.IntN(c.Config.Requests), c.Config.BlockTokens, 0))
			}
		})
	}
}

// close stops the load and the cluster.
func (c *faultCluster) close() {
	c.stop.Store(true)
	c.load.Wait()
	c.CloseEngines()
	ctx, cancel := context.WithTimeout(context.Background(), harness.StopTimeout)
	defer cancel()
	if err := c.Fleet.Close(ctx); err != nil {
		c.t.Errorf("stop: %v", err)
	}
}

// leader returns the index of the current leader.
func (c *faultCluster) leader() int {
	c.t.Helper()
	leader, err := c.Fleet.Leader(c.t.Context())
	if err != nil {
		c.t.Fatal(err)
	}
	return leader
}

// fault is a failure that the cluster must recover from.
type fault struct {
	name          string
	runsByDefault bool // runs without KVTIER_TORTURE
	needsNetns    bool // needs network namespaces
	takesNodeDown bool // requests to that node are expected to fail as unavailable
	// inject causes and then repairs the fault. It returns how long the directory was unwritable
	// and how long recovery lasted after the repair.
	inject func(c *faultCluster) (failover, recovery time.Duration)
}

// faults returns the failures that TestClusterSurvivesFaults injects, in order.
func faults() []fault {
	return []fault{
		{
			name: "SIGKILL of the leader", runsByDefault: true, takesNodeDown: true,
			inject: func(c *faultCluster) (failover, recovery time.Duration) { return c.kill(replay.TargetLeader) },
		},
		{
			name: "SIGKILL of a follower", takesNodeDown: true,
			inject: func(c *faultCluster) (failover, recovery time.Duration) { return c.kill(replay.TargetFollower) },
		},
		{name: "follower down until declared dead", takesNodeDown: true, inject: (*faultCluster).killUntilDetected},
		{name: "rolling restart", runsByDefault: true, takesNodeDown: true, inject: (*faultCluster).rollingRestart},
		{name: "SIGSTOP of the leader for 10 s", takesNodeDown: true, inject: (*faultCluster).freezeLeader},
		{
			name: "link of the leader cut", runsByDefault: true, needsNetns: true,
			inject: func(c *faultCluster) (failover, recovery time.Duration) {
				port := c.net.port(c.leader())
				return c.partitionLeader(
					func() { c.net.ip(c.net.hub(), "link set %s down", port) },
					func() { c.net.ip(c.net.hub(), "link set %s up", port) },
				)
			},
		},
		{
			name: "inbound traffic to the leader dropped", runsByDefault: true, needsNetns: true,
			inject: func(c *faultCluster) (failover, recovery time.Duration) {
				port := c.net.port(c.leader())
				return c.partitionLeader(
					func() { c.net.tc("qdisc add dev %s root blackhole", port) },
					func() { c.net.tc("qdisc del dev %s root", port) },
				)
			},
		},
		{
			name: "link of the leader at 20 Mbit/s", needsNetns: true,
			inject: func(c *faultCluster) (failover, recovery time.Duration) {
				port := c.net.port(c.leader())
				return c.partitionLeader(
					func() { c.net.tc("qdisc add dev %s root tbf rate 20mbit burst 64kb latency 200ms", port) },
					func() { c.net.tc("qdisc del dev %s root", port) },
				)
			},
		},
		{
			name: "restart with another address", needsNetns: true, takesNodeDown: true,
			inject: (*faultCluster).changeAddress,
		},
		{
			name:          "random bytes into every port",
			runsByDefault: true,
			needsNetns:    true,
			inject:        (*faultCluster).sendGarbage,
		},
		{name: "a node of another cluster joins", needsNetns: true, inject: (*faultCluster).joinForeignNode},
	}
}

// must fails the test if err is not nil.
func (c *faultCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// fromMillis converts fractional milliseconds to a Duration.
func fromMillis(f float64) time.Duration { return time.Duration(f * float64(time.Millisecond)) }

// kill sends SIGKILL to the chosen node and restarts it.
func (c *faultCluster) kill(target replay.OutageTarget) (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), target)
	c.must(err)
	c.Fleet.Nodes[outage.Victim].BeginOutage()
	c.must(c.RunOutage(c.t.Context(), outage))
	last := c.Outages[len(c.Outages)-1]
	return fromMillis(last.FailoverMS), fromMillis(last.RejoinMS)
}

// timeFailover returns the time until the surviving nodes can update the directory.
func (c *faultCluster) timeFailover(victim int) time.Duration {
	start := time.Now()
	ctx, cancel := context.WithTimeout(c.t.Context(), replay.RecoveryTimeout)
	defer cancel()
	c.must(c.AwaitPropagation(ctx, (victim+1)%faultClusterNodes, (victim+2)%faultClusterNodes))
	return time.Since(start)
}

// timeRejoin returns the time until peers can fetch both the probe blocks that the victim stored
// before the outage and blocks that it stores now.
func (c *faultCluster) timeRejoin(victim int, outage *replay.PlannedOutage) time.Duration {
	start := time.Now()
	ctx, cancel := context.WithTimeout(c.t.Context(), replay.RecoveryTimeout)
	defer cancel()
	c.must(c.AwaitFetch(ctx, (victim+1)%faultClusterNodes, outage.Probes))
	c.must(c.AwaitPropagation(ctx, victim, (victim+2)%faultClusterNodes))
	return time.Since(start)
}

// sleep waits for d or until the test ends.
func (c *faultCluster) sleep(d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-c.t.Context().Done():
	}
}

// detectionTimeout limits the wait for gossip to declare a node dead.
const detectionTimeout = 10 * time.Second

// killUntilDetected kills a follower and restarts it once both peers have declared it dead.
func (c *faultCluster) killUntilDetected() (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), replay.TargetFollower)
	c.must(err)
	n := c.Fleet.Nodes[outage.Victim]
	n.BeginOutage()
	var restartedAt time.Time
	c.must(n.Crash(c.t.Context(), func() error {
		start := time.Now()
		failover = c.timeFailover(outage.Victim)
		ctx, cancel := context.WithTimeout(c.t.Context(), detectionTimeout)
		defer cancel()

		for _, i := range []int{(outage.Victim + 1) % faultClusterNodes, (outage.Victim + 2) % faultClusterNodes} {
			if err := harness.Poll(ctx, func() (bool, error) {
				s, err := c.Fleet.Status(ctx, i)
				return err == nil && s.Cluster != nil && s.Cluster.NodesSeen == faultClusterNodes-1, err
			}); err != nil {
				return err
			}
		}

		c.t.Logf("failure detected by all nodes after %v", time.Since(start))
		restartedAt = time.Now()
		return nil
	}))

	c.must(workload.AwaitReattach(c.t.Context(), c.Engines[outage.Victim], c.Namespace()))
	c.timeRejoin(outage.Victim, outage)
	n.EndOutage()
	return failover, time.Since(restartedAt)
}

// rollingRestart restarts each node in turn. After each restart, every node must be able to fetch
// all durable blocks.
func (c *faultCluster) rollingRestart() (failover, recovery time.Duration) {
	ctx := c.t.Context()
	var durable []paging.BlockHash
	for i := range c.Fleet.Nodes {
		hashes, err := c.StoreProbes(ctx, i, replay.ProbeBlocks, true)
		c.must(err)
		durable = append(durable, hashes...)
	}

	for i, n := range c.Fleet.Nodes {
		n.BeginOutage()
		stopGracefully := func(d *harness.Daemon) error {
			ctx, cancel := context.WithTimeout(ctx, harness.StopTimeout)
			defer cancel()
			return d.Stop(ctx)
		}
		whileDown := func() error {
			failover = max(failover, c.timeFailover(i))
			return nil
		}
		c.must(n.Restart(ctx, stopGracefully, whileDown))

		start := time.Now()
		c.must(workload.AwaitReattach(ctx, c.Engines[i], c.Namespace()))
		for j := range c.Engines {
			for first := 0; first < len(durable); first += replay.ProbeBlocks {
				c.must(c.AwaitFetch(ctx, j, durable[first:first+replay.ProbeBlocks]))
			}
		}
		n.EndOutage()
		recovery = max(recovery, time.Since(start))
	}
	return failover, recovery
}

const (
	freezeDuration = 10 * time.Second
	faultDuration  = 3 * time.Second
)

// freezeLeader stops the leader with SIGSTOP for freezeDuration and then resumes it.
func (c *faultCluster) freezeLeader() (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), replay.TargetLeader)
	c.must(err)
	n := c.Fleet.Nodes[outage.Victim]
	n.BeginOutage()
	start := time.Now()
	pid := n.Daemon.PID()
	c.must(syscall.Kill(pid, syscall.SIGSTOP))
	failover = c.timeFailover(outage.Victim)
	c.sleep(freezeDuration - time.Since(start))
	c.must(syscall.Kill(pid, syscall.SIGCONT))
	resumedAt := time.Now()
	c.must(workload.AwaitReattach(c.t.Context(), c.Engines[outage.Victim], c.Namespace()))
	c.timeRejoin(outage.Victim, outage)
	n.EndOutage()
	return failover, time.Since(resumedAt)
}

// partitionLeader calls disrupt to impair the leader's link and, after faultDuration, heal to
// restore it. All nodes stay up, so no request may be refused.
func (c *faultCluster) partitionLeader(disrupt, heal func()) (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), replay.TargetLeader)
	c.must(err)
	disrupt()
	failover = c.timeFailover(outage.Victim)
	c.sleep(faultDuration)
	heal()
	return failover, c.timeRejoin(outage.Victim, outage)
}

// changeAddress restarts a follower with a new IP address.
func (c *faultCluster) changeAddress() (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), replay.TargetFollower)
	c.must(err)
	victim := outage.Victim
	n := c.Fleet.Nodes[victim]
	n.BeginOutage()
	n.Config.SetFlags(
		"--peer-listen", fmt.Sprintf("%s:%d", c.net.altAddress(victim), peerPort),
		"--gossip-listen", fmt.Sprintf("%s:%d", c.net.altAddress(victim), gossipPort))
	start := time.Now()
	c.must(n.Crash(c.t.Context(), func() error {
		c.net.ip(c.net.namespace(victim), "address del %s/24 dev eth0", c.net.address(victim))
		c.net.ip(c.net.namespace(victim), "address add %s/24 dev eth0", c.net.altAddress(victim))
		return nil
	}))

	c.must(workload.AwaitReattach(c.t.Context(), c.Engines[victim], c.Namespace()))
	c.timeRejoin(victim, outage)
	n.EndOutage()
	return 0, time.Since(start)
}

// sendGarbage sends random bytes to every peer and gossip port.
func (c *faultCluster) sendGarbage() (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), replay.TargetLeader)
	c.must(err)
	for _, n := range c.Fleet.Nodes {
		for _, listener := range []string{"peers", "gossip"} {
			host, port, _ := strings.Cut(n.Daemon.ReadyField(listener), ":")
			script := filepath.Join(n.Config.Dir, "noise")
			text := fmt.Sprintf(
				"for i in 1 2 3 4 5 6 7 8; do head -c 20000 /dev/urandom >/dev/tcp/%s/%s; "+
					"head -c 1000 /dev/urandom >/dev/udp/%s/%s; done 2>/dev/null\ntrue\n",
				host, port, host, port,
			)
			c.must(os.WriteFile(script, []byte(text), 0o600))
			c.net.run(c.net.hub(), "bash "+script)
		}
	}
	return c.timeFailover(outage.Victim), c.timeRejoin(outage.Victim, outage)
}

// joinForeignNode creates a separate cluster and then tries to join its node to this one.
func (c *faultCluster) joinForeignNode() (failover, recovery time.Duration) {
	outage, err := c.PrepareOutage(c.t.Context(), replay.TargetLeader)
	c.must(err)
	cfg := c.Config.Node
	cfg.Dir = clusterTempDir(c.t)
	cfg.Program = c.net.writeLauncherIn(c.net.hub(), daemonBinary(c.t), cfg.Dir)
	cfg.Args = append(slices.Clone(cfg.Args), "--name", "foreign", "--peer-listen",
		fmt.Sprintf("10.77.0.254:%d", peerPort), "--gossip-listen", fmt.Sprintf("10.77.0.254:%d", gossipPort))

	// The first start joins the node's own address and so creates a cluster. The second joins ours.
	for _, join := range []string{fmt.Sprintf("10.77.0.254:%d", peerPort), c.Fleet.Nodes[0].Daemon.ReadyField("peers")} {
		attempt := cfg
		attempt.Args = append(slices.Clone(cfg.Args), "--join", join)
		d, err := harness.StartDaemon(c.t.Context(), attempt)
		c.must(err)
		c.must(harness.InitCluster(c.t.Context(), d.Socket(), 1, false))
		c.sleep(faultDuration)
		s, err := c.Fleet.Status(c.t.Context(), outage.Victim)
		c.must(err)
		if s.Cluster.Nodes != faultClusterNodes || s.Cluster.NodesSeen != faultClusterNodes {
			c.t.Errorf("a foreign node was admitted: %+v", s.Cluster)
		}
		c.must(d.Kill())
	}
	return c.timeFailover(outage.Victim), c.timeRejoin(outage.Victim, outage)
}

// During each fault, live nodes must serve every request with correct data, and the cluster must
// recover.
func TestClusterSurvivesFaults(t *testing.T) {
	startFaultCluster(t, nil).runFaults(faults())
}

// shouldSkip reports whether to skip entry i of a fault table. With -short only the first entry
// runs. Entries that do not run by default need KVTIER_TORTURE, which "make torture" sets.
func (c *faultCluster) shouldSkip(i int, runsByDefault, needsNetns bool) bool {
	if (needsNetns && c.net == nil) || (testutil.Short() && i > 0) {
		return true
	}
	return !runsByDefault && os.Getenv("KVTIER_TORTURE") == ""
}

// runFaults injects the faults in sequence and logs their impact. It fails the test if a request
// fails, a page is wrong, a durable block is lost, or a request is refused while all nodes are up.
func (c *faultCluster) runFaults(all []fault) {
	t := c.t
	var table strings.Builder
	report := tabwriter.NewWriter(&table, 0, 8, 2, ' ', 0)
	fmt.Fprintln(report, "fault\trequests\tunavailable\tfailed\twrong pages\tfailover\trecovery")
	for i, fault := range all {
		if c.shouldSkip(i, fault.runsByDefault, fault.needsNetns) {
			continue
		}

		// The counters are cumulative, so take the difference across the fault.
		served := c.Stats.ServedRequests.Load()
		unavailable := c.Stats.UnavailableRequests.Load()
		failed := c.Stats.FailedRequests.Load()
		wrong := c.Stats.WrongPages.Load()
		failover, recovery := fault.inject(c)
		if err := c.Fleet.AwaitStable(t.Context()); err != nil {
			t.Fatalf("after %s: %v", fault.name, err)
		}

		unavailable = c.Stats.UnavailableRequests.Load() - unavailable
		failed = c.Stats.FailedRequests.Load() - failed
		wrong = c.Stats.WrongPages.Load() - wrong
		fmt.Fprintf(
			report,
			"%s\t%d\t%d\t%d\t%d\t%.2f s\t%.2f s\n",
			fault.name,
			c.Stats.ServedRequests.Load()-served,
			unavailable,
			failed,
			wrong,
			failover.Seconds(),
			recovery.Seconds(),
		)
		if failed != 0 || wrong != 0 || c.LostDurableBlocks != 0 {
			t.Errorf("%s: %d requests failed, %d pages wrong, %d durable blocks lost: %v",
				fault.name, failed, wrong, c.LostDurableBlocks, c.Stats.Errors())
		}

		if !fault.takesNodeDown && unavailable != 0 {
			t.Errorf("%s: %d requests were refused although no node was down", fault.name, unavailable)
		}
	}
	report.Flush()
	t.Logf("\n%s", &table)
}
