package cluster_test

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// In these tests, a node's last tier holds 32 prompts.
const (
	promptBlocks = 16
	promptBytes  = promptBlocks * pageBytes
)

func withDisks(tc *testCluster) { tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = 1, 2, 1<<30 }

// withEachLastTier runs a test on nodes with disks, on nodes without, and on both kinds together.
func withEachLastTier(t *testing.T, nodes int, test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	t.Run("disk", func(t *testing.T) { withCluster(t, nodes, withDisks, test) })
	t.Run("ram", func(t *testing.T) {
		withCluster(t, nodes, func(tc *testCluster) { tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth = 2, 0, 1<<30 }, test)
	})
	for name, diskless := range map[string][]int{"ram beside disks": {0}, "disk beside ram": {1, 2, 3}} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, nodes, func(tc *testCluster) {
				tc.RAMMiB, tc.DiskMiB, tc.SpillBandwidth, tc.disklessNodes = 2, 2, 1<<30, diskless
			}, test)
		})
	}
}

// writePrompts writes the prompts [from, to) on each of nodes, one every 200 ms.
func writePrompts(from, to int, nodes ...*testNode) {
	for id := from; id < to; id++ {
		for _, node := range nodes {
			node.Write(chain(id, 0, promptBlocks), 0, clustertest.Page)
		}
		time.Sleep(200 * time.Millisecond)
	}
}

// storedPrompts counts the prompts in [from, to) that the nodes hold together.
func (tc *testCluster) storedPrompts(from, to int) (count int) {
	for id := from; id < to; id++ {
		if tc.clusterWidePrefix(tc.NamespaceID, chain(id, 0, promptBlocks), paging.PartsOf(0)) == promptBlocks {
			count++
		}
	}
	return count
}

func (node *testNode) spilledBytes() int64 { return node.Cluster.PoolMetrics().SpilledBytes }

func TestIdleNodesAddCapacity(t *testing.T) {
	testutil.SkipIfShort(t)
	withEachLastTier(t, 3, func(t *testing.T, tc *testCluster) {
		busy := tc.Nodes[0]
		writePrompts(0, 64, busy)
		for id := range 64 {
			if got := busy.Read(chain(id, 0, promptBlocks)); got != promptBlocks {
				t.Errorf("prompt %d: %d blocks hit", id, got)
			}
			time.Sleep(200 * time.Millisecond)
		}

		received := tc.Nodes[1].Cluster.PoolMetrics().ReceivedBytes + tc.Nodes[2].Cluster.PoolMetrics().ReceivedBytes
		if busy.spilledBytes() < 32*promptBytes || received < busy.spilledBytes() {
			t.Errorf("%d bytes were spilled and %d received", busy.spilledBytes(), received)
		}
	})
}

// writeWithSettings is writePrompts for blocks with the given settings, apart from their hash.
func writeWithSettings(from, to int, settings tier.BlockSettings, nodes ...*testNode) {
	for id := from; id < to; id++ {
		hashes := chain(id, 0, promptBlocks)
		all := slices.Repeat([]tier.BlockSettings{settings}, len(hashes))
		for i := range all {
			all[i].Hash = hashes[i]
		}
		for _, node := range nodes {
			node.Write(hashes, 0, clustertest.Page)
			if _, err := node.Tiers.MergeSettings(node.tc.NamespaceID, all); err != nil {
				node.tc.T.Fatal(err)
			}
		}
		time.Sleep(200 * time.Millisecond)
	}
}

func TestBlocksSpillWithTheirPriority(t *testing.T) {
	withEachLastTier(t, 3, func(t *testing.T, tc *testCluster) {
		retention := paging.Retention{Priority: 70, TTL: time.Hour, RefreshOnHit: true}
		writeWithSettings(0, 64, tier.BlockSettings{Retention: retention}, tc.Nodes[0])
		time.Sleep(time.Second) // for the last spill
		if got := tc.storedPrompts(0, 64); got != 64 {
			t.Errorf("%d of 64 prompts are left", got)
		}

		// A block is stored with its priority, which expires when it would have on the first node.
		retained := map[paging.BlockHash]bool{}
		for _, node := range tc.Nodes {
			var settings []tier.BlockSettings
			node.Tiers.ScanBlocks(func(b tier.BlockState) {
				found, _ := node.Tiers.Settings(tc.NamespaceID, []paging.BlockHash{b.ID.Hash})
				settings = append(settings, found...)
			})
			for _, s := range settings {
				retained[s.Hash] = true
				age := time.Duration(64-s.Hash[4]) * 200 * time.Millisecond // from the prompt's number
				if s.Retention != retention || s.Elapsed < age {
					t.Fatalf("node %d: got %+v for a block that was written over %v ago", node.Index, s, age)
				}
			}
		}
		if len(retained) != 64*promptBlocks {
			t.Errorf("%d of %d blocks have a priority", len(retained), 64*promptBlocks)
		}
	})
}

func TestSpillingIsRefused(t *testing.T) {
	drain := func(node *testNode) {
		command := &kvtierv1.SetNodeState{
			Node: node.ID[:], Incarnation: uint64(node.Incarnation), State: kvtierv1.NodeState_NODE_STATE_DRAINING,
		}
		result, err := node.Cluster.Directory().Propose(context.Background(),
			&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_SetNodeState{SetNodeState: command}})
		if err != nil || result != kvtierv1.DirectoryResult_DIRECTORY_RESULT_OK {
			node.tc.T.Fatal(result, err)
		}
	}

	for name, prepare := range map[string]func(source, target *testNode){
		"off on the source": func(source, _ *testNode) { source.Cluster.SetSpillBandwidth(0) },
		"off on the target": func(_, target *testNode) { target.Cluster.SetSpillBandwidth(0) },
		"draining source":   func(source, _ *testNode) { drain(source) },
		"draining target":   func(_, target *testNode) { drain(target) },
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, 2, withDisks, func(t *testing.T, tc *testCluster) {
				prepare(tc.Nodes[0], tc.Nodes[1])
				writePrompts(0, 48, tc.Nodes[0])
				if blocks := tc.Nodes[1].Tiers.Metrics().Blocks; blocks > 0 {
					t.Errorf("the target has %d blocks", blocks)
				}
			})
		})
	}
}

// No node could find blocks that the directory has no room to list.
func TestSpillNeedsRoomInTheDirectory(t *testing.T) {
	withCluster(t, 2, func(tc *testCluster) { withDisks(tc); tc.MaxClaims = 16 }, func(t *testing.T, tc *testCluster) {
		source, target := tc.Nodes[0], tc.Nodes[1]
		for id := range 48 {
			writePrompts(id, id+1, source)
			target.Write(chain(100+id, 0, 1), 0, clustertest.Page) // takes up its share of the claims
			time.Sleep(time.Second)
		}
		if m := source.Cluster.PoolMetrics(); m.RefusedBytes <= 4*m.SpilledBytes {
			t.Errorf("got %+v, want nearly all spills refused", m)
		}
	})
}

func TestSpillingKeepsToItsBandwidth(t *testing.T) {
	withCluster(t, 2, withDisks, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[0]
		source.Cluster.SetSpillBandwidth(promptBytes)
		writePrompts(0, 32, source)
		before := source.spilledBytes()
		writePrompts(32, 82, source) // ten seconds
		if got := source.spilledBytes() - before; got < 5*promptBytes || got > 11*promptBytes {
			t.Errorf("spilled %d bytes in 10 s at %d bytes per second", got, promptBytes)
		}
	})
}

// holdDiskReads makes the node's disk reads wait until release is called. It counts them in held.
func (node *testNode) holdDiskReads() (held *atomic.Int64, release func()) {
	held = new(atomic.Int64)
	released, release := context.WithCancel(context.Background())
	node.FaultyDisk.SetLoad(func(ctx context.Context, _ storage.Page) error {
		held.Add(1)
		select {
		case <-released.Done():
		case <-ctx.Done():
		}
		return ctx.Err()
	})
	return held, release
}

// writeUntil writes prompts until cond holds, and returns how many.
func (node *testNode) writeUntil(cond func() bool) (count int) {
	for ; !cond(); count++ {
		if count == 200 {
			node.tc.T.Fatal("the condition never held")
		}
		writePrompts(count, count+1, node)
	}
	return count
}

func TestWritesAndHitsDoNotWaitForASpill(t *testing.T) {
	withCluster(t, 2, withDisks, func(t *testing.T, tc *testCluster) {
		source := tc.Nodes[0]
		held, release := source.holdDiskReads()
		defer release()
		next := source.writeUntil(func() bool { return held.Load() > 0 })

		// Fake time passes only while every goroutine waits.
		start, spilled := time.Now(), source.spilledBytes()
		for id := next; id < next+64; id++ {
			source.Write(chain(id, 0, promptBlocks), 0, clustertest.Page)
			if got := source.Read(chain(id, 0, promptBlocks)); got != promptBlocks {
				t.Fatalf("prompt %d: %d blocks hit", id, got)
			}
		}
		if !time.Now().Equal(start) || source.spilledBytes() != spilled {
			t.Errorf("the engine waited for %v", time.Since(start))
		}
	})
}

func TestSpillsOverlapAtHighBandwidth(t *testing.T) {
	for _, gibPerSecond := range []int64{1, 2} {
		withCluster(t, 3, withDisks, func(t *testing.T, tc *testCluster) {
			// Victims in two namespaces need two offers.
			source, other := tc.Nodes[0], *tc.Namespace
			other.Salt = []byte("other")
			if _, err := source.Tiers.RegisterNamespace(&other); err != nil {
				t.Fatal(err)
			}
			source.Cluster.SetSpillBandwidth(0)
			for id := range 160 {
				tc.NamespaceID = []paging.NamespaceID{other.ID(), tc.Namespace.ID()}[id%2]
				source.Write(chain(id, 0, 4), 0, clustertest.Page)
				time.Sleep(50 * time.Millisecond)
			}

			// Let the pool's timer start the spills. A write could evict the victims before a peer has pinned them.
			time.Sleep(5 * time.Second)
			synctest.Wait()
			_, release := source.holdDiskReads()
			defer release()
			source.Cluster.SetSpillBandwidth(gibPerSecond << 30)
			for i := 0; i < 20 && source.Tiers.Metrics().PinnedSets < gibPerSecond; i++ {
				time.Sleep(100 * time.Millisecond)
			}
			time.Sleep(100 * time.Millisecond) // for any spill beyond the limit
			if got := source.Tiers.Metrics().PinnedSets; got != gibPerSecond {
				t.Errorf("%d spills run at %d GiB/s", got, gibPerSecond)
			}
		})
	}
}

// Whichever node applies a purge first, no page of a running spill is visible after it.
func TestPurgeDuringASpill(t *testing.T) {
	for first := range 2 {
		withCluster(t, 2, withDisks, func(t *testing.T, tc *testCluster) {
			held, release := tc.Nodes[0].holdDiskReads()
			tc.Nodes[0].writeUntil(func() bool { return held.Load() > 0 })

			for i, node := range []*testNode{tc.Nodes[first], tc.Nodes[1-first]} {
				node.Tiers.SetPurges(paging.PurgeList{{Generation: 1}})
				release()
				if i == 0 && first == 1 {
					writePrompts(200, 280, tc.Nodes[0]) // the source goes on offering the old generation
				}
				time.Sleep(5 * time.Second)
				node.Tiers.ScanBlocks(func(b tier.BlockState) {
					t.Fatalf("node %d purged first: node %d has block %s", first, node.Index, b.ID.Hash.Short())
				})
			}
		})
	}
}

func TestSpilledBlockMovesAgainOnlyAfterAHit(t *testing.T) {
	for _, isHit := range []bool{false, true} {
		withCluster(t, 3, withDisks, func(t *testing.T, tc *testCluster) {
			first, second, third := tc.Nodes[0], tc.Nodes[1], tc.Nodes[2]
			third.Cluster.SetSpillBandwidth(0)
			writePrompts(0, 48, first)
			time.Sleep(15 * time.Second)

			// Leave the second node with the only copies of what it has received.
			var received []paging.BlockHash
			second.Tiers.ScanBlocks(func(b tier.BlockState) { received = append(received, b.ID.Hash) })
			if isHit {
				hit := tier.FetchRequest{Namespace: tc.NamespaceID, Hashes: received}
				if err := second.Tiers.Touch(hit); err != nil {
					t.Fatal(err)
				}
			}
			first.Crash()
			third.Cluster.SetSpillBandwidth(1 << 30)

			// Prompts with a priority displace them. Count those that reach the third node at any time.
			moved := 0
			for id := 100; id < 132; id++ {
				writePrompts(id, id+1, second)
				retention := paging.Retention{Priority: 1}
				_, err := second.Tiers.Retain(tc.NamespaceID, chain(id, 0, promptBlocks), retention, tier.RetainReplace)
				if err != nil {
					t.Fatal(err)
				}
				third.Tiers.ScanBlocks(func(b tier.BlockState) {
					if b.ID.Hash[4] < 100 { // the prompt's number
						moved++
					}
				})
			}
			if len(received) == 0 || (moved > 0) != isHit {
				t.Errorf("hit: %v; of %d spilled blocks, the third node was seen with %d", isHit, len(received), moved)
			}
		})
	}
}

// Two nodes hold the same prompts, and then fill up at the same moments. Without spilling, they keep one
// copy of everything.
func TestDuplicatesGoBeforeLastCopies(t *testing.T) {
	withEachLastTier(t, 2, func(t *testing.T, tc *testCluster) {
		a, b := tc.Nodes[0], tc.Nodes[1]
		a.Cluster.SetSpillBandwidth(0)
		b.Cluster.SetSpillBandwidth(0)
		writePrompts(0, 4, a) // last copies, and the oldest
		writePrompts(4, 8, b)
		writePrompts(8, 32, a, b)
		for id := 32; id < 52; id += 2 {
			a.Write(chain(id, 0, promptBlocks), 0, clustertest.Page)
			writePrompts(id+1, id+2, b)
		}

		if got := tc.storedPrompts(0, 52); got != 52 {
			t.Errorf("%d of 52 prompts are left", got)
		}
		for _, node := range tc.Nodes {
			if m := node.Cluster.PoolMetrics(); m.DuplicateBytes < 6*promptBytes {
				t.Errorf("node %d: %+v", node.Index, m)
			}
		}
	})
}

// A drain that is told that a peer has its blocks must not lose them to that peer's earlier offer.
func TestDrainTakesBackDuplicates(t *testing.T) {
	withCluster(t, 2, withDisks, func(t *testing.T, tc *testCluster) {
		drained, other := tc.Nodes[0], tc.Nodes[1]
		other.Cluster.SetSpillBandwidth(0)
		writePrompts(0, 25, other)
		writePrompts(25, 27, drained, other)
		time.Sleep(5 * time.Second)
		writePrompts(27, 32, other)
		tc.Eventually(time.Minute, "the duplicates to be given up", func() bool {
			return other.Cluster.PoolMetrics().DuplicateBytes == 2*promptBytes
		})

		var blocks []cluster.Block
		drained.Tiers.ScanBlocks(func(b tier.BlockState) {
			blocks = append(blocks, cluster.Block{Hash: b.ID.Hash, Parts: b.Parts, Position: b.Position})
		})
		missing := make([]paging.PartSet, len(blocks))
		if err := drained.Cluster.UnflushedParts(t.Context(), other.ID, tc.Namespace, blocks, missing); err != nil {
			t.Fatal(err)
		}
		drained.Crash()

		writePrompts(32, 36, other)
		onDisk := 0
		other.Tiers.ScanBlocks(func(b tier.BlockState) {
			if prompt := b.ID.Hash[4]; (prompt == 25 || prompt == 26) && !b.Disk.IsEmpty() {
				onDisk++
			}
		})
		if onDisk != len(blocks) {
			t.Errorf("%d of the %d confirmed blocks are left on disk", onDisk, len(blocks))
		}
	})
}
