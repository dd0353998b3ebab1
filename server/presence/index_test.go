package presence

import (
	"log/slog"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/objectstore"
	storebucket "github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/ram"
)

// The Python client's tests compare the contents of tables with the node's lookups. These tests
// check when a table may be used.

const unusable = -1

// open returns an index in which the given tenants have asked for their tables.
func open(t *testing.T, h *tier.Hierarchy, ref *cluster.Ref, indexBytes int64, tenants ...string) *Index {
	t.Helper()
	x := New(Config{
		Hierarchy: h, Cluster: ref, Accounts: auth.NewAccounts(nil, 0), IndexBytes: indexBytes,
		Rebuilt: func(string) {}, Logger: slog.New(slog.DiscardHandler),
	})
	t.Cleanup(x.Close)
	for _, name := range tenants {
		if _, err := x.Extent(name, 0); err != nil {
			t.Fatal(err)
		}
	}
	return x
}

// entries returns the number of entries that a reader would find in a tenant's table, or unusable.
func entries(x *Index, name string) (count int) {
	t := x.tenantNamed(name)
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.table == nil || t.table.header[headerVersion].Load() == 0 {
		return unusable
	}
	for i := range len(t.table.buckets) * bucketSlots {
		if t.table.buckets[i/bucketSlots][i%bucketSlots].Load() != 0 {
			count++
		}
	}
	return count
}

// expect lets the background work finish, and then checks a tenant's entries.
func expect(t *testing.T, when string, x *Index, name string, want int) {
	t.Helper()
	time.Sleep(2 * time.Second)
	if got := entries(x, name); got != want {
		t.Errorf("%s: tenant %q has %d entries, want %d", when, name, got, want)
	}
}

func startCluster(t *testing.T, nodes int, configure func(*cluster.Config)) *clustertest.Cluster[*clustertest.Node] {
	t.Helper()
	tc := clustertest.New[*clustertest.Node](t)
	tc.Start(nodes, func(n *clustertest.Node) *clustertest.Node {
		n.NewServices = func(cfg *cluster.Config) ([]clustertest.Service, func() error) {
			configure(cfg)
			return nil, nil
		}
		return n
	})
	tc.WaitReady()
	return tc
}

func TestTableHasOnlyItsTenantsClaimsAndIsUnusableDuringAPull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var x *Index
		duringPull := 0
		tc := startCluster(t, 2, func(cfg *cluster.Config) {
			cfg.OnPull = func(tenant string) func() {
				resume := x.Suspend(tenant)
				return func() {
					duringPull = entries(x, tenant)
					resume()
				}
			}
		})
		source, target := tc.Nodes[0], tc.Nodes[1]
		hashes := clustertest.Chain(1, 0, 100)
		source.Write(hashes[:10], 0, clustertest.Page)

		var ref cluster.Ref
		x = open(t, target.Tiers, &ref, 1<<20, "t", "other")
		expect(t, "before joining", x, "t", unusable)
		ref.Set(target.Cluster)
		expect(t, "after joining", x, "t", 1) // one run
		source.Write(hashes, 0, clustertest.Page)
		expect(t, "after more claims", x, "t", 4)

		if _, err := target.Cluster.PullFrom(t.Context(), source.ID, tc.Namespace, 0, hashes[:5]); err != nil {
			t.Fatal(err)
		}
		if duringPull != unusable {
			t.Errorf("the table was usable during a pull, with %d entries", duringPull)
		}
		expect(t, "after the pull", x, "t", 9)
		expect(t, "at the end", x, "other", 0)
	})
}

// Neither tenant needs to register a namespace on this node for one to get a table.
func TestTableIsWithheldWhileAnotherTenantHasItsTag(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const spy, victim = "t7493", "t10251"
		tc := clustertest.New[*clustertest.Node](t)
		tc.Namespace.Tenant = victim
		tc.NamespaceID = tc.Namespace.ID()
		tc.Start(2, func(n *clustertest.Node) *clustertest.Node { return n })
		tc.WaitReady()
		source, target := tc.Nodes[0], tc.Nodes[1]
		propose := func(c *kvtierv1.DirectoryCommand) {
			if _, err := source.Cluster.Directory().Propose(t.Context(), c); err != nil {
				t.Fatal(err)
			}
		}

		var ref cluster.Ref
		ref.Set(target.Cluster)
		x := open(t, target.Tiers, &ref, 1<<20, spy)
		propose(dirstate.PutNamespaceCommand(tc.Namespace))
		source.Write(clustertest.Chain(1, 0, 10), 0, clustertest.Page)
		expect(t, "with a shared tag", x, spy, unusable)

		// The table then lists the run, as it does when a claim arrives before its namespace.
		propose(&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RemoveNamespace{
			RemoveNamespace: &kvtierv1.RemoveNamespace{NamespaceId: tc.NamespaceID[:]},
		}})
		expect(t, "without the other tenant", x, spy, 1)

		propose(dirstate.PutNamespaceCommand(tc.Namespace))
		source.Write(clustertest.Chain(2, 0, 10), 0, clustertest.Page)
		expect(t, "with a shared tag again", x, spy, unusable)

		// A hostile reader ignores the header.
		own := x.tenantNamed(spy)
		own.update(func() {
			for i := range len(own.table.buckets) * bucketSlots {
				if own.table.buckets[i/bucketSlots][i%bucketSlots].Load() != 0 {
					t.Error("the table lists a run of the other tenant")
				}
			}
		})
	})
}

func TestSpillsDoNotSuspendTheTable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tc := startCluster(t, 2, func(cfg *cluster.Config) {
			cfg.SpillBandwidth = 1 << 30
			cfg.OnPull = func(string) func() {
				t.Error("the table was suspended")
				return func() {}
			}
		})
		source, target, hashes := tc.Nodes[0], tc.Nodes[1], clustertest.Chain(1, 0, 2)
		source.Write(hashes, 0, clustertest.Page)
		target.Write(hashes[:1], 0, clustertest.Page)

		_, err := source.Cluster.Peer(target.ID).OfferBlocks(t.Context(), &kvtierv1.OfferBlocksRequest{
			Namespace: paging.EncodeNamespace(tc.Namespace), Parts: paging.PartsOf(0).Words(),
			Kind:   kvtierv1.OfferKind_OFFER_KIND_SPILL,
			Blocks: []*kvtierv1.OfferedBlock{{BlockHash: hashes[1][:], ParentHash: hashes[0][:], Position: 1}},
		})
		if got := target.ReadLocal(hashes); got != 2 || err != nil {
			t.Errorf("%d of 2 blocks arrived: %v", got, err)
		}
	})
}

func TestTableBeyondTheBudgetIsUnusableUntilItsBlocksFit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tc := startCluster(t, 1, func(*cluster.Config) {})
		node, hashes := tc.Nodes[0], clustertest.Chain(1, 0, 600)
		x := open(t, node.Tiers, nil, budgetDivisor*paging.UnitBytes, "t") // 376 slots
		expect(t, "at first", x, "t", 0)

		node.Write(hashes, 0, clustertest.Page)
		expect(t, "after the overflow", x, "t", unusable)

		if _, err := node.Tiers.Drop(tc.NamespaceID, hashes[100:]); err != nil {
			t.Fatal(err)
		}
		time.Sleep(retryInterval)
		expect(t, "after dropping blocks", x, "t", 100)
	})
}

func TestTableIsSizedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const blocks = 1000
		tc := startCluster(t, 2, func(*cluster.Config) {})
		for i := range blocks {
			tc.Nodes[0].Write(clustertest.Chain(i, 0, 1), 0, clustertest.Page)
		}
		time.Sleep(time.Second)

		// The blocks are local on one node, and remote runs on the other.
		for _, node := range tc.Nodes {
			var ref cluster.Ref
			ref.Set(node.Cluster)
			x := open(t, node.Tiers, &ref, budgetDivisor*initialDivisor*paging.UnitBytes, "t")
			expect(t, "at first", x, "t", blocks)
			if tables := x.tenantNamed("t").id; tables != 1 {
				t.Errorf("node %d filled %d tables", node.Index, tables)
			}
		}
	})
}

func TestFullFilterIsRebuiltOnlyIfThatMakesRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tc := startCluster(t, 2, func(*cluster.Config) {})
		var ref cluster.Ref
		ref.Set(tc.Nodes[1].Cluster)
		x := open(t, tc.Nodes[1].Tiers, &ref, budgetDivisor*paging.UnitBytes, "t") // filters about 400 blocks
		header := func(word int) uint64 { return x.tenantNamed("t").table.header[word].Load() }

		for seed := range 20 {
			hashes := clustertest.Chain(seed, 0, 64)
			tc.Nodes[0].Write(hashes, 0, clustertest.Page)
			expect(t, "with one chain", x, "t", 2)
			if header(headerFilterFull) != 0 {
				t.Fatalf("the filter is full of dropped blocks after %d chains", seed)
			}
			if _, err := tc.Nodes[0].Tiers.Drop(tc.NamespaceID, hashes); err != nil {
				t.Fatal(err)
			}
		}

		tc.Nodes[0].Write(clustertest.Chain(20, 0, 640), 0, clustertest.Page)
		expect(t, "with too many blocks", x, "t", 20)
		version := header(headerVersion)
		tc.Nodes[0].Write(clustertest.Chain(21, 0, 64), 0, clustertest.Page)
		expect(t, "with even more", x, "t", 22)
		if full, now := header(headerFilterFull), header(headerVersion); full != 1 || now != version {
			t.Errorf("got full = %d in version %d, want 1 in version %d", full, now, version)
		}
	})
}

func TestTableIsUnusableWhileADiskIsLoading(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		arena, err := ram.Open(t.Context(),
			ram.Config{BudgetBytes: 1 << 20, ExtentBytes: 1 << 20, StagingBytes: -1, MaxPageBytes: paging.UnitBytes})
		if err != nil {
			t.Fatal(err)
		}
		h, err := tier.Open(t.Context(), tier.Config{Arena: arena, Disks: []tier.Disk{{BudgetBytes: 1 << 20}}})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _, _ = h.Close(t.Context()), arena.Close() })

		x := open(t, h, nil, 1<<20, "t")
		expect(t, "while loading", x, "t", unusable)
		h.DetachDisk(0)
		expect(t, "afterwards", x, "t", 0)
	})
}

func TestBlocksOnlyOnDiskAreListed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tc := startCluster(t, 1, func(*cluster.Config) {})
		node, hashes := tc.Nodes[0], clustertest.Chain(1, 0, 10)
		node.Write(hashes, 0, clustertest.Page)
		if _, err := node.Tiers.Demote(tc.NamespaceID, hashes, paging.TierRAM); err != nil {
			t.Fatal(err)
		}

		expect(t, "after the demotion", open(t, node.Tiers, nil, 1<<20, "t"), "t", len(hashes))
		if pages := node.RAM.Usage().Pages; pages != 0 {
			t.Errorf("%d pages are still in RAM", pages)
		}
	})
}

// A state that was loaded from a snapshot has no watcher, and has not reported its claims.
func TestTableIsRebuiltForAnotherDirectoryState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := startCluster(t, 1, func(*cluster.Config) {}).Nodes[0]
		var ref cluster.Ref
		ref.Set(node.Cluster)
		x := open(t, node.Tiers, &ref, 1<<20, "t")
		expect(t, "at first", x, "t", 0)

		// Leave an entry that only a rebuild removes.
		time.Sleep(pollInterval / 2)
		synctest.Wait()
		x.tenantNamed("t").SetBlock(tier.Presence{All: paging.PartsOf(0), Stored: paging.PartsOf(0)})
		node.Cluster.Directory().Read(func(s *dirstate.State) { s.WatchClaims(nil) })

		// Applying a command takes the write lock, which orders that call before the index's next one.
		tick := &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_Tick{Tick: &kvtierv1.Tick{}}}
		if _, err := node.Cluster.Directory().Propose(t.Context(), tick); err != nil {
			t.Fatal(err)
		}
		expect(t, "in the new state", x, "t", 0)
	})
}

func TestRebuildListsTheObjectStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tc := startCluster(t, 1, func(*cluster.Config) {})
		node, hashes := tc.Nodes[0], clustertest.Chain(1, 0, 1)
		dir, err := storebucket.Open("file://" + t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		store := objectstore.New(objectstore.Config{
			Bucket: dir, BudgetBytes: 1 << 20, Epoch: 1, Requests: 1, MaxPacks: 100,
			PollInterval: time.Second, StallTimeout: time.Second, Logger: slog.New(slog.DiscardHandler),
		})
		store.Connect(objectstore.Node{
			ID: node.ID, Hierarchy: node.Tiers,
			Purges: func() paging.PurgeList { return nil }, AdoptPurges: func(paging.PurgeList) {},
			Changed: func(ids.BlockKey) {},
		})
		var running sync.WaitGroup
		running.Go(func() { store.Run(t.Context()) })
		t.Cleanup(running.Wait)

		node.Write(hashes, 0, clustertest.Page)
		node.ReadLocal(hashes)
		tc.Eventually(time.Minute, "the upload", func() bool { return store.Status().GetPacks() == 1 })
		if _, err := node.Tiers.Drop(tc.NamespaceID, hashes); err != nil {
			t.Fatal(err)
		}

		x := New(Config{
			Hierarchy: node.Tiers, ObjectStore: store, Accounts: auth.NewAccounts(nil, 0), IndexBytes: 1 << 20,
			Rebuilt: func(string) {}, Logger: slog.New(slog.DiscardHandler),
		})
		defer x.Close()
		if _, err := x.Extent("t", 0); err != nil {
			t.Fatal(err)
		}
		expect(t, "with one pack", x, "t", 1)
	})
}
