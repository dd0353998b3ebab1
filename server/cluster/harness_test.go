package cluster_test

import (
	"context"
	"encoding/binary"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/runs"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/clustertest"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

func TestMain(m *testing.M) {
	testutil.TuneForFakeTime()
	goleak.VerifyTestMain(m)
}

const pageBytes = clustertest.PageBytes

// chain returns n block hashes of a test chain, starting at block first: chain(id, first, n).
// Chains with different IDs share no blocks.
var chain = clustertest.Chain

// testCluster is a cluster with two namespaces.
type testCluster struct {
	*clustertest.Cluster[*testNode]
	twoRankNamespace   *paging.Namespace // tensor-parallel: two parts, which different nodes write
	twoRankNamespaceID paging.NamespaceID
	disklessNodes      []int // have no disk, whatever DiskMiB is
}

// testNode adds this package's read and write helpers to a clustertest.Node.
type testNode struct {
	*clustertest.Node
	tc *testCluster
}

// startCluster starts a cluster without waiting for it to converge. configure may be nil.
func startCluster(t *testing.T, nodes int, configure func(*testCluster)) *testCluster {
	t.Helper()
	tc := &testCluster{Cluster: clustertest.New[*testNode](t), twoRankNamespace: tiertest.Namespace(2)}
	tc.twoRankNamespace.Tenant = tc.Namespace.Tenant // RAM has a single extent, which tenants cannot share
	tc.twoRankNamespace.Layout.TP = 2
	tc.twoRankNamespace.Layout.Parts = []paging.Part{
		{Name: "rank0", PageBytes: pageBytes, BlocksPerPage: 1},
		{Name: "rank1", PageBytes: pageBytes, BlocksPerPage: 1},
	}

	tc.twoRankNamespaceID = tc.twoRankNamespace.ID()
	tc.ExtraNamespaces = []*paging.Namespace{tc.twoRankNamespace}
	tc.RAMMiB = 1
	tc.DiskMiB = 4
	tc.TickTiers = true
	if configure != nil {
		configure(tc)
	}
	tc.Start(nodes, func(n *clustertest.Node) *testNode {
		if slices.Contains(tc.disklessNodes, n.Index) {
			n.Disk = tiertest.NewMap(0)
		}
		return &testNode{Node: n, tc: tc}
	})
	return tc
}

// withCluster runs a test against a converged cluster in fake time.
func withCluster(t *testing.T, nodes int, configure func(*testCluster), test func(t *testing.T, tc *testCluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		tc := startCluster(t, nodes, configure)
		tc.WaitReady()
		test(t, tc)
	})
}

// countListed returns how many blocks the node stores, and how many of those its replica lists for it.
func (node *testNode) countListed() (stored, listed int) {
	node.Tiers.ScanBlocks(func(b tier.BlockState) {
		stored++
		holders := node.Cluster.FindClaimants([]ids.BlockKey{ids.KeyOfBlock(b.ID)})[0].Up
		if slices.Contains(holders, dirstate.Holder{Node: node.ID, Parts: b.Parts.Union(b.Pageless)}) {
			listed++
		}
	})
	return stored, listed
}

// claimsOf returns a holder's claims in this node's directory replica, and the incarnation there.
func (node *testNode) claimsOf(holder *testNode) (claims map[ids.BlockKey]runs.Claim, incarnation ids.Incarnation) {
	claims = map[ids.BlockKey]runs.Claim{}
	node.Cluster.Directory().Read(func(s *dirstate.State) {
		record, _ := s.Node(holder.ID)
		incarnation = record.Incarnation
		for shard := range dirstate.Shards {
			s.ClaimsOf(holder.ID, shard, func(k ids.BlockKey) { claims[k] = s.ClaimOf(holder.ID, k) })
		}
	})
	return claims, incarnation
}

// claimDiff compares the blocks that holder stores with holder's claims (block location records) in
// this node's directory replica. It describes the first difference, or returns "".
func (node *testNode) claimDiff(holder *testNode) string {
	claims, incarnation := node.claimsOf(holder)
	claimed := 0
	for _, c := range claims {
		claimed += c.Run.Len()
	}

	own, _ := holder.claimsOf(holder)
	stored, listed := holder.countListed()
	if claimed != stored || listed != stored || incarnation != holder.Incarnation || !maps.Equal(claims, own) {
		return fmt.Sprintf("node %d's replica lists %d blocks of node %d in incarnation %d; "+
			"that node finds %d of its %d in incarnation %d",
			node.Index, claimed, holder.Index, incarnation, listed, stored, holder.Incarnation)
	}
	return ""
}

// repairPeriod bounds the directory's convergence time: an election, gossip and a reconciliation.
const repairPeriod = 20 * time.Second

// waitForClaims waits until every replica matches what the nodes hold.
func (tc *testCluster) waitForClaims() {
	tc.T.Helper()
	var lastDiff string
	start := time.Now()
	for {
		lastDiff = ""
		for _, node := range tc.Running() {
			for _, holder := range tc.Running() {
				if d := node.claimDiff(holder); d != "" {
					lastDiff = d
				}
			}
		}

		if lastDiff == "" {
			return
		}
		if time.Since(start) > repairPeriod {
			tc.T.Fatalf("claims did not converge within %v: %s", repairPeriod, lastDiff)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// page returns one writer's copy of a page. Each writer produces different, equally valid bytes.
func (tc *testCluster) page(ns paging.NamespaceID, hash paging.BlockHash, part, writer int) []byte {
	b := make([]byte, pageBytes)
	tiertest.FillPage(b, ns, pageNumber(hash, part, writer))
	return b
}

// pageNumber returns the seed of a page's contents. Its low four bits identify the writer.
func pageNumber(hash paging.BlockHash, part, writer int) uint64 {
	return binary.LittleEndian.Uint64(hash[:])<<8 | uint64(part)<<4 | uint64(writer)
}

// verifyPage checks that b is a complete copy from a single writer.
func (tc *testCluster) verifyPage(ns paging.NamespaceID, hash paging.BlockHash, part int, b []byte) error {
	if len(b) != pageBytes {
		return fmt.Errorf("the page has %d bytes, want %d", len(b), pageBytes)
	}
	writer := int(binary.LittleEndian.Uint64(b) & 15)
	if string(b) != string(tc.page(ns, hash, part, writer)) {
		return fmt.Errorf("wrong bytes of part %d of block %s", part, hash.Short())
	}
	return nil
}

// put writes the given parts of blocks, the first of which is at position first of its chain. It
// returns how many of the blocks the node now holds, or 0 if the node is down.
func (node *testNode) put(ns paging.NamespaceID, hashes []paging.BlockHash, first int, parts paging.PartSet) int {
	tiers, release, ok := node.Acquire()
	if !ok {
		return 0
	}
	defer release()

	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	req := tier.ReserveRequest{
		Namespace:  ns,
		Hashes:     hashes,
		FirstBlock: first,
		Parts:      parts,
		Local:      true,
		Deadline:   time.Now().Add(time.Minute),
	}
	reservation, outcomes, _, err := tiers.Reserve(ctx, req)
	storedBlocks := 0
	for _, outcome := range outcomes {
		if outcome == paging.OutcomeExists {
			storedBlocks++
		}
	}
	if err != nil || reservation == nil {
		return storedBlocks
	}
	defer reservation.Abort()

	// Commit the reserved blocks. A part that the node already has needs no data.
	var rows []tier.CommitRow
	for i, outcome := range outcomes {
		if outcome != paging.OutcomeReserved {
			continue
		}

		r := tier.CommitRow{Row: i}
		for part := range 2 {
			if !parts.Has(part) {
				continue
			}
			var b []byte
			if reservation.Parts(i).Has(part) {
				b = node.tc.page(ns, hashes[i], part, node.Index)
			}
			r.Src = append(r.Src, b)
		}
		rows = append(rows, r)
	}

	got, err := reservation.Commit(ctx, rows, tier.CommitOptions{})
	if err != nil {
		return storedBlocks
	}

	for _, outcome := range got {
		if outcome == paging.OutcomeCommitted || outcome == paging.OutcomeDuplicate ||
			outcome == paging.OutcomeDuplicateDivergent {
			storedBlocks++
		}
	}
	return storedBlocks
}

// fetchResult summarizes a fetch.
type fetchResult struct {
	usable int // length of the prefix that was fetched
	tiers  []paging.Tier
	misses []paging.MissRange
	took   time.Duration
}

// fetch fetches, verifies and releases blocks. It returns false if the node is down.
func (node *testNode) fetch(req tier.FetchRequest, timeout time.Duration) (fetchResult, bool) {
	tiers, release, ok := node.Acquire()
	if !ok {
		return fetchResult{}, false
	}
	defer release()

	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()

	start := time.Now()
	pinned, err := tiers.Fetch(ctx, req)
	took := time.Since(start)
	if err != nil {
		if node.IsUp() {
			node.tc.T.Errorf("a Fetch at node %d failed: %v", node.Index, err)
		}
		return fetchResult{}, false
	}
	defer pinned.Release()

	// Every returned page must be one writer's complete copy, with a matching checksum.
	for row := range pinned.Tiers {
		col := 0
		for part := range 2 {
			if !pinned.Parts.Has(part) {
				continue
			}
			if b := pinned.Page(row, col); b != nil {
				if err := node.tc.verifyPage(req.Namespace, req.Hashes[row], part, b); err != nil {
					node.tc.T.Errorf("node %d, row %d: %v", node.Index, row, err)
				}
				if slot := pinned.Slots[row*pinned.Columns+col]; slot.Checksum != paging.Checksum(b) {
					node.tc.T.Errorf("node %d, row %d: the slot's checksum does not match its page", node.Index, row)
				}
			}
			col++
		}
	}
	return fetchResult{pinned.UsableBlocks, pinned.Tiers, pinned.Misses, took}, true
}

// fetchablePrefix returns the length of the prefix that the node can fetch.
func (node *testNode) fetchablePrefix(ns paging.NamespaceID, hashes []paging.BlockHash) int {
	got, _ := node.fetch(tier.FetchRequest{Namespace: ns, Hashes: hashes}, 5*time.Second)
	return got.usable
}

// clusterWidePrefix returns the length of the prefix that the running nodes hold together, without borrowed
// copies, which their peers cannot find.
func (tc *testCluster) clusterWidePrefix(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	allParts paging.PartSet,
) int {
	parts := make([]paging.PartSet, len(hashes))
	for _, node := range tc.Running() {
		node.Tiers.ScanBlocks(func(b tier.BlockState) {
			if i := slices.Index(hashes, b.ID.Hash); i >= 0 && b.ID.Namespace == ns {
				parts[i] = parts[i].Union(b.Parts)
			}
		})
	}

	for i := range parts {
		if parts[i] != allParts {
			return i
		}
	}
	return len(hashes)
}

// pick returns a random element.
func pick[T any](r *rand.Rand, list []T) T { return list[r.IntN(len(list))] }
