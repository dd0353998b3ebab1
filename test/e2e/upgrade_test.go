//go:build e2e && upgrade

package e2e

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// upgradeDir has the programs and Python packages that "make test-upgrade" provides.
var upgradeDir = os.Getenv("KVTIER_UPGRADE")

// build is one of the programs in upgradeDir.
type build struct {
	program string
	version release.Version
}

var (
	currentBuild = build{filepath.Join(upgradeDir, "current"), release.Current}

	// nextBuild imitates a release; see test/overlay/next.go.
	nextBuild = build{filepath.Join(upgradeDir, "next"), release.Current + 1}
)

// upgradeBuilds returns two builds of adjacent releases. The older one is that of internal/release/released-commit,
// or the working tree's while that release is unsupported.
func upgradeBuilds(t *testing.T) (older, newer build) {
	if upgradeDir == "" {
		t.Fatal("KVTIER_UPGRADE is not set; run make test-upgrade")
	}
	text, err := os.ReadFile(filepath.Join(upgradeDir, "released-version"))
	if errors.Is(err, fs.ErrNotExist) {
		return currentBuild, nextBuild
	} else if err != nil {
		t.Fatal(err)
	}

	version, err := strconv.ParseUint(string(text), 0, 16)
	if err != nil {
		t.Fatal(err)
	}
	released := build{filepath.Join(upgradeDir, "released"), release.Version(version)}
	if released.version == currentBuild.version {
		return released, nextBuild
	}
	return released, currentBuild
}

// upgradeCluster is a loaded cluster with disks, sessions and a bucket.
type upgradeCluster struct {
	*rolloutCluster
	older, newer build
	engines      []*steadyEngine
	pythons      []*pythonClient
	stopLoad     func()

	bucket    string
	archiveNS paging.NamespaceID
	archived  []paging.BlockHash // blocks that only the bucket has
}

// startUpgradeCluster starts the older build. bucket is a directory, or empty for no object store.
func startUpgradeCluster(t *testing.T, subnet int, older, newer build, bucket string) *upgradeCluster {
	u := &upgradeCluster{older: older, newer: newer, bucket: bucket}
	cfg := harness.NodeConfig{Program: older.program, NVMe: 256 << 20}
	if bucket != "" {
		cfg.Args = []string{
			"--object-store", "file://" + bucket, "--object-store-size", "1GiB",
			"--object-store-upload", "written", "--object-store-poll", "1s",
		}
	}
	u.rolloutCluster = startRolloutClusterOf(t, subnet, cfg)
	u.openSessions() // these stay idle, so no client can restore them

	for i := range u.Nodes {
		e := &steadyEngine{t: t, node: i}
		e.client, e.ns = u.connect(i)
		t.Cleanup(func() { _ = e.client.Close() })

		var err error
		u.archiveNS, err = e.client.RegisterNamespace(t.Context(), workload.NewNamespace("archive", 16, 4<<10))
		u.must(err)
		options := client.SessionOptions{Name: harness.NodeName(i), Namespace: e.ns}
		e.session, err = e.client.OpenSession(t.Context(), options)
		u.must(err)
		u.engines = append(u.engines, e)
	}

	ctx, cancel := context.WithCancel(t.Context())
	var load sync.WaitGroup
	for i, e := range u.engines {
		load.Go(func() { e.run(ctx, u.engines[(i+1)%rolloutNodes]) })
	}
	u.stopLoad = func() {
		cancel()
		load.Wait()
	}
	t.Cleanup(u.stopLoad)

	u.must(u.awaitService())
	return u
}

// awaitService waits until all nodes are ready and have no problem, and each engine has made progress. It fails
// at once if a node has met something that it cannot read.
func (u *upgradeCluster) awaitService() (err error) {
	var commitsBefore, hitsBefore [rolloutNodes]int
	for i, e := range u.engines {
		durable, hits := e.progress()
		commitsBefore[i], hitsBefore[i] = len(durable), hits
	}

	for deadline := time.Now().Add(repairTimeout); time.Now().Before(deadline); time.Sleep(200 * time.Millisecond) {
		err = nil
		for i, e := range u.engines {
			for line := range strings.Lines(u.Nodes[i].Daemon.LogTail()) {
				if strings.Contains(line, "upgrade this node") {
					return fmt.Errorf("%s: %s", harness.NodeName(i), line)
				}
			}

			durable, hits := e.progress()
			if len(durable) < commitsBefore[i]+10 || hits == hitsBefore[i] {
				err = fmt.Errorf("engine %d is stuck at %d commits and %d remote hits", i, len(durable), hits)
			} else if s, statusErr := u.Status(u.t.Context(), i); statusErr != nil {
				err = statusErr
			} else if len(s.Problems) > 0 || u.httpStatus(i, "/readyz") != http.StatusOK {
				err = fmt.Errorf("%s is %s: %q", harness.NodeName(i), s.State, s.Problems)
			}
		}
		if err == nil {
			return u.awaitPythonClients()
		}
	}
	return err
}

// replace restarts a node with another build, and checks that it has kept its blocks.
func (u *upgradeCluster) replace(node int, with build) error {
	u.t.Logf("restarting %s with %v", harness.NodeName(node), with.version)
	if err := harness.StopDaemon(u.t.Context(), u.Nodes[node].Daemon); err != nil {
		return err
	}
	u.Nodes[node].Config.Program = with.program
	if err := u.start(node); err != nil {
		return err
	}
	if err := u.awaitService(); err != nil {
		return err
	}
	return u.engines[node].checkDurable()
}

// roll replaces every node, and calls whileMixed once only the leader is left. With the leader last, each build
// leads the other in one direction.
func (u *upgradeCluster) roll(to build, whileMixed func()) error {
	leader := u.awaitHealthy()
	for i := range u.Nodes {
		node := (leader + 1 + i) % rolloutNodes
		if node == leader {
			whileMixed()
		}
		if err := u.replace(node, to); err != nil {
			return err
		}
	}
	return nil
}

// packs counts the finished packs of archived blocks whose format matches a pattern.
func (u *upgradeCluster) packs(format string) int {
	names, err := filepath.Glob(fmt.Sprintf("%s/packs/*/*-%x-*/*-v%s-*/*", u.bucket, u.archiveNS[:], format))
	u.must(err)
	return len(slices.DeleteFunc(names, func(name string) bool { return strings.HasSuffix(name, ".tmp") }))
}

// checkBucket has each node upload a block, and then read all that were ever uploaded, while no node has them.
func (u *upgradeCluster) checkBucket() {
	for _, e := range u.engines {
		hash := workload.TraceBlock(uint64(len(u.archived)))
		u.archived = append(u.archived, hash)
		if !e.commit(u.archiveNS, hash) {
			u.t.Fatal("cannot commit a block for the bucket")
		}
	}
	testutil.Eventually(u.t, "the uploads", func() bool { return u.packs("*") >= len(u.archived) })

	// After a listing of the bucket, a node rests ten times as long, which is minutes on a busy machine.
	for _, reader := range u.engines {
		testutil.EventuallyWithin(u.t, 3*repairTimeout, "hits in the bucket", func() bool {
			for _, e := range u.engines {
				e.drop(u.archiveNS, u.archived)
			}
			return reader.read(u.archiveNS, u.archived)[client.TierRemote] == len(u.archived)
		})
	}
}

// expectEverywhere runs a command of each build against each node.
func (u *upgradeCluster) expectEverywhere(succeeds bool, want string, args ...string) {
	u.t.Helper()
	for _, b := range []build{u.older, u.newer} {
		for _, node := range u.Nodes {
			u.expectCLIOf(b.program, succeeds, want, append(args, "--socket", node.Daemon.Socket())...)
		}
	}
}

// checkAt checks the bucket and the commands, and that the cluster has a version.
func (u *upgradeCluster) checkAt(version release.Version) {
	u.checkBucket()
	u.expectEverywhere(cliSucceeds, "3 of 3 healthy", "health", "--wait")
	u.expectEverywhere(cliSucceeds, "cluster version "+version.String(), "status")
	u.expectEverywhere(cliSucceeds, "s0-0", "sessions")
}

// newCommands counts the kinds of the overlay's commands that a replica has applied.
func (u *upgradeCluster) newCommands(node int) int {
	records, err := u.admin(node).Audit(u.t.Context(), time.Time{}, 1000)
	u.must(err)
	kinds := map[string]bool{}
	for _, r := range records {
		if r.Requester == "next release" {
			kinds[r.Action] = true
		}
	}
	return len(kinds)
}

// checksumFiles returns the checksum of each file in a node's data directory.
func (u *upgradeCluster) checksumFiles(node int) map[string]uint32 {
	sums := map[string]uint32{}
	root := filepath.Join(u.Nodes[node].Config.Dir, "data")
	u.must(filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		sums[path] = crc32.ChecksumIEEE(content)
		return err
	}))
	return sums
}

// tooNew is how the older build refuses the data of the newer one.
func (u *upgradeCluster) tooNew() string {
	return fmt.Sprintf("is at version %v, which kvtier %v cannot use", u.newer.version, u.older.version)
}

func TestUpgradeRollBackAndFinalize(t *testing.T) {
	t.Parallel()
	older, newer := upgradeBuilds(t)
	u := startUpgradeCluster(t, 10, older, newer, t.TempDir())
	u.startPythonClients()
	u.must(u.awaitPythonClients())
	for _, to := range []build{u.newer, u.older, u.newer} {
		u.must(u.roll(to, func() {
			u.expectEverywhere(cliFails, u.older.version.String(), "cluster", "finalize")
			u.checkAt(u.older.version)
		}))
		for i := range u.Nodes {
			if u.newCommands(i) > 0 {
				t.Fatalf("%s has applied a new command before the finalization", harness.NodeName(i))
			}
		}
	}

	u.expectCLIOn(0, cliSucceeds, "is not finalized", "status")
	u.expectCLIOn(0, cliSucceeds, "raised the cluster version", "cluster", "finalize")
	for i := range u.Nodes {
		testutil.Eventually(t, "the new version", func() bool {
			s, err := u.Status(t.Context(), i)
			return err == nil && s.ClusterVersion == u.newer.version.String()
		})
	}
	u.checkAt(u.newer.version)

	// The way back is closed, and trying it does no harm.
	u.must(harness.StopDaemon(t.Context(), u.Nodes[0].Daemon))
	before := u.checksumFiles(0)
	if err := u.replace(0, u.older); !strings.Contains(fmt.Sprint(err), u.tooNew()) {
		t.Fatalf("a rollback after the finalization: got %v, want %q", err, u.tooNew())
	}
	if after := u.checksumFiles(0); !maps.Equal(before, after) {
		t.Errorf("the refused rollback has changed the files from %v to %v", before, after)
	}

	// The disks and the logs now have both formats.
	for i := range u.Nodes {
		u.must(u.replace(i, u.newer))
	}
	if u.newer == nextBuild {
		format := fmt.Sprint(int(u.newer.version))
		disk, err := os.ReadFile(filepath.Join(u.Nodes[0].Config.Dir, "data", "nvme", "FORMAT"))
		u.must(err)
		commands, packs := u.newCommands(0), u.packs(format)
		if commands != 2 || packs == 0 || !strings.Contains(string(disk), format) {
			t.Errorf("a new format is unused: %d kinds of commands, %d packs, disk %q", commands, packs, disk)
		}
	}

	u.stopLoad()
	for i, e := range u.engines {
		u.must(e.checkDurable())
		u.must(e.finish())
		u.acknowledged[harness.NodeName(i)] = e.chain
		t.Logf("engine %d: %d durable blocks, %d remote hits, %d appends", i, len(e.durable), e.peerHits, len(e.chain))
	}
	for _, p := range u.pythons {
		u.acknowledged[p.name] = p.finish()
		t.Logf("%s: %d rounds", p.name, p.rounds)
	}
	u.checkSessions()
}

// The runbook's loop for nodes without disks keeps the sessions in both directions, whichever releases lead and drain.
func TestUpgradeOfFullNodesWithoutDisks(t *testing.T) {
	older, newer := upgradeBuilds(t)
	b := startBusyCluster(t, 14, older.program)
	for _, to := range []build{newer, older, newer} {
		b.runLoop(to.program)
	}
	b.expectCLIOn(0, cliSucceeds, "", "cluster", "finalize")
	b.finish()
}

// failAt makes each node use a failpoint from its next start.
func (u *upgradeCluster) failAt(failpoint string) {
	for _, node := range u.Nodes {
		node.Config.Env = []string{"KVTIER_FAILPOINTS=" + failpoint}
	}
}

// The negative control: each new format breaks the upgrade or the rollback if it bypasses the gate.
func TestUpgradeFailsWithoutTheGate(t *testing.T) {
	t.Parallel()
	for i, format := range []string{"command", "disk", "bucket"} {
		t.Run(format, func(t *testing.T) {
			u := startUpgradeCluster(t, 11+i, currentBuild, nextBuild, t.TempDir())
			u.failAt("ungated-" + format)

			err := u.roll(u.newer, func() {})
			if err == nil {
				err = u.roll(u.older, func() {})
			}
			want := map[string]string{
				"command": "unknown directory command",
				"disk":    "FORMAT " + u.tooNew(),
				"bucket":  "the object " + u.tooNew(),
			}[format]
			if !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		})
	}
}
