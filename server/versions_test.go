package server_test

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/servertest"
)

// expectVersionError checks that err names this release and another.
func expectVersionError(t *testing.T, err error, other release.Version) {
	t.Helper()
	for _, v := range []release.Version{release.Current, other} {
		if !strings.Contains(fmt.Sprint(err), " "+v.String()) {
			t.Errorf("got %v, want an error that names %v", err, v)
		}
	}
}

func TestOnlyAdjacentClientsAreServed(t *testing.T) {
	t.Parallel()
	node := startNode(t, servertest.Config(t))
	call := func(client release.Version) error {
		agent := release.Range{Oldest: max(client, 1) - 1, Newest: client}.UserAgent()
		conn := must(grpc.NewClient("unix:"+node.Socket(),
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUserAgent(agent)))
		defer conn.Close()
		_, err := kvtierv1.NewAdminServiceClient(conn).GetStatus(t.Context(), &kvtierv1.GetStatusRequest{})
		return err
	}

	if err := errors.Join(call(release.Previous), call(release.Current+1)); err != nil {
		t.Error(err)
	}
	for _, client := range []release.Version{release.Previous - 1, release.Current + 2} {
		expectVersionError(t, call(client), client)
	}
}

func TestFinalizedUpgradeCannotBeRolledBack(t *testing.T) {
	t.Parallel()
	const next = release.Current + 1
	cfg := clusterConfig(t, "")
	node := startNode(t, cfg)
	awaitHealthy(t, node.adminClient(t), 1)
	if r := must(node.adminClient(t).FinalizeUpgrade(t.Context())); r.Version != r.PreviousVersion {
		t.Errorf("a new cluster had to be finalized: %v", r)
	}
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}

	// The other nodes have been finalized without this one.
	newer := must(peer.OpenMux(peer.MuxConfig{
		ID: ids.NodeID{1}, Listen: "127.0.0.1:0", Reserve: func(string) string { return "" },
		Versions: func() release.Range { return release.Range{Oldest: next, Newest: next} },
	}))
	defer newer.Close()
	cfg.Bootstrap, cfg.Join = false, newer.Addr().String()
	_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
	expectVersionError(t, err, next)

	// This node has been finalized too, and has a file that only the next release knows.
	dir := must(datadir.Open(cfg.Dir))
	if saved := dir.Gate().Saved(); saved != release.Current {
		t.Errorf("the node has saved version %v", saved)
	}
	if err := errors.Join(dir.Gate().Raise(next), os.WriteFile(dir.Path("new"), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	dir.Close()

	identity := func() string { return string(must(os.ReadFile(filepath.Join(cfg.Dir, datadir.IdentityFile)))) }
	before := identity()
	_, err = server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
	expectVersionError(t, err, next)
	if !errors.Is(err, paging.ErrIncompatible) || identity() != before {
		t.Errorf("got %v, and the identity %s; want %s", err, identity(), before)
	}
}

// writeTree creates files below root, and returns a function that checks that nothing there has changed since.
func writeTree(t *testing.T, root string, files map[string]string) (expectUnchanged func()) {
	t.Helper()
	for name, content := range files {
		path := filepath.Join(root, name)
		err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte(content), 0o600))
		if err != nil {
			t.Fatal(err)
		}
	}

	before := readTree(t, root)
	return func() {
		t.Helper()
		if after := readTree(t, root); !maps.Equal(before, after) {
			t.Errorf("the files have changed from %q to %q", before, after)
		}
	}
}

func TestSkippedReleaseIsRefusedWithoutChanges(t *testing.T) {
	t.Parallel()
	const tooOld = release.Previous - 1
	cfg := clusterConfig(t, "")
	dir := must(datadir.Open(cfg.Dir))
	must(dir.BumpIncarnation())
	if err := dir.Gate().Raise(tooOld); err != nil {
		t.Fatal(err)
	}
	dir.Close()

	defer writeTree(t, cfg.Dir, nil)()
	_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
	expectVersionError(t, err, tooOld)
	if !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("got %v, want ErrIncompatible", err)
	}
}

// beforeFirst is in each error about the data of a release that promised no compatibility. All that data has format 1.
const beforeFirst = "was written by a release before 0.6"

func TestDataDirectoryFromBeforeTheFirstReleaseIsRefused(t *testing.T) {
	t.Parallel()
	// A member that has never joined has no cluster version, so only its format shows its age.
	for name, clusterVersion := range map[string]int{"running node": 5, "member that has never joined": 0} {
		t.Run(name, func(t *testing.T) {
			cfg := clusterConfig(t, "")
			identity := map[string]any{
				"format": 1, "node": strings.Repeat("ab", 16), "incarnation": 3, "cluster_version": clusterVersion,
			}
			err := errors.Join(os.MkdirAll(cfg.Dir, 0o700),
				atomicfile.WriteJSON(filepath.Join(cfg.Dir, datadir.IdentityFile), identity))
			if err != nil {
				t.Fatal(err)
			}
			defer writeTree(t, cfg.Dir, map[string]string{"directory/log/1.wal": "entries", "unknown.json": "{}"})()

			_, err = server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
			text := fmt.Sprint(err)
			isExplained := strings.Contains(text, beforeFirst) && strings.Contains(text, "empty it")
			if !errors.Is(err, paging.ErrIncompatible) || !isExplained {
				t.Errorf("got %v, want ErrIncompatible with the cause and the fix", err)
			}
		})
	}
}

// The disk has another owner and an unreadable index, and either would make the node wipe a disk of its own format.
func TestDiskAndBucketFromBeforeTheFirstReleaseAreLeftAlone(t *testing.T) {
	t.Parallel()
	disk, bucket := t.TempDir(), t.TempDir()
	defer writeTree(t, disk, map[string]string{
		"FORMAT": "kvtier-nvme 1\n", "LOCK": "", "OWNER": "another\n",
		"index/CURRENT": "unreadable", "segments/0000000001.seg": "pages",
	})()
	defer writeTree(t, bucket, map[string]string{
		"kvtier.json": `{"format":1}`, "epochs/1-node-a": `{"format":1}`, "packs/a/b/1-v1-c/d": "pages",
	})()

	cfg := servertest.Config(t)
	cfg.Dir, cfg.NVMeDirs, cfg.NVMeBytes = t.TempDir(), []string{disk}, 64<<20
	cfg.ObjectStore, cfg.ObjectStoreBytes, cfg.ObjectStoreEpoch = "file://"+bucket, 64<<20, 2
	node := startNode(t, cfg)
	for _, fix := range []string{"empty the directory " + disk, "choose a new prefix"} {
		testutil.Eventually(t, "the advice to "+fix, func() bool {
			problems := must(node.adminClient(t).Status(t.Context())).GetProblems()
			return slices.ContainsFunc(problems, func(problem string) bool {
				return strings.Contains(problem, beforeFirst) && strings.Contains(problem, fix)
			})
		})
	}
	if err := node.Stop(); err != nil {
		t.Fatal(err)
	}
}
