//go:build scale

package scale

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/directory/statetest"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/tools/harness"
)

var catchUpDivisor = flag.Int("catch-up-divisor", 8, "the least divisor of TestCatchUp, which runs two replicas")

// Servers that each save 2 GB/s make about 1,200 log entries and 1.4 MB of log a second.
const (
	servers         = 64
	claimsPerServer = 181_250
	batchInterval   = 55 * time.Millisecond
	runsPerBatch    = 3 // claimed, and as many released
)

// startMember starts a daemon with small tiers. Member 0 creates the cluster.
func startMember(t *testing.T, number int, seed string) *hollowNode {
	// The simulated servers do not gossip, so their claims need a longer grace period.
	return startHollowNode(t, harness.NodeConfig{
		RAM:  8 << 30,
		NVMe: 16 << 30,
		Args: append(harness.MemberArgs(number, seed), "--http-listen", "127.0.0.1:0", "--claims-grace", "24h"),
	})
}

func (n *hollowNode) awaitReady() {
	url := "http://" + n.Daemon.ReadyField("http") + "/readyz"
	n.await("the node is ready", func() bool {
		req, err := http.NewRequestWithContext(n.t.Context(), http.MethodGet, url, nil)
		must(n.t, err)
		resp, err := http.DefaultClient.Do(req)
		return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
	})
}

// usage describes the daemon's CPU time and memory since it started.
func (n *hollowNode) usage() string {
	process, err := procfs.NewProc(n.Daemon.PID())
	must(n.t, err)
	status, err := process.NewStatus()
	must(n.t, err)
	return fmt.Sprintf("CPU %.1f s, memory %s (peak %s)",
		n.cpu().Seconds(), units.FormatBytes(int64(status.RssAnon)), units.FormatBytes(int64(status.VmHWM)))
}

// snapshots returns the sizes of the node's snapshots by log index. An unfinished one has size 0.
func (n *hollowNode) snapshots() map[int]int64 {
	sizes := map[int]int64{}
	paths, _ := filepath.Glob(filepath.Join(n.Config.Dir, "data", datadir.RaftDir, "snapshots", "*"))
	for _, path := range paths {
		var term, index int
		_, err := fmt.Sscanf(filepath.Base(path), "%d-%d-", &term, &index)
		must(n.t, err)
		sizes[index] = 0
		if file, err := os.Stat(filepath.Join(path, "state.bin")); err == nil && !strings.HasSuffix(path, ".tmp") {
			sizes[index] = file.Size()
		}
	}
	return sizes
}

// rejoin stores a block, restarts the daemon after a downtime, and reports when it is useful again.
func (n *hollowNode) rejoin(downtime time.Duration) {
	ctx, hashes := n.t.Context(), prompt(0)[:1]
	_, err := n.engine.WriteBlocks(ctx, client.ReserveRequest{Namespace: n.namespace, Hashes: hashes},
		client.CommitOptions{Durable: true}, func(int, int, []byte) error { return nil })
	must(n.t, err)

	start := n.restartUntilHit(hashes, downtime)
	firstHit := time.Since(start)
	n.awaitReady()
	n.t.Logf("restart after %v: first local hit after %.1f s, ready after %.1f s, %s",
		downtime, firstHit.Seconds(), time.Since(start).Seconds(), n.usage())
}

// fleet simulates the servers, which send their claims to a real leader through its peer port.
type fleet struct {
	leader   *hollowNode
	service  kvtierv1.PeerServiceClient
	claims   int // of each server
	logBytes atomic.Int64
	servers  [servers]struct{ sequence, nextRun int }

	logAtSnapshot map[int]int64 // logBytes when each of the leader's snapshots began, by its index
}

// startFleet starts a leader and fills its directory.
func startFleet(t *testing.T, divisor int) *fleet {
	leader := startMember(t, 0, "")
	leader.awaitReady()
	record, err := datadir.ReadCluster(filepath.Join(leader.Config.Dir, "data"))
	must(t, err)
	status, err := leader.admin.Status(t.Context())
	must(t, err)

	address := leader.Daemon.ReadyField("peers")
	mux, err := peer.OpenMux(peer.MuxConfig{
		ID: statetest.NodeID(0), Cluster: record.Cluster, Listen: "127.0.0.1:0",
		Resolve: func(ids.NodeID) (string, bool) { return address, true },
	})
	must(t, err)
	clients := peer.NewClients(mux, nil)
	t.Cleanup(func() {
		clients.Close()
		must(t, mux.Close())
	})

	f := &fleet{
		leader: leader, service: clients.For(ids.NodeID(status.GetNode())), claims: claimsPerServer / divisor,
		logAtSnapshot: map[int]int64{0: 0},
	}
	for i := range f.servers {
		join := statetest.Join(statetest.NodeID(i), 1, fmt.Sprint("server", i))
		join.GetJoinNode().Release = uint32(release.Current) // a new cluster refuses older releases
		must(t, f.propose(join))
		for left := f.claims; left > 0; left -= dirstate.MaxBatchChanges {
			must(t, f.claim(i, min(left, dirstate.MaxBatchChanges)))
			f.latestSnapshot()
		}
	}
	t.Logf("%d claims of full runs: %s", servers*f.claims, leader.usage())
	return f
}

// propose commits a command, and retries as a node does.
func (f *fleet) propose(command *kvtierv1.DirectoryCommand) error {
	encoded, err := proto.Marshal(command)
	if err != nil {
		return err
	}
	f.logBytes.Add(int64(len(encoded)))

	for start := time.Now(); ; time.Sleep(batchInterval) {
		resp, err := f.service.Propose(f.leader.t.Context(), &kvtierv1.ProposeRequest{Command: encoded})
		if result := dirstate.Result(resp.GetResult()); err == nil && result != dirstate.OK {
			return fmt.Errorf("the directory answered %v", result)
		}
		if !errors.Is(err, paging.ErrUnavailable) || time.Since(start) > time.Minute {
			return err
		}
	}
}

// claim sends one batch with new runs of a server. A full server releases its oldest ones.
func (f *fleet) claim(server, count int) error {
	s := &f.servers[server]
	var changes []byte
	for range count {
		if oldest := s.nextRun - f.claims; oldest >= 0 {
			changes = dirstate.AppendChange(changes, statetest.RunKeys(oldest*servers + server)[0], runs.Claim{})
		}
		keys := statetest.RunKeys(s.nextRun*servers + server)
		claim := runs.Claim{Parts: paging.AllParts(ranks), Run: runs.MembersOf(keys[:])}
		changes = dirstate.AppendChange(changes, keys[0], claim)
		s.nextRun++
	}
	s.sequence++
	return f.propose(statetest.ClaimBatch(statetest.NodeID(server), 1, uint64(s.sequence), changes))
}

// whileSaving runs step while every server replaces its runs at the reference rate.
func (f *fleet) whileSaving(step func()) {
	t, start, cpu, bytes := f.leader.t, time.Now(), f.leader.cpu(), f.logBytes.Load()
	ctx, stop := context.WithCancel(t.Context())
	var writers errgroup.Group
	for i := range f.servers {
		writers.Go(func() (err error) {
			time.Sleep(batchInterval * time.Duration(i) / servers)
			for tick := time.Tick(batchInterval); err == nil && ctx.Err() == nil; <-tick {
				err = f.claim(i, runsPerBatch)
			}
			return err
		})
	}
	step()
	stop()
	must(t, writers.Wait())

	seconds := time.Since(start).Seconds()
	t.Logf("%.0f s at %.2f MB/s of log took %.2f cores of the leader: %s", seconds,
		float64(f.logBytes.Load()-bytes)/1e6/seconds, (f.leader.cpu()-cpu).Seconds()/seconds, f.leader.usage())
}

// latestSnapshot returns the leader's last snapshot and the bytes of log since the one before. Call it often.
func (f *fleet) latestSnapshot() (index int, size, logBytes int64) {
	sizes := f.leader.snapshots()
	for index := range sizes {
		if _, known := f.logAtSnapshot[index]; !known {
			f.logAtSnapshot[index] = f.logBytes.Load()
		}
	}
	all := slices.Sorted(maps.Keys(f.logAtSnapshot))
	index, previous := all[len(all)-1], all[max(len(all)-2, 0)]
	return index, sizes[index], f.logAtSnapshot[index] - f.logAtSnapshot[previous]
}

// awaitSnapshot waits for the leader's next snapshot, and compares it with the log that has led to it.
func (f *fleet) awaitSnapshot() {
	t := f.leader.t
	before, _, _ := f.latestSnapshot()
	var index int
	var size, logBytes int64
	testutil.EventuallyWithin(t, 3*callTimeout, "the leader takes a snapshot", func() bool {
		time.Sleep(batchInterval)
		index, size, logBytes = f.latestSnapshot()
		return index > before && size > 0
	})

	t.Logf("a snapshot of %s after %s of log", units.FormatBytes(size), units.FormatBytes(logBytes))
	if size > 5*logBytes {
		t.Error("the snapshot exceeds five times the log")
	}
}

// expectClaims checks that a replica has the servers' claims, and the one that rejoin has added.
func (f *fleet) expectClaims(n *hollowNode) {
	testutil.Eventually(n.t, "the replica has every claim", func() bool {
		return n.metric("kvtier_directory_claims") == int64(servers*f.claims+1)
	})
}

// One replica takes the claims of all servers. It has no peer, so after a restart it serves nothing until its
// snapshot is loaded.
func TestDirectory(t *testing.T) {
	f := startFleet(t, *divisor)
	f.whileSaving(f.awaitSnapshot)
	f.leader.rejoin(0)
	f.expectClaims(f.leader)
}

// A node joins a busy cluster, and later restarts.
func TestCatchUp(t *testing.T) {
	f := startFleet(t, max(*divisor, *catchUpDivisor))
	var follower *hollowNode
	f.whileSaving(func() {
		f.awaitSnapshot()
		start := time.Now()
		follower = startMember(t, 1, f.leader.Daemon.ReadyField("peers"))
		follower.awaitReady()
		t.Logf("a new node is ready after %.1f s: %s", time.Since(start).Seconds(), follower.usage())

		// The nodes take their snapshots at different indexes, so an equal one is a copy.
		before := follower.snapshots()
		follower.rejoin(max(2*time.Minute/time.Duration(*divisor), 5*time.Second))
		for index := range follower.snapshots() {
			if _, isOld := before[index]; !isOld && f.leader.snapshots()[index] > 0 {
				t.Error("the restarted node needed the leader's snapshot")
			}
		}
	})
	f.expectClaims(follower)
}
