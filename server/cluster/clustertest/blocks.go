package clustertest

import (
	"bytes"
	"context"
	"encoding/binary"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
)

// Chain returns count block hashes of a numbered chain, starting at position first.
func Chain(chain, first, count int) []paging.BlockHash {
	hashes := make([]paging.BlockHash, count)
	for i := range hashes {
		binary.LittleEndian.PutUint64(hashes[i][:], uint64(chain)<<32|uint64(first+i))
		hashes[i][31] = 1
	}
	return hashes
}

// Page returns the deterministic page contents that Read expects for a block.
func Page(ns paging.NamespaceID, hash paging.BlockHash) []byte {
	page := make([]byte, PageBytes)
	tiertest.FillPage(page, ns, binary.LittleEndian.Uint64(hash[:]))
	return page
}

// Write stores consecutive blocks in the default namespace, starting at chain position first.
// Blocks that exist on this node or do not fit are skipped.
func (n *Node) Write(hashes []paging.BlockHash, first int, contents func(paging.NamespaceID, paging.BlockHash) []byte) {
	n.env.T.Helper()
	n.Save(tier.ReserveRequest{Hashes: hashes, FirstBlock: first, Local: true}, contents)
}

// Save is like Write, with the blocks and options of req. All parts of a block get the same contents.
func (n *Node) Save(req tier.ReserveRequest, contents func(paging.NamespaceID, paging.BlockHash) []byte) {
	n.env.T.Helper()
	ctx := context.Background()
	for chunk := range slices.Chunk(req.Hashes, 256) {
		req.Namespace, req.Hashes, req.Deadline = n.env.NamespaceID, chunk, time.Now().Add(time.Minute)
		reservation, outcomes, _, err := n.Tiers.Reserve(ctx, req)
		req.FirstBlock, req.Parent = req.FirstBlock+len(chunk), paging.BlockHash{}
		if err != nil {
			n.env.T.Error(err)
			return
		}
		if reservation == nil {
			continue
		}

		var rows []tier.CommitRow
		for i, outcome := range outcomes {
			if outcome == paging.OutcomeReserved {
				pages := slices.Repeat([][]byte{contents(req.Namespace, chunk[i])}, max(req.Parts.Len(), 1))
				rows = append(rows, tier.CommitRow{Row: i, Src: pages})
			}
		}

		if _, err := reservation.Commit(ctx, rows, tier.CommitOptions{}); err != nil {
			n.env.T.Error(err)
		}
		reservation.Abort()
	}
}

// Pin fetches a chain prefix from the default namespace. The caller must release the result.
func (n *Node) Pin(hashes []paging.BlockHash) *tier.PinnedPages {
	n.env.T.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	pinned, err := n.Tiers.Fetch(ctx, tier.FetchRequest{Namespace: n.env.NamespaceID, Hashes: hashes})
	if err != nil {
		n.env.T.Fatal(err)
	}
	return pinned
}

// Read fetches a chain prefix from anywhere in the cluster, compares every page with Page, and
// returns the length of the prefix.
func (n *Node) Read(hashes []paging.BlockHash) int {
	n.env.T.Helper()
	if len(hashes) == 0 {
		return 0
	}

	pinned := n.Pin(hashes)
	defer pinned.Release()

	for row := range pinned.UsableBlocks {
		if got := pinned.Page(row, 0); got != nil && !bytes.Equal(got, Page(n.env.NamespaceID, hashes[row])) {
			n.env.T.Errorf("node %d: block %d has wrong bytes", n.Index, row)
		}
	}
	return pinned.UsableBlocks
}

// ReadLocal is like Read, but stops at the first block that the node does not hold itself.
func (n *Node) ReadLocal(hashes []paging.BlockHash) int {
	n.env.T.Helper()
	held, _, err := n.Tiers.StoredParts(n.env.NamespaceID, hashes, paging.PartSet{})
	if err != nil {
		n.env.T.Fatal(err)
	}
	if i := slices.Index(held, paging.PartSet{}); i >= 0 {
		hashes = hashes[:i]
	}
	return n.Read(hashes)
}
