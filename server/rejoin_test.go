package server_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/datadir"
	"github.com/kvtier/kvtier/server/servertest"
)

// stopAndStallDirectory stops a node, and keeps its next start from reading its directory until resume is called.
func (n testNode) stopAndStallDirectory(t *testing.T) (resume func()) {
	t.Helper()
	path := filepath.Join(n.Config.Dir, datadir.RaftDir, "log", "manifest.json")
	if err := errors.Join(n.Stop(), os.Rename(path, path+".real"), syscall.Mkfifo(path, 0o600)); err != nil {
		t.Fatal(err)
	}

	pipe := must(os.OpenFile(path, os.O_RDWR, 0))
	t.Cleanup(func() { pipe.Close() })
	return func() {
		must(pipe.Write(must(os.ReadFile(path + ".real"))))
		if err := errors.Join(os.Rename(path+".real", path), pipe.Close()); err != nil {
			t.Error(err)
		}
	}
}

func (n testNode) awaitReady(t *testing.T) {
	t.Helper()
	testutil.Eventually(t, "the node is ready", func() bool { return n.Monitor().NotReady() == "" })
}

func TestLocalHitsWhileTheDirectoryLoads(t *testing.T) {
	t.Parallel()
	peer := startNode(t, clusterConfig(t, ""))
	peer.connectTwoModelEngine(t)
	node := startNode(t, clusterConfig(t, peer.PeerAddr()))
	engine, hashes := node.connectTwoModelEngine(t), blockHashes(0, 4)
	writeDurably(t, engine.Client, engine.purged, hashes)
	writeDurably(t, engine.Client, engine.kept, hashes)
	node.awaitReady(t)

	resume := node.stopAndStallDirectory(t)
	mustPurge(t, peer.adminClient(t))
	node = startNode(t, node.Config)
	engine = node.connectTwoModelEngine(t)
	hits := func(ns paging.NamespaceID) int {
		return must(engine.Lookup(t.Context(), ns, hashes, paging.PartSet{})).UsableBlocks
	}
	purged, kept := hits(engine.purged), fetchPrefix(t, engine.Client, engine.kept, hashes, onePart)
	if purged != 0 || kept != 4 {
		t.Errorf("%d purged and %d other blocks hit, want 0 and 4", purged, kept)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	_, err := engine.OpenSession(ctx, client.SessionOptions{Name: "s", Namespace: engine.kept})
	if err == nil || node.Monitor().NotReady() == "" || must(node.adminClient(t).Health(t.Context())).Healthy {
		t.Error("sessions, readiness or health did not wait for the directory")
	}

	must(peer.adminClient(t).Purge(t.Context(), paging.Selector{Model: "kept"}))
	testutil.Eventually(t, "a later purge arrives", func() bool { return hits(engine.kept) == 0 })
	resume()
	node.awaitReady(t)
}

func TestNodeThatMayLackAPurgeWaitsForItsDirectory(t *testing.T) {
	t.Parallel()
	for _, fault := range []string{"lost list", "peer without a quorum"} {
		t.Run(fault, func(t *testing.T) {
			t.Parallel()
			voter := startNode(t, clusterConfig(t, ""))
			node := startNeverVotingNode(t, "b", voter.PeerAddr())
			node.awaitReady(t)

			if fault == "lost list" {
				node.stopAndStallDirectory(t)
				path := filepath.Join(node.Config.Dir, datadir.PurgeFile)
				if err := os.WriteFile(path, []byte("?"), 0o600); err != nil {
					t.Fatal(err)
				}
			} else {
				voter.stopAndStallDirectory(t)
				voter.Config.Bootstrap, voter.Config.Join = false, node.PeerAddr()
				node = voter
			}

			ctx, cancel := context.WithTimeout(t.Context(), 4*time.Second)
			defer cancel()
			s, err := server.Open(ctx, node.Config, server.Options{Drivers: servertest.Drivers()})
			if err == nil {
				t.Error("the node started without its directory", s.Close())
			} else if !errors.Is(err, context.DeadlineExceeded) {
				t.Error(err)
			}
		})
	}
}
