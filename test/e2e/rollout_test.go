//go:build e2e

package e2e

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
)

const (
	rolloutNodes    = 3
	sessionsPerNode = 4
)

// rolloutCluster is a cluster whose nodes all have the same join addresses.
type rolloutCluster struct {
	*sessionCluster
	subnet int // the third byte of the nodes' loopback addresses

	mu           sync.Mutex
	acknowledged map[string][]paging.BlockHash // the acknowledged blocks of each session
}

// address returns a distinct loopback address for each host. The process ID keeps concurrent runs
// apart.
func (r *rolloutCluster) address(host, port int) string {
	return fmt.Sprintf("127.%d.%d.%d:%d", 1+os.Getpid()%250, r.subnet, host+1, port)
}

// startRolloutCluster starts three nodes and forms a cluster with "kvtier cluster init". Tests use
// distinct subnets so that their addresses do not collide.
func startRolloutCluster(t *testing.T, subnet int) *rolloutCluster {
	return startRolloutClusterOf(t, subnet, harness.NodeConfig{Program: daemonBinary(t), NVMe: 32 << 20})
}

// startRolloutClusterOf is like startRolloutCluster, with the program, disk size and further arguments of cfg.
func startRolloutClusterOf(t *testing.T, subnet int, cfg harness.NodeConfig) *rolloutCluster {
	r := &rolloutCluster{
		sessionCluster: &sessionCluster{Fleet: &harness.Fleet{}, t: t},
		subnet:         subnet,
		acknowledged:   map[string][]paging.BlockHash{},
	}

	// Cleanups run in reverse order, so the directories must exist first, or their logs would be gone.
	var dirs [rolloutNodes]string
	for i := range dirs {
		dirs[i] = clusterTempDir(t)
	}
	t.Cleanup(func() {
		if t.Failed() {
			r.logTails()
		}
		for _, node := range r.Nodes {
			_ = node.Daemon.Kill()
		}
	})

	var join []string
	for i := range rolloutNodes {
		join = append(join, r.address(i, peerPort))
	}
	for i := range rolloutNodes {
		node, err := harness.StartNode(t.Context(), harness.NodeConfig{
			Program: cfg.Program, Dir: dirs[i], RAM: 32 << 20, NVMe: cfg.NVMe,
			Args: append([]string{
				"--http-listen", "off", "--metrics-listen", "127.0.0.1:0",
				"--name", harness.NodeName(i), "--join", strings.Join(join, ","),
				"--peer-listen", r.address(i, peerPort), "--gossip-listen", r.address(i, gossipPort),
			}, cfg.Args...),
		})
		r.must(err)
		r.Nodes = append(r.Nodes, node)

		if r.httpStatus(i, "/healthz") != http.StatusOK || r.httpStatus(i, "/readyz") != http.StatusServiceUnavailable {
			t.Fatal("a node without a cluster must be live, but not ready")
		}
	}

	// init waits for the expected number of nodes, and is idempotent.
	r.expectCLIOn(0, cliFails, "has not joined a cluster", "health")
	r.expectCLIOn(0, cliFails, "found 3 of 4", "cluster", "init", "--expect", "4", "--timeout", "3s")
	r.expectCLIOn(1, cliSucceeds, "created cluster", "cluster", "init", "--expect", "3", "--timeout", "2m")
	r.expectCLIOn(2, cliSucceeds, "already exists", "cluster", "init")
	for i := range r.Nodes {
		r.awaitReady(i)
	}
	return r
}

// expectCLIOn is expectCLI for a command that is sent to the given node.
func (r *rolloutCluster) expectCLIOn(node int, succeeds bool, want string, args ...string) {
	r.t.Helper()
	r.expectCLI(succeeds, want, append(args, "--socket", r.Nodes[node].Daemon.Socket())...)
}

// httpStatus returns the status code of a GET of path on a node's metrics listener.
func (r *rolloutCluster) httpStatus(node int, path string) int {
	url := "http://" + r.Nodes[node].Daemon.ReadyField("metrics") + path
	req, err := http.NewRequestWithContext(r.t.Context(), http.MethodGet, url, nil)
	r.must(err)
	resp, err := http.DefaultClient.Do(req)
	r.must(err)
	defer resp.Body.Close()
	return resp.StatusCode
}

// awaitReady waits until a node's /readyz succeeds. If it never does, the log has the node's reason.
func (r *rolloutCluster) awaitReady(node int) {
	r.t.Helper()
	defer func() {
		if r.t.Failed() {
			args := []string{"health", "--socket", r.Nodes[node].Daemon.Socket()}
			out, err := exec.CommandContext(r.t.Context(), daemonBinary(r.t), args...).CombinedOutput()
			r.t.Logf("health of %s: %v: %s", harness.NodeName(node), err, out)
		}
	}()
	testutil.EventuallyWithin(r.t, repairTimeout, "readiness of "+harness.NodeName(node),
		func() bool { return r.httpStatus(node, "/readyz") == http.StatusOK })
}

// wipeAndRestart kills a node, deletes its data directory, starts it again and waits only for /readyz.
func (r *rolloutCluster) wipeAndRestart(node int) {
	r.t.Helper()
	start := time.Now()
	r.must(r.Nodes[node].Daemon.Kill())
	r.must(os.RemoveAll(filepath.Join(r.Nodes[node].Config.Dir, "data")))
	r.must(r.start(node))
	r.awaitReady(node)
	r.t.Logf("%s was ready %v after it was killed", harness.NodeName(node), time.Since(start).Round(time.Millisecond))
}

// appendOneBlock adds one block to a session through the node at socket. It never resends
// earlier blocks, so the session survives only if the cluster preserves it.
func (r *rolloutCluster) appendOneBlock(ctx context.Context, socket, name string) error {
	engine, err := client.Open(ctx, client.Config{Socket: socket, StallTimeout: time.Minute})
	if err != nil {
		return err
	}
	defer engine.Close()

	ns, err := engine.RegisterNamespace(ctx, sessionNamespace())
	if err != nil {
		return err
	}
	session, err := engine.OpenSession(ctx, client.SessionOptions{Name: name, Namespace: ns})
	if err != nil {
		return err
	}

	r.mu.Lock()
	chain := r.acknowledged[name]
	r.mu.Unlock()

	// The hash depends only on the name and the position, so a retry after an append with an unknown
	// outcome sends the same block.
	next := paging.BlockHash(sha256.Sum256(fmt.Append(nil, name, len(chain))))
	if err := errors.Join(session.Append(uint64(len(chain)), []paging.BlockHash{next}), session.Wait(ctx)); err != nil {
		return err
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.acknowledged[name] = append(chain, next)
	return nil
}

// openSessions gives each node sessions with one block.
func (r *rolloutCluster) openSessions() {
	for i, node := range r.Nodes {
		for k := range sessionsPerNode {
			name := fmt.Sprintf("s%d-%d", i, k)
			testutil.EventuallyWithin(r.t, repairTimeout, "the first append",
				func() bool { return r.appendOneBlock(r.t.Context(), node.Daemon.Socket(), name) == nil })
		}
	}

	// An append succeeds without a backup if the backup node is slow, so wait until the cluster is
	// healthy.
	r.expectCLIOn(0, cliSucceeds, "3 of 3 healthy", "health", "--wait")
}

// checkSessions verifies that every session starts with its acknowledged blocks.
func (r *rolloutCluster) checkSessions() {
	r.t.Helper()
	sessions, _, err := r.admin(0).Sessions(r.t.Context(), client.SessionFilter{})
	if err != nil || len(sessions) != len(r.acknowledged) {
		r.t.Fatalf("%d of %d sessions are left: %v", len(sessions), len(r.acknowledged), err)
	}

	for _, s := range sessions {
		owner := 0
		for owner < rolloutNodes-1 && harness.NodeName(owner) != s.OwnerName {
			owner++
		}
		r.checkSession(owner, s.Session)
	}
}

// checkSession opens the named session on its owner and checks that it starts with its acknowledged
// blocks.
func (r *rolloutCluster) checkSession(owner int, name string) {
	r.t.Helper()
	engine, ns := r.connect(owner)
	defer engine.Close()

	// Opening verifies the stored hashes against the directory.
	var session *client.Session
	var err error
	testutil.EventuallyWithin(r.t, repairTimeout, "opening session "+name, func() bool {
		session, err = engine.OpenSession(r.t.Context(), client.SessionOptions{Name: name, Namespace: ns})
		return !errors.Is(err, paging.ErrUnavailable)
	})
	r.must(err)

	want := r.acknowledged[name]
	if got := session.Info().Blocks; got < uint64(len(want)) {
		r.t.Fatalf("session %s has %d blocks, but %d were acknowledged", name, got, len(want))
	}

	// A repeated append fails if its hashes differ from the stored ones.
	r.must(errors.Join(session.Append(0, want), session.Wait(r.t.Context())))
}

// Every node is wiped in turn, waiting only for /readyz in between. One session per node receives
// appends throughout. The others are idle, so only the cluster itself can restore their copies.
func TestRolloutThatWipesEveryNodeLosesNoAppend(t *testing.T) {
	r := startRolloutCluster(t, 1)
	r.openSessions()

	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer stop()
	for i, node := range r.Nodes {
		socket := node.Daemon.Socket()
		load.Go(func() {
			for ctx.Err() == nil {
				attempt, cancel := context.WithTimeout(ctx, 5*time.Second)
				_ = r.appendOneBlock(attempt, socket, fmt.Sprintf("s%d-0", i)) // fails while the node is replaced
				cancel()
				time.Sleep(50 * time.Millisecond)
			}
		})
	}

	for i := range r.Nodes {
		r.wipeAndRestart(i)
	}

	// Repeat the rollout with new addresses, as Kubernetes pods would get. Only gossip can then
	// detect that the old addresses are dead.
	for i := 0; i < len(r.Nodes) && !testutil.Short(); i++ {
		r.Nodes[i].Config.SetFlags(
			"--peer-listen", r.address(rolloutNodes+i, peerPort),
			"--gossip-listen", r.address(rolloutNodes+i, gossipPort),
			"--join", r.Nodes[(i+1)%rolloutNodes].Daemon.ReadyField("peers"),
		)
		r.wipeAndRestart(i)
	}
	stop()
	load.Wait()

	r.expectCLIOn(0, cliSucceeds, `"failureTolerance": 1`, "health", "--wait", "-o", "json")
	r.checkSessions()
	if nodes, err := r.admin(0).Nodes(t.Context()); err != nil || len(nodes) != rolloutNodes {
		t.Errorf("got %d nodes, %v; want %d", len(nodes), err, rolloutNodes)
	}
	t.Logf("a busy session has %d acknowledged appends", len(r.acknowledged["s0-0"]))
}

// A drained node that is wiped comes back drained, ready and voting.
func TestDrainedNodeStaysDrainedAndReady(t *testing.T) {
	r := startRolloutCluster(t, 2)
	r.openSessions()
	r.expectCLIOn(0, cliSucceeds, "was not drained", "undrain", "n3")
	r.expectCLIOn(0, cliSucceeds, "", "drain", "n3")

	// The wiped node must replace its old identity as a voter even though it is drained. Otherwise,
	// wiping the next node would lose the quorum.
	r.wipeAndRestart(2)
	r.expectCLIOn(2, cliSucceeds, `"state": "drained"`, "status", "-o", "json")
	r.wipeAndRestart(0)
	r.expectCLIOn(0, cliSucceeds, "back in service", "undrain", "n3")
	r.expectCLIOn(0, cliSucceeds, "3 of 3 healthy", "health", "--wait")
	r.checkSessions()

	// With one node down, removing another would lose the quorum and is refused.
	r.must(r.Nodes[1].Daemon.Kill())
	r.expectCLIOn(0, cliFails, "node n2 is not responding", "health")
	r.expectCLIOn(0, cliFails, "quorum", "nodes", "remove", "n3")

	// With two nodes down there is no leader, but the survivor stays ready to serve its cache.
	r.must(r.Nodes[2].Daemon.Kill())
	testutil.EventuallyWithin(t, repairTimeout, "the loss of the leader", func() bool {
		status, err := r.Status(t.Context(), 0)
		return err == nil && status.Cluster != nil && len(status.Cluster.Leader) == 0
	})
	r.expectCLIOn(0, cliFails, "no leader", "status")
	r.expectCLIOn(0, cliFails, "no quorum", "nodes", "remove", "n3")
	if code := r.httpStatus(0, "/readyz"); code != http.StatusOK {
		t.Errorf("/readyz returns %d without a quorum, want 200", code)
	}
}
