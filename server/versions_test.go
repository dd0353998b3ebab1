package server_test

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/node/datadir"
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

	readFiles := func() map[string]string {
		files := map[string]string{}
		for _, name := range must(filepath.Glob(filepath.Join(cfg.Dir, "*"))) {
			content, _ := os.ReadFile(name) // only the name of a directory counts
			files[name] = string(content)
		}
		return files
	}
	before := readFiles()
	_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
	expectVersionError(t, err, tooOld)
	if after := readFiles(); !errors.Is(err, paging.ErrIncompatible) || !maps.Equal(before, after) {
		t.Errorf("got %v, and the files %v; want %v", err, after, before)
	}
}
