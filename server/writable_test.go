package server_test

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
)

// openExtents opens a tenant's extents for writing, as only the node's user can.
func (n testNode) openExtents(t *testing.T, tenant string) (files []*os.File) {
	t.Helper()
	mapper := n.RAM().NewMapper(tenant)
	defer mapper.Close()

	extents, _ := mapper.Update()
	for _, e := range extents {
		f := must(os.OpenFile(fmt.Sprintf("/proc/self/fd/%d", e.FD), os.O_RDWR, 0))
		t.Cleanup(func() { f.Close() })
		files = append(files, f)
	}
	return files
}

// hasWriteSeal stores a page for a tenant, and reports whether the kernel protects it.
func (n testNode) hasWriteSeal(t *testing.T, tenant, token string) bool {
	t.Helper()
	engine := n.attachRaw(t, token, &kvtierv1.Hello{})
	ns := engine.register(4096, onePart)
	testutil.Eventually(t, "the page is stored", func() bool {
		return engine.put(ns, blockHashes(0, 1))[0] == byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_COMMITTED)
	})
	slot := engine.decodeSlots(engine.fetch(ns, blockHashes(0, 1), 0).GetSlots())[0]

	if err := unix.Mprotect(engine.awaitExtent(uint32(slot.Extent)).Bytes(), unix.PROT_WRITE); err == nil {
		t.Error("an engine that has not asked for a writable descriptor can make its mapping writable")
	}
	_, err := n.openExtents(t, tenant)[0].WriteAt([]byte{1}, int64(slot.Offset))
	return err != nil
}

func TestWriteSealFollowsTheSettings(t *testing.T) {
	t.Parallel()
	for _, sealAll := range []bool{false, true} {
		open, tenants := servertest.Config(t), twoTenantsConfig(t)
		open.SealMemory, tenants.SealMemory = sealAll, sealAll
		tenants.Tenants[0].WritableMemory = true
		n := startNode(t, tenants)

		// A new tenant gets its setting at once, and an existing one after a restart.
		const tokenC = "the-token-of-the-new-tenant"
		err := n.reload(func(cfg *config.Config) {
			cfg.Tenants[1].WritableMemory = true
			cfg.Tenants = append(cfg.Tenants,
				config.Tenant{Name: "c", Tokens: []config.Token{{Secret: tokenC}}, WritableMemory: true})
		})
		if restart := n.NeedsRestart(); err != nil || !slices.Contains(restart, "writable-memory") {
			t.Errorf("reload: %v, and %q need a restart; want writable-memory", err, restart)
		}

		got := []bool{
			startNode(t, open).hasWriteSeal(t, "default", ""),
			n.hasWriteSeal(t, "a", tokenA), n.hasWriteSeal(t, "b", tokenB), n.hasWriteSeal(t, "c", tokenC),
		}
		if want := []bool{sealAll, sealAll, true, sealAll}; !slices.Equal(got, want) {
			t.Errorf("seal-memory %t: default, a, b and c have the write seal: %v, want %v", sealAll, got, want)
		}
	}
}

const damagedPageBytes = 8192

// damageRAM changes a byte in the first page of every other block. For the rest, it punches holes in that
// page and in the generation table of its extent.
func (n testNode) damageRAM(t *testing.T, hashes []paging.BlockHash) {
	t.Helper()
	for _, f := range n.openExtents(t, "default") {
		memory := must(io.ReadAll(f))
		for i, hash := range hashes {
			switch at := int64(bytes.Index(memory, expectedPage(damagedPageBytes, hash, 0))); {
			case at < 0:
			case i%2 == 0:
				must(f.WriteAt([]byte{^memory[at+9]}, at+9))
			default:
				for _, offset := range []int64{0, at} {
					const punch = unix.FALLOC_FL_PUNCH_HOLE | unix.FALLOC_FL_KEEP_SIZE
					if err := unix.Fallocate(int(f.Fd()), punch, offset, paging.UnitBytes); err != nil {
						t.Fatal(err)
					}
				}
			}
		}
	}
}

// Pages that were changed in RAM miss once they come from a peer or a disk, and both stay in use.
func TestChangedPagesStayInRAM(t *testing.T) {
	t.Parallel()
	cfg := clusterConfig(t, "")
	cfg.FlushAfter = time.Hour
	first := startNode(t, cfg)
	second := startNode(t, clusterConfig(t, first.PeerAddr()))
	local, remote := first.client(t, client.Config{}), second.client(t, client.Config{})
	ns := must(local.RegisterNamespace(t.Context(), testNamespace(damagedPageBytes, twoParts)))
	must(remote.RegisterNamespace(t.Context(), testNamespace(damagedPageBytes, twoParts)))

	const blocks = 4
	forPeer, forDisk, intact := blockHashes(0, blocks), blockHashes(100, blocks), blockHashes(200, blocks)
	for _, hashes := range [][]paging.BlockHash{forPeer, forDisk, intact} {
		write(t, local, ns, hashes)
	}
	first.damageRAM(t, forPeer)
	first.damageRAM(t, forDisk)
	testutil.Eventually(t, "the blocks are only on disk", func() bool {
		must(local.Demote(t.Context(), ns, slices.Concat(forDisk, intact), client.TierRAM))
		return first.Metrics().RAM.Pages == blocks*twoParts
	})

	testutil.Eventually(t, "the peer has asked for the changed pages", func() bool {
		return fetchPrefix(t, remote, ns, forPeer, twoParts) != 0 || second.Metrics().Cluster.Transport.PagesCorrupt > 0
	})
	for i := range blocks {
		if fetchPrefix(
			t,
			remote,
			ns,
			forPeer[i:i+1],
			twoParts,
		)+fetchPrefix(
			t,
			local,
			ns,
			forDisk[i:i+1],
			twoParts,
		) > 0 {
			t.Errorf("changed block %d was a hit", i)
		}
	}
	if got := first.Metrics().Hierarchy.CorruptPages; got < blocks {
		t.Errorf("%d corrupt pages were found, want at least %d", got, blocks)
	}
	testutil.Eventually(t, "the peer reads the intact blocks from the disk",
		func() bool { return fetchPrefix(t, remote, ns, intact, twoParts) == blocks })
}

func testStoreRejectsChangedPages(t *testing.T, s *testStore) {
	n := s.start(t, func(cfg *config.Config) { cfg.FlushAfter = time.Hour })
	ns, hashes := n.register(t, "m", damagedPageBytes), blockHashes(0, 4)
	write(t, n.c, ns, hashes)
	n.damageRAM(t, hashes)
	must(n.c.Retain(t.Context(), ns, hashes, client.Retention{Priority: 1}))
	n.awaitStored(t, ns, hashes)
	n.stop(t)

	n = s.start(t, inEpoch(2))
	n.expectHits(t, n.register(t, "m", damagedPageBytes), hashes, 0)
}
