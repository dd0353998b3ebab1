package server_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// These tests check that tenants get fair shares of a node's memory, even if one of them is
// hostile. Memory moves between tenants in extents (shared memory allocations). To move one, the
// node recalls it: it asks the current tenant's engines to unmap it.

// tenantPageBytes is the page size of a tenantClient.
const tenantPageBytes = 64 << 10

// tokenOf returns the token of a tenant of configWithQuotas.
func tokenOf(tenant int) string { return fmt.Sprintf("the-token-of-tenant-%d", tenant) }

// configWithQuotas returns the configuration of a node with one tenant per RAM quota, named t0, t1
// and so on. A quota of 0 means a fair share.
func configWithQuotas(t testing.TB, ram units.Size, quotas ...units.Size) config.Config {
	t.Helper()
	cfg := servertest.Config(t)
	cfg.RAMBytes, cfg.StagingBytes = ram, 0
	for i, quota := range quotas {
		cfg.Tenants = append(cfg.Tenants,
			config.Tenant{Name: fmt.Sprint("t", i), Tokens: []config.Token{{Secret: tokenOf(i)}}, RAMBytes: quota})
	}
	return cfg
}

// tenantClient is a client of one tenant, with a registered namespace.
type tenantClient struct {
	*client.Client
	ns paging.NamespaceID
}

// tenantClient connects as the tenant with the given index in configWithQuotas.
func (n testNode) tenantClient(t testing.TB, tenant int, cfg client.Config) tenantClient {
	t.Helper()
	cfg.Token = tokenOf(tenant)
	c := n.client(t, cfg)
	ns, err := c.RegisterNamespace(t.Context(), testNamespace(tenantPageBytes, onePart))
	if err != nil {
		t.Fatal(err)
	}
	return tenantClient{c, ns}
}

// fetchAndVerify verifies the leading blocks that are cached, and returns their number.
func (c tenantClient) fetchAndVerify(t testing.TB, hashes []paging.BlockHash) int {
	t.Helper()
	l, err := c.Fetch(t.Context(), client.FetchRequest{Namespace: c.ns, Hashes: hashes, Timeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	checkLease(t, l, hashes, onePart)
	return l.UsableBlocks
}

// tenantUsage returns the bytes that a tenant holds in RAM and in HBM.
func (n testNode) tenantUsage(tenant int) (ram, hbm int64) {
	for _, u := range n.Hierarchy().Tenants() {
		if u.Tenant == fmt.Sprint("t", tenant) {
			return u.RAMBytes, u.DeviceBytes
		}
	}
	return 0, 0
}

// Every one of 50 tenants can store blocks, even if the first takes all it can and never unmaps it.
func TestFiftyTenantsCanStore(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	for _, quota := range []units.Size{0, 8 << 20} {
		t.Run(fmt.Sprint("quota ", quota), func(t *testing.T) {
			quotas := make([]units.Size, 50)
			for i := range quotas {
				quotas[i] = quota
			}
			n := startNode(t, configWithQuotas(t, 512<<20, quotas...))

			// The first tenant writes as much as it can, and ignores recalls.
			greedy := n.attachRaw(t, tokenOf(0), &kvtierv1.Hello{StagingBytes: 16 << 20})
			greedyNS := greedy.register(1<<20, onePart)
			testutil.Eventually(t, "all extents exist", func() bool { return !n.Metrics().RAM.Growing })
			for first := 0; first < 400; first += 8 {
				if r := greedy.reserve(greedyNS, blockHashes(first, 8), time.Minute); len(r.GetReservation()) > 0 {
					greedy.commit(r.GetReservation())
				}
			}
			if ram, _ := n.tenantUsage(0); quota == 0 && ram < 200<<20 {
				t.Fatalf("test is ineffective: the first tenant took only %d bytes", ram)
			}

			for tenant := 1; tenant < len(quotas); tenant++ {
				c := n.tenantClient(t, tenant, client.Config{})
				hashes := blockHashes(0, 4)
				write(t, c.Client, c.ns, hashes)
				if got := c.fetchAndVerify(t, hashes); got != len(hashes) {
					t.Errorf("tenant %d reads %d of %d blocks", tenant, got, len(hashes))
				}
			}
		})
	}
}

// A node refuses to start if a tier is too small to guarantee all quotas.
func TestImpossibleGuaranteesAreRefused(t *testing.T) {
	t.Parallel()
	for name, configure := range map[string]func(*config.Config){
		"RAM": func(c *config.Config) { c.Tenants[0].RAMBytes, c.Tenants[1].RAMBytes = 16<<20, 16<<20 },
		"HBM": func(c *config.Config) {
			c.HBMBytes, c.Tenants[0].HBMBytes, c.Tenants[1].HBMBytes = 16<<20, 9<<20, 9<<20
		},
		"NVMe": func(c *config.Config) {
			c.Dir, c.NVMeBytes, c.Tenants[0].NVMeBytes, c.Tenants[1].NVMeBytes = t.TempDir(), 64<<20, 40<<20, 40<<20
		},
	} {
		cfg := configWithQuotas(t, 32<<20, 0, 0)
		configure(&cfg)
		_, err := server.Open(t.Context(), cfg, server.Options{Drivers: servertest.Drivers()})
		if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), name+" tier: cannot guarantee") {
			t.Errorf("%s: got %v, want a refusal", name, err)
		}
	}
}

// Two equally active tenants converge on equal shares. Both stay attached, so memory can move only
// when a client unmaps it.
func TestEqualTenantsGetEqualShares(t *testing.T) {
	t.Parallel()
	cfg := configWithQuotas(t, 32<<20, 0, 0)
	cfg.HBMBytes = 16 << 20
	n := startNode(t, cfg)

	nextBlock := 0
	writeAndFetch := func(c tenantClient) {
		hashes := blockHashes(nextBlock, 8)
		nextBlock += len(hashes)
		write(t, c.Client, c.ns, hashes)
		l, err := c.Fetch(t.Context(),
			client.FetchRequest{Namespace: c.ns, Hashes: hashes, TargetTier: client.TierHBM, Timeout: time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		checkLease(t, l, hashes, onePart)
	}

	first := n.tenantClient(t, 0, client.Config{DevicePool: true})
	testutil.Eventually(t, "the first tenant has most of the memory", func() bool {
		writeAndFetch(first)
		ram, hbm := n.tenantUsage(0)
		return ram >= 19<<20 && hbm >= 12<<20
	})

	second := n.tenantClient(t, 1, client.Config{DevicePool: true})
	testutil.Eventually(t, "the shares are equal", func() bool {
		writeAndFetch(first)
		writeAndFetch(second)
		ram0, hbm0 := n.tenantUsage(0)
		ram1, hbm1 := n.tenantUsage(1)
		return min(ram0, ram1) >= 10<<20 && min(hbm0, hbm1) >= 6<<20
	})
}

// A hostile tenant lowers another tenant's hit count by less than 1%. The victim's working set is
// twice its quota, so any memory taken from it would cost hits.
func TestHostileTenantBarelyChangesHitRate(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	const quotaBlocks, requests = 128, 1200
	countHits := func(attack bool) (hits int) {
		cfg := configWithQuotas(t, 32<<20, quotaBlocks*tenantPageBytes, 0)
		cfg.Policy = "lru" // its choices do not depend on the clock
		n := startNode(t, cfg)
		victim := n.tenantClient(t, 0, client.Config{})

		// The attacker starts first, mixes page sizes, keeps its leases and never unmaps.
		attackStep := func(int) {}
		if attack {
			e := n.attachRaw(t, tokenOf(1), &kvtierv1.Hello{StagingBytes: 1 << 40})
			namespaces := [][]byte{e.register(4096, onePart), e.register(200<<10, onePart), e.register(1<<20, onePart)}
			attackStep = func(i int) {
				ns, hashes := namespaces[i%len(namespaces)], blockHashes(2*i, 2)
				if r := e.reserve(ns, hashes, time.Minute); len(r.GetReservation()) > 0 {
					e.commit(r.GetReservation())
				}
				if i%7 == 0 {
					e.fetch(ns, hashes, time.Minute)
				}
			}
			for i := range 100 {
				attackStep(requests + i)
			}
		}

		// The victim reads blocks with a skewed distribution, and stores those that miss.
		r := rand.New(rand.NewPCG(1, 2))
		for i := range requests {
			block := blockHashes(min(r.IntN(2*quotaBlocks), r.IntN(2*quotaBlocks)), 1)
			if victim.fetchAndVerify(t, block) == 1 {
				hits++
			} else {
				write(t, victim.Client, victim.ns, block)
			}
			if i%8 == 0 {
				attackStep(i / 8)
			}
		}
		return hits
	}

	alone, attacked := countHits(false), countHits(true)
	t.Logf("hits in %d requests: %d alone, %d under attack", requests, alone, attacked)
	if alone < requests/2 || alone > requests*3/4 {
		t.Fatalf("test is ineffective: %d hits do not depend on the cache size", alone)
	}
	if attacked*100 <= alone*99 {
		t.Errorf("the attack lowered the hits from %d to %d", alone, attacked)
	}
}

// One tenant cannot exhaust the node's memory with the bookkeeping for its leases.
func TestTenantCannotTakeAllRecords(t *testing.T) {
	t.Parallel()
	n := startNode(t, configWithQuotas(t, 32<<20, 0, 0))
	hostile := n.attachRaw(t, tokenOf(0), &kvtierv1.Hello{})
	ns := hostile.register(4096, 16)
	hostile.put(ns, blockHashes(0, 1))

	// Although only one block hits, each lease keeps a table of 65,536 slots (4,096 blocks of 16
	// parts) in memory.
	request := &kvtierv1.FetchRequest{
		NamespaceId: ns,
		BlockHashes: packHashes(blockHashes(0, 4096)),
		Mode:        kvtierv1.FetchMode_FETCH_MODE_SET,
	}
	var err error
	for leases := 0; err == nil; leases++ {
		if leases > 32 {
			t.Fatal("a tenant holds 100 MB of lease records on a node with 32 MiB")
		}
		_, err = hostile.callFetch(request)
	}
	if !errors.Is(kvstatus.Err(err), paging.ErrUnavailable) {
		t.Fatalf("fetch beyond the tenant's share: got %v, want ErrUnavailable", err)
	}

	other := n.tenantClient(t, 1, client.Config{})
	write(t, other.Client, other.ns, blockHashes(0, 4))
	if got := other.fetchAndVerify(t, blockHashes(0, 4)); got != 4 {
		t.Errorf("the other tenant reads %d of 4 blocks", got)
	}
}

// The node recalls memory from each of two tenants in turn, while both read their pages in shared
// memory. Every read must be correct.
func TestRecallUnderLoad(t *testing.T) {
	t.Parallel()
	n := startNode(t, configWithQuotas(t, 16<<20, 0, 0))
	var tenants sync.WaitGroup
	for tenant := range 2 {
		c := n.tenantClient(t, tenant, client.Config{})
		tenants.Go(func() {
			for round := range 4 {
				all := blockHashes(1000*round+tenant*500, 160)
				for first := 0; first < len(all); first += 8 {
					write(t, c.Client, c.ns, all[first:first+8])
					c.fetchAndVerify(t, all[first:first+8])
				}
				if _, err := c.Drop(t.Context(), c.ns, all); err != nil {
					t.Error(err)
				}
			}
		})
	}
	tenants.Wait()
}
