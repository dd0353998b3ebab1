//go:build e2e

package e2e

import (
	"errors"
	"os"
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

const promptBlocks = 16

// diskNode is a daemon with several disks, and a client that stores blocks of one page.
type diskNode struct {
	t      *testing.T
	cfg    harness.NodeConfig
	paths  []string // the directory of each disk
	daemon *harness.Daemon
	client *client.Client
	ns     paging.NamespaceID
	stored []paging.BlockHash // every block written so far
}

// startDiskNode starts a daemon with the given number of 64 MiB disks.
func startDiskNode(t *testing.T, disks int) *diskNode {
	testutil.SkipIfShort(t)
	n := &diskNode{t: t, cfg: harness.NodeConfig{
		Program: daemonBinary(t), Dir: clusterTempDir(t), RAM: 32 << 20, NVMe: 64 << 20,
		Args: []string{"--http-listen", "off"},
	}}
	for range disks {
		path := t.TempDir()
		n.must(os.Mkdir(filepath.Join(path, "lost+found"), 0o700))
		n.paths = append(n.paths, path)
		n.cfg.Args = append(n.cfg.Args, "--nvme-dir", path)
	}
	n.start()
	return n
}

func (n *diskNode) must(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

// start starts the daemon and connects a new client.
func (n *diskNode) start() {
	daemon, err := harness.StartDaemon(n.t.Context(), n.cfg)
	n.must(err)
	n.t.Cleanup(func() { _ = daemon.Kill() })

	c, err := client.Open(n.t.Context(), client.Config{
		Socket: daemon.Socket(), StallTimeout: time.Minute, CallTimeout: time.Minute, DialTimeout: time.Minute,
	})
	n.must(err)
	n.t.Cleanup(func() { _ = c.Close() })

	n.daemon, n.client = daemon, c
	n.ns, err = c.RegisterNamespace(n.t.Context(), workload.NewNamespace("disks", 16, 128<<10))
	n.must(err)
}

// stop closes the client and shuts the daemon down cleanly.
func (n *diskNode) stop() { n.must(errors.Join(n.client.Close(), n.daemon.Stop(n.t.Context()))) }

// pageID returns the ID of a block's only page.
func (n *diskNode) pageID(hash paging.BlockHash) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: n.ns, Hash: hash}}
}

// storePrompts durably writes new prompts of promptBlocks blocks each, and removes them from RAM.
func (n *diskNode) storePrompts(prompts int) {
	for range prompts {
		var hashes []paging.BlockHash
		for i := range promptBlocks {
			hashes = append(hashes, workload.TraceBlock(uint64(len(n.stored)+i)))
		}

		outcomes, err := n.client.WriteBlocks(n.t.Context(),
			client.ReserveRequest{Namespace: n.ns, Hashes: hashes, Timeout: time.Minute},
			client.CommitOptions{Durable: true},
			func(row, _ int, dst []byte) error { workload.Content{}.Fill(dst, n.pageID(hashes[row])); return nil })
		if err != nil ||
			slices.ContainsFunc(outcomes, func(o client.Outcome) bool { return o != client.OutcomeCommitted }) {
			n.t.Fatalf("durable write: %v, %v", outcomes, err)
		}

		_, err = n.client.Demote(n.t.Context(), n.ns, hashes, client.TierRAM)
		n.must(err)
		n.stored = append(n.stored, hashes...)
	}
}

// expectHits fetches and verifies each block, and fails the test unless exactly want of them hit.
// what labels the failure.
func (n *diskNode) expectHits(what string, hashes []paging.BlockHash, want uint64) {
	n.t.Helper()
	var hits uint64
	for block := range slices.Chunk(hashes, 1) {
		lease, err := n.client.Fetch(
			n.t.Context(),
			client.FetchRequest{Namespace: n.ns, Hashes: block, Timeout: time.Minute},
		)
		n.must(err)
		if page, hit := lease.Page(0, 0); hit {
			if (workload.Content{}).Check(page.Bytes(), n.pageID(block[0])) >= 0 {
				n.t.Fatalf("%s: wrong page", what)
			}
			n.must(page.Close())
		}
		hits += uint64(lease.UsableBlocks)
		n.must(lease.Release(n.t.Context()))
	}
	if hits != want {
		n.t.Fatalf("%s: %d hits, want %d\n%s", what, hits, want, n.daemon.LogTail())
	}
}

// disks returns the status of each disk.
func (n *diskNode) disks() []*kvtierv1.DiskStatus {
	a, err := admin.Open(client.Config{Socket: n.daemon.Socket()})
	n.must(err)
	defer a.Close()
	tiers, err := a.Tiers(n.t.Context())
	n.must(err)
	return tiers[len(tiers)-1].Disks
}

// awaitState waits until the disk with the given index is in state.
func (n *diskNode) awaitState(disk int, state string) {
	n.t.Helper()
	testutil.Eventually(n.t, n.paths[disk]+" is "+state, func() bool { return n.disks()[disk].State == state })
}

// Losing, resetting or unmounting one disk loses only the pages on that disk.
func TestAFailedDiskCostsOnlyItsOwnPages(t *testing.T) {
	n := startDiskNode(t, 4)
	n.storePrompts(16)
	before, original, remainingPages := n.disks(), n.stored, uint64(len(n.stored))
	if slices.ContainsFunc(before, func(d *kvtierv1.DiskStatus) bool { return d.Pages == 0 }) {
		t.Fatalf("a disk is unused: %+v", before)
	}

	// Disk 0 is removed under the running node, and later replaced by an empty one.
	testutil.Eventually(t, "the disk is deleted", func() bool { return os.RemoveAll(n.paths[0]) == nil })
	n.awaitState(0, "failed")
	remainingPages -= before[0].Pages
	n.expectHits("after disk 0 was removed", original, remainingPages)
	n.storePrompts(2)
	n.must(os.Mkdir(n.paths[0], 0o700)) // fails if the node has recreated the directory
	n.awaitState(0, "ready")

	// After a crash, disk 1 has lost its index and disk 2 is not mounted.
	n.must(n.daemon.Kill())
	n.must(os.RemoveAll(filepath.Join(n.paths[1], "index")))
	n.must(os.Rename(n.paths[2], n.paths[2]+".away"))
	n.start()
	if d := n.disks(); d[1].State != "ready" || d[1].Resets != 1 || d[2].State != "failed" || d[3].Resets != 0 {
		t.Fatalf("disks after the restart: %+v; want disk 1 reset, disk 2 failed and disk 3 untouched", d)
	}
	remainingPages -= before[1].Pages
	n.expectHits("with disk 1 reset and disk 2 missing", original, remainingPages-before[2].Pages)

	n.must(os.Rename(n.paths[2]+".away", n.paths[2])) // fails if the node has recreated the directory
	n.awaitState(2, "ready")
	n.expectHits("after disk 2 returned", original, remainingPages)

	// A node with a new identity resets all disks.
	n.stop()
	n.must(os.RemoveAll(filepath.Join(n.cfg.Dir, "data")))
	n.start()
	n.expectHits("after the node got a new identity", original, 0)
	n.storePrompts(1)
	n.stop()
}

// A node that restarts with smaller disks drops low-priority blocks first.
func TestShrinkingKeepsHighPriorityBlocks(t *testing.T) {
	n := startDiskNode(t, 2)
	n.storePrompts(40) // 80 MiB
	important := n.stored[:4*promptBlocks]
	_, err := n.client.Retain(t.Context(), n.ns, important, client.Retention{Priority: 100})
	n.must(err)
	n.stop()

	n.cfg.NVMe = 16 << 20
	n.start()
	n.expectHits("high-priority blocks", important, uint64(len(important)))
	n.expectHits("all blocks", n.stored, 256) // as many 128 KiB pages as fit on two 16 MiB disks
	if log := n.daemon.LogTail(); !strings.Contains(log, "dropped_blocks") {
		t.Errorf("the loss was not logged:\n%s", log)
	}
	n.stop()
}
