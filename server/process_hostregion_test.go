//go:build e2e

package server_test

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/servertest"
)

// regionFileName identifies the engine's memory file among the node's descriptors.
const regionFileName = "kvtier-test-region"

// startRegionCopies registers a memory file as a region, which is engine memory that the node
// reads pages from. It then keeps the node copying until the process is
// killed.
func startRegionCopies(ctx context.Context, c *client.Client, ns paging.NamespaceID, hashes []paging.BlockHash) error {
	f, err := os.CreateTemp("/dev/shm", regionFileName)
	if err != nil {
		return err
	}
	if err := errors.Join(os.Remove(f.Name()), f.Truncate(int64(len(hashes)*enginePageBytes))); err != nil {
		return err
	}

	region, err := c.RegisterRegion(ctx, client.RegionRequest{
		Namespace: ns,
		File:      f,
		Bytes:     int64(len(hashes) * enginePageBytes),
		Blocks:    len(hashes),
		Parts:     []client.RegionPart{{BlockStride: enginePageBytes}},
	})
	if err != nil {
		return err
	}

	blocks := make([]int, len(hashes))
	for i := range blocks {
		blocks[i] = i
	}

	// copyOnce stores the region's contents as new blocks.
	copyOnce := func(round int) error {
		reservation, err := c.Reserve(
			ctx,
			client.ReserveRequest{
				Namespace: ns,
				Hashes:    blockHashes(os.Getpid()<<20+round*len(hashes), len(hashes)),
				Region:    region,
				Blocks:    blocks,
			},
		)
		if err != nil {
			return err
		}
		defer reservation.Abort(ctx)
		_, err = reservation.Commit(ctx, client.CommitOptions{})
		return err
	}

	if err := copyOnce(0); err != nil {
		return err
	}

	go func() { // runs until the process is killed
		for round := 1; copyOnce(round) == nil; round++ {
		}
	}()
	return nil
}

// countRegionFDs counts this process's descriptors for the files that startRegionCopies creates.
func countRegionFDs(t *testing.T) (n int) {
	t.Helper()
	fds, err := os.ReadDir("/proc/self/fd")
	if err != nil {
		t.Fatal(err)
	}

	for _, fd := range fds {
		target, err := os.Readlink(filepath.Join("/proc/self/fd", fd.Name()))
		if err == nil && strings.Contains(target, regionFileName) {
			n++
		}
	}
	return n
}

// Killing an engine during a region copy frees all its resources, including its memory file.
func TestEngineKilledDuringRegionCopy(t *testing.T) {
	n := startNode(t, servertest.Config(t))
	for range testRounds(t, 5) {
		c := n.startEngine(t, "copying")
		if countRegionFDs(t) != 1 {
			t.Errorf("the node has %d descriptors of the engine's memory, want 1", countRegionFDs(t))
		}

		before := n.Metrics().Hierarchy.CommittedBlocks
		testutil.Eventually(t, "the node copies pages from the region",
			func() bool { return n.Metrics().Hierarchy.CommittedBlocks > before })
		c.signal(t, syscall.SIGKILL)
		testutil.Eventually(t, "all resources are released", func() bool {
			m := n.Metrics()
			return m.Attachments == 0 && m.OrphanedClients == 0 && m.Reservations == 0 &&
				m.Hierarchy.Reservations == 0 &&
				m.Hierarchy.LeasedBytes == 0 &&
				countRegionFDs(t) == 0
		})
	}
}
