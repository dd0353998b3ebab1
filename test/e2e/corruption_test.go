//go:build e2e

package e2e

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// fileKind is a kind of file that a node writes.
type fileKind struct {
	glob         string // relative to the node's directory
	isEmpty      bool   // the file has no contents, so it can only be deleted
	wantsRebuild bool   // damage makes the node rebuild its directory replica

	// If set, damage stops the node with an error that contains remedy followed by the path of
	// clearDir. The test then empties that directory and starts the node again.
	remedy, clearDir string
}

// fileKinds returns every kind of file in a node's directory.
func fileKinds() []fileKind {
	kinds := []fileKind{
		{glob: "data/node.json"},
		{glob: "data/node.json.bak"},
		{glob: "data/cluster.json"},
		{glob: "data/cluster.json.bak"},
		{glob: "data/write-budget.json"},
		{glob: "data/eviction.json"},
		{glob: "data/purges.json"},
		{glob: "data/purges.json.bak"},
		{glob: "data/directory/log/*.wal", wantsRebuild: true},
		{glob: "data/directory/log/manifest.json", wantsRebuild: true},
		{glob: "data/directory/log/end", wantsRebuild: true},
		{glob: "data/directory/snapshots/*/meta.json", wantsRebuild: true},
		{glob: "data/directory/snapshots/*/state.bin", wantsRebuild: true},
		{glob: "data/nvme/FORMAT", remedy: "empty the directory ", clearDir: "data/nvme"},
		{glob: "data/nvme/OWNER"},
		{glob: "data/nvme/LOCK", isEmpty: true},
		{glob: "data/nvme/segments/*.seg"},
		{glob: "*.sock.lock", isEmpty: true},
	}
	for _, database := range []string{"data/sessions/", "data/nvme/index/"} {
		kinds = append(kinds,
			fileKind{glob: database + "*.sst"},
			fileKind{glob: database + "*.log"},
			fileKind{glob: database + "MANIFEST-*"},
			fileKind{glob: database + "OPTIONS-*"},
			fileKind{glob: database + "marker.manifest.*", isEmpty: true},
			fileKind{glob: database + "marker.format-version.*", isEmpty: true})
	}
	return kinds
}

// fileFaults are the ways to damage a file. used is its contents without trailing zeros: some files
// are preallocated, so damage is aimed at the middle of that part.
var fileFaults = []struct {
	name   string
	damage func(path string, used []byte) error
}{
	{"flipped", func(path string, used []byte) error {
		f, err := os.OpenFile(path, os.O_WRONLY, 0)
		if err != nil {
			return err
		}
		_, err = f.WriteAt([]byte{used[len(used)/2] ^ 1}, int64(len(used)/2))
		return errors.Join(err, f.Close())
	}},
	{"truncated", func(path string, used []byte) error { return os.Truncate(path, int64(len(used)/2)) }},
	{"deleted", func(path string, _ []byte) error { return os.Remove(path) }},
}

// shortCases lists the only cases that run with -short.
var shortCases = []string{
	"data/directory/log/*.wal truncated on the leader",
	"data/sessions/*.sst flipped on a follower",
	"data/node.json deleted on a follower",
}

// TestCorruptionMatrix damages every kind of file in every way, on the leader and on a follower,
// one node at a time. The node must either repair itself or stop with an error that suggests a
// working remedy. Afterwards each session must have its original owner and every acknowledged
// append, and no page may have wrong contents.
func TestCorruptionMatrix(t *testing.T) {
	c := startSessionCluster(t)

	// A purge makes every node save the list of purges.
	engine, _ := c.connect(0)
	_, err := engine.RegisterNamespace(t.Context(), workload.NewNamespace("purged", 16, 4<<10))
	c.must(errors.Join(err, engine.Close()))
	c.expectCLI(cliSucceeds, "", "purge", "--model", "kvtier/purged", "--yes", "--socket", c.Nodes[0].Daemon.Socket())

	// A restore makes every replica store a Raft snapshot. It needs a new cluster of one, which the others then join.
	c.appendToAllSessions()
	var saved bytes.Buffer
	_, err = c.admin(c.awaitHealthy()).SaveSnapshot(t.Context(), &saved)
	c.must(err)
	for _, node := range c.Nodes {
		c.must(node.Daemon.Kill())
	}
	c.discardClusterState(0)
	c.must(c.start(0))
	_, err = c.admin(0).RestoreSnapshot(t.Context(), &saved)
	c.must(err)
	c.rejoin(1, 0)
	c.rejoin(2, 0)
	c.awaitHealthy()
	c.adoptFencedEpoch()

	for _, kind := range fileKinds() {
		for _, fault := range fileFaults {
			for offset, role := range []string{"the leader", "a follower"} {
				name := fmt.Sprintf("%s %s on %s", kind.glob, fault.name, role)
				applicable := !kind.isEmpty || fault.name == "deleted"
				selected := !testutil.Short() || slices.Contains(shortCases, name)
				if !applicable || !selected {
					continue
				}

				// The cases share the cluster, so one failure invalidates the rest.
				passed := t.Run(strings.ReplaceAll(name, "/", ":"), func(t *testing.T) {
					c.t = t
					c.appendToAllSessions()
					victim := (c.awaitHealthy() + offset) % len(c.Nodes) // offset 0 is the leader
					c.damageAndRestart(victim, kind, fault.damage)
				})
				if c.t = t; !passed {
					c.logTails()
					return
				}
			}
		}
	}
	c.appendToAllSessions()
}

// damageAndRestart kills the victim node, applies damage to its files of the given kind, restarts
// it, and checks that the node and the cluster recover.
func (c *sessionCluster) damageAndRestart(victim int, kind fileKind, damage func(string, []byte) error) {
	node := c.Nodes[victim]
	c.must(node.Daemon.Kill())

	// Pebble writes its first table when it reopens, and the write budget is saved on shutdown.
	paths, _ := filepath.Glob(filepath.Join(node.Config.Dir, kind.glob))
	if len(paths) == 0 {
		c.must(c.start(victim))
		c.must(node.Daemon.Stop(c.t.Context()))
		paths, _ = filepath.Glob(filepath.Join(node.Config.Dir, kind.glob))
	}
	c.checkFileKinds(node.Config.Dir)

	damaged := 0
	for _, path := range paths {
		contents, err := os.ReadFile(path)
		c.must(err)
		if used := bytes.TrimRight(contents, "\x00"); len(used) > 0 || kind.isEmpty {
			c.must(damage(path, used))
			damaged++
		}
	}
	if damaged == 0 {
		c.t.Fatal("the node has no file to damage that matches ", kind.glob)
	}

	err := c.start(victim)
	if kind.remedy != "" {
		dir := filepath.Join(node.Config.Dir, kind.clearDir)
		if err == nil || !strings.Contains(err.Error(), kind.remedy+dir) {
			c.t.Fatalf("start returned %v, want an error that suggests %q", err, kind.remedy+dir)
		}
		c.must(errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o700)))
		err = c.start(victim)
	}
	c.must(err)

	// The node serves local hits at once. It may only lose pages if its NVMe files were damaged.
	hits := c.countHits(victim, c.newestBlocks(victim))
	if !strings.HasPrefix(kind.glob, "data/nvme") && hits != blocksPerRound {
		c.t.Errorf("%d of %d local blocks hit", hits, blocksPerRound)
	}

	c.awaitHealthy()
	c.checkOwners()

	// Recent blocks of any session may miss, but must not have wrong contents.
	for _, chain := range c.chains {
		c.countHits(victim, chain[max(0, len(chain)-16*blocksPerRound):])
	}

	// The replica must be rebuilt, and its old copy quarantined, only after damage to its own files.
	// A flip can land in padding, which is harmless. The other faults always lose data.
	status, err := c.Status(c.t.Context(), victim)
	c.must(err)
	rebuilds := status.Counters["kvtier_directory_rebuilds_total"]
	quarantined, _ := filepath.Glob(filepath.Join(node.Config.Dir, "data/quarantine/directory-*"))
	mayBeHarmless := strings.Contains(c.t.Name(), "flipped")
	badRebuild := rebuilds > 0 && (!kind.wantsRebuild || len(quarantined) == 0)
	missedRebuild := rebuilds == 0 && kind.wantsRebuild && !mayBeHarmless
	if badRebuild || missedRebuild {
		c.t.Errorf("the replica was rebuilt %v times and %d copies were quarantined; want a rebuild: %v",
			rebuilds, len(quarantined), kind.wantsRebuild)
	}
}

// checkFileKinds fails if a stopped node has a file that the matrix does not cover.
func (c *sessionCluster) checkFileKinds(dir string) {
	// The node never reads its log, its quarantine or what an interrupted write leaves behind.
	known := []string{"serve.log", "data/quarantine", "data/.*.json*", "data/directory/log/.manifest.json*"}
	for _, kind := range fileKinds() {
		known = append(known, kind.glob)
	}

	c.must(fs.WalkDir(os.DirFS(dir), ".", func(path string, entry fs.DirEntry, err error) error {
		isKnown := slices.ContainsFunc(known, func(glob string) bool {
			matches, _ := filepath.Match(glob, path)
			return matches
		})
		switch {
		case err != nil:
			return err
		case isKnown && entry.IsDir():
			return fs.SkipDir
		case !isKnown && entry.Type().IsRegular() && !strings.Contains(path, "tmp"):
			c.t.Errorf("the node wrote %s, which is missing from fileKinds", path)
		}
		return nil
	}))
}

// The lost-quorum procedure in docs/runbooks/lost-quorum.md preserves the sessions, even if the surviving
// node has restarted and therefore has not applied any of its Raft log.
func TestLostQuorumProcedure(t *testing.T) {
	c := startSessionCluster(t)
	c.appendToAllSessions()
	c.awaitHealthy()

	// Lose the whole cluster, and bring back only node 2.
	before, err := c.Status(t.Context(), 2)
	c.must(err)
	for _, node := range c.Nodes {
		c.must(node.Daemon.Kill())
	}
	c.must(c.start(2))

	// Without a quorum a snapshot fails and suggests recovery, which needs the node to be stopped.
	survivor := c.Nodes[2]
	data := filepath.Join(survivor.Config.Dir, "data")
	file := filepath.Join(t.TempDir(), "saved")
	c.expectCLI(cliFails, "kvtier cluster recover", "snapshot", "save", file, "--socket", survivor.Daemon.Socket())
	if _, err := os.Stat(file); err == nil {
		t.Error("the failed save left a file")
	}
	c.expectCLI(cliFails, "must be stopped", "cluster", "recover", "--dir", data)
	c.must(survivor.Daemon.Stop(t.Context()))
	c.expectCLI(cliSucceeds, `"sessions": 3`, "cluster", "recover", "--dir", data, "--dry-run", "-o", "json")
	if _, err := os.Stat(filepath.Join(data, "backup")); err == nil {
		t.Error("the dry run wrote a backup")
	}
	c.expectCLI(cliSucceeds, "may be lost", "cluster", "recover", "--dir", data)

	// The other nodes discard their cluster state and join the recovered one.
	c.must(c.start(2))
	c.rejoin(0, 2)
	c.rejoin(1, 2)

	c.awaitHealthy()
	if after, err := c.Status(t.Context(), 0); err != nil || after.Cluster.Cluster == before.Cluster.Cluster {
		t.Errorf("the cluster kept its ID: %v", err)
	}
	c.adoptFencedEpoch()
	c.checkOwners()
	c.appendToAllSessions()
}

const (
	blocksPerRound = 4
	repairTimeout  = 2 * time.Minute
)

// sessionCluster is three nodes, each of which owns one session named after it.
type sessionCluster struct {
	*harness.Fleet
	t      *testing.T
	chains [3][]paging.BlockHash // the acknowledged blocks of each node's session
	epoch  uint64                // the expected epoch of every session
}

// startSessionCluster starts three daemons and waits until they form a healthy cluster.
func startSessionCluster(t *testing.T) *sessionCluster {
	cfg := harness.NodeConfig{
		Program: daemonBinary(t), RAM: 32 << 20, NVMe: 32 << 20,
		Args: []string{"--http-listen", "off", "--nvme-write-budget", "1TiB"},
	}
	fleet, err := harness.StartFleet(t.Context(), cfg, clusterTempDir(t), 3, false)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		for _, node := range fleet.Nodes {
			_ = node.Daemon.Kill()
		}
	})

	c := &sessionCluster{Fleet: fleet, t: t, epoch: 1}
	c.awaitHealthy()
	return c
}

// must fails the test if err is not nil.
func (c *sessionCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// logTails logs the end of each node's log.
func (c *sessionCluster) logTails() {
	for i, node := range c.Nodes {
		c.t.Logf("log of %s:\n%s", harness.NodeName(i), node.Daemon.LogTail())
	}
}

// start starts the daemon of a stopped node.
func (c *sessionCluster) start(node int) error {
	daemon, err := harness.StartDaemon(c.t.Context(), c.Nodes[node].Config)
	if err == nil {
		c.Nodes[node].Daemon = daemon
	}
	return err
}

// The values of expectCLI's succeeds parameter.
const (
	cliSucceeds = true
	cliFails    = false
)

// expectCLI runs kvtier with args. It fails the test unless the command succeeds or fails as
// expected and its output contains want.
func (c *sessionCluster) expectCLI(succeeds bool, want string, args ...string) {
	c.t.Helper()
	c.expectCLIOf(daemonBinary(c.t), succeeds, want, args...)
}

// expectCLIOf is expectCLI for another build of kvtier.
func (c *sessionCluster) expectCLIOf(program string, succeeds bool, want string, args ...string) {
	c.t.Helper()
	cmd := exec.CommandContext(c.t.Context(), program, args...)
	cmd.Env = harness.CleanEnv(os.Environ())
	if out, err := cmd.CombinedOutput(); (err == nil) != succeeds || !strings.Contains(string(out), want) {
		c.t.Fatalf("%v: %v, want %q in:\n%s", args, err, want, out)
	}
}

// admin returns an admin client for a node. It is closed when the test ends.
func (c *sessionCluster) admin(node int) *admin.Client {
	a, err := admin.Open(client.Config{Socket: c.Nodes[node].Daemon.Socket(), CallTimeout: time.Minute})
	c.must(err)
	c.t.Cleanup(func() { _ = a.Close() })
	return a
}

// connect attaches an engine. The caller must close it.
func (c *sessionCluster) connect(node int) (*client.Client, paging.NamespaceID) {
	engine, err := client.Open(c.t.Context(), client.Config{
		Socket:       c.Nodes[node].Daemon.Socket(),
		StallTimeout: time.Minute, CallTimeout: time.Minute, DialTimeout: time.Minute,
	})
	c.must(err)
	ns, err := engine.RegisterNamespace(c.t.Context(), sessionNamespace())
	c.must(err)
	return engine, ns
}

// sessionNamespace returns the namespace of the test sessions: 16 tokens and 4 KiB per block.
func sessionNamespace() paging.Namespace { return workload.NewNamespace("corruption", 16, 4<<10) }

// awaitHealthy waits until all nodes vote, have no problem and have caught up. It returns the
// leader.
func (c *sessionCluster) awaitHealthy() (leader int) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), repairTimeout)
	defer cancel()

	var targetIndex uint64
	var lastStatus *kvtierv1.GetStatusResponse
	err := harness.Poll(ctx, func() (bool, error) {
		leader = -1
		minApplied, maxApplied := ^uint64(0), uint64(0)
		for i := range c.Nodes {
			s, err := c.Status(ctx, i)
			if err != nil || s.Cluster == nil {
				return false, nil //nolint:nilerr // a busy node may time out, or may not have joined yet
			}
			lastStatus = s
			allVote := s.Cluster.Voter && s.Cluster.Voters == 3 && s.Cluster.Replicas == 3
			if len(s.Problems) > 0 || !allVote {
				return false, nil
			}

			minApplied, maxApplied = min(minApplied, s.Cluster.AppliedIndex), max(maxApplied, s.Cluster.AppliedIndex)
			if s.Cluster.Role == "leader" {
				leader = i
			}
		}

		// Even the leader may still be replaying its log, so wait for every node to reach the
		// highest index seen when all nodes first were voters.
		targetIndex = cmp.Or(targetIndex, maxApplied)
		return leader >= 0 && targetIndex > 0 && minApplied >= targetIndex, nil
	})
	if err != nil && lastStatus != nil {
		c.t.Fatalf("the cluster is not healthy: %q, %+v", lastStatus.Problems, lastStatus.Cluster)
	}
	c.must(err)
	return leader
}

// firstPageOf returns the ID of part 0 of a block.
func firstPageOf(ns paging.NamespaceID, hash paging.BlockHash) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: ns, Hash: hash}}
}

// newestBlocks returns the blocks that the last round appended to a node's session.
func (c *sessionCluster) newestBlocks(node int) []paging.BlockHash {
	return c.chains[node][len(c.chains[node])-blocksPerRound:]
}

// appendToAllSessions durably stores new blocks on each node and appends them to its session. Opening
// the session makes the node verify its stored hashes against the directory.
func (c *sessionCluster) appendToAllSessions() {
	ctx, cancel := context.WithTimeout(c.t.Context(), repairTimeout)
	defer cancel()

	for node, chain := range c.chains {
		var hashes []paging.BlockHash
		for i := range blocksPerRound {
			hashes = append(hashes, workload.TraceBlock(uint64(node<<32+len(chain)+i)))
		}

		engine, ns := c.connect(node)
		outcomes, err := engine.WriteBlocks(ctx,
			client.ReserveRequest{Namespace: ns, Hashes: hashes, Timeout: time.Minute},
			client.CommitOptions{Durable: true},
			func(row, _ int, dst []byte) error {
				workload.Content{}.Fill(dst, firstPageOf(ns, hashes[row]))
				return nil
			})
		if err != nil ||
			slices.ContainsFunc(outcomes, func(o client.Outcome) bool { return o != client.OutcomeCommitted }) {
			c.t.Fatalf("durable write: %v, %v", outcomes, err)
		}

		var session *client.Session
		c.must(harness.Poll(ctx, func() (bool, error) {
			session, err = engine.OpenSession(ctx, client.SessionOptions{Name: harness.NodeName(node), Namespace: ns})
			if errors.Is(err, paging.ErrUnavailable) {
				return false, nil // retry during a leader election
			}
			return true, err
		}))
		if info := session.Info(); info.Blocks != uint64(len(chain)) || info.Epoch != c.epoch {
			c.t.Fatalf("the session is %+v, want %d blocks at epoch %d", info, len(chain), c.epoch)
		}

		c.must(errors.Join(session.Append(uint64(len(chain)), hashes), session.Wait(ctx), engine.Close()))
		c.chains[node] = append(chain, hashes...)
	}

	// An append succeeds without a backup if that node is slow. The owner then assigns a new one.
	a := c.admin(0)
	testutil.EventuallyWithin(c.t, repairTimeout, "a backup of every session", func() bool {
		sessions, _, err := a.Sessions(ctx, client.SessionFilter{})
		isLagging := func(s *kvtierv1.SessionInfo) bool {
			return s.BackupName == "" || s.Blocks != uint64(len(c.chains[0]))
		}
		return err == nil && len(sessions) == len(c.chains) && !slices.ContainsFunc(sessions, isLagging)
	})
}

// countHits fetches each block through a node and returns the number of hits. It fails the test if
// a hit has wrong contents.
func (c *sessionCluster) countHits(node int, hashes []paging.BlockHash) (hits int) {
	engine, ns := c.connect(node)
	defer engine.Close()

	for block := range slices.Chunk(hashes, 1) {
		lease, err := engine.Fetch(c.t.Context(),
			client.FetchRequest{Namespace: ns, Hashes: block, Timeout: time.Minute})
		c.must(err)
		if page, hit := lease.Page(0, 0); hit {
			if (workload.Content{}).Check(page.Bytes(), firstPageOf(ns, block[0])) >= 0 {
				c.t.Fatalf("block %s has wrong contents", block[0].Short())
			}
			c.must(page.Close())
			hits++
		}
		c.must(lease.Release(c.t.Context()))
	}
	return hits
}

// discardClusterState makes a stopped node forget its cluster.
func (c *sessionCluster) discardClusterState(node int) {
	data := filepath.Join(c.Nodes[node].Config.Dir, "data")
	c.must(os.Remove(filepath.Join(data, "cluster.json")))
	c.must(os.RemoveAll(filepath.Join(data, "directory")))
}

// rejoin starts a stopped node as a new member of the cluster that the node seed has started.
func (c *sessionCluster) rejoin(node, seed int) {
	c.discardClusterState(node)
	cfg := &c.Nodes[node].Config
	cfg.Args = slices.DeleteFunc(cfg.Args, func(arg string) bool { return arg == "--bootstrap" })
	cfg.SetFlags("--join", c.Nodes[seed].Daemon.ReadyField("peers"))
	c.must(c.start(node))
}

// adoptFencedEpoch waits for the higher epoch that a restore or a recovery gives every session.
func (c *sessionCluster) adoptFencedEpoch() {
	before := c.epoch
	for node := range c.Nodes {
		a := c.admin(node)
		testutil.EventuallyWithin(c.t, repairTimeout, "the sessions have a new epoch", func() bool {
			sessions, _, err := a.Sessions(c.t.Context(), client.SessionFilter{})
			if err != nil || len(sessions) == 0 {
				return false
			}
			c.epoch = sessions[0].Epoch
			return c.epoch > before
		})
	}
}

// checkOwners checks that every replica lists each session with its original owner, the expected
// epoch and all of its blocks.
func (c *sessionCluster) checkOwners() {
	for node := range c.Nodes {
		a := c.admin(node)
		var sessions []*kvtierv1.SessionInfo
		testutil.EventuallyWithin(c.t, repairTimeout, "the list of sessions", func() bool {
			var err error
			sessions, _, err = a.Sessions(c.t.Context(), client.SessionFilter{})
			return err == nil
		})

		var got, want []string
		for _, s := range sessions {
			got = append(got, fmt.Sprint(s.Session, " ", s.OwnerName, " ", s.Epoch, " ", s.Blocks))
		}
		for i, chain := range c.chains {
			name := harness.NodeName(i) // of both the session and its owner
			want = append(want, fmt.Sprint(name, " ", name, " ", c.epoch, " ", len(chain)))
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			c.t.Fatalf("%s lists sessions (name, owner, epoch, blocks) %q, want %q", harness.NodeName(node), got, want)
		}
	}
}
