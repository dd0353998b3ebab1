//go:build e2e && upgrade

package e2e

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// steadyEngine loads one node through a single client and session, which it never reopens.
type steadyEngine struct {
	t       *testing.T
	node    int
	client  *client.Client
	ns      paging.NamespaceID
	session *client.Session
	chain   []paging.BlockHash // of the session; owned by run

	mu       sync.Mutex
	durable  []paging.BlockHash
	peerHits int
}

// run commits durable blocks, reads those of another engine and extends the session, until ctx ends. Calls fail
// while a node restarts.
func (e *steadyEngine) run(ctx context.Context, other *steadyEngine) {
	for i := uint64(0); ctx.Err() == nil; i++ {
		hash := workload.TraceBlock(uint64(e.node)<<32 | i)
		isCommitted := e.commit(e.ns, hash)

		theirs, _ := other.progress()
		hits := e.read(e.ns, theirs[max(0, len(theirs)-8):])

		e.chain = append(e.chain, hash)
		if err := e.session.Append(i, e.chain[i:]); err != nil {
			e.t.Errorf("the session of engine %d has ended: %v", e.node, err)
			return
		}

		e.mu.Lock()
		if isCommitted {
			e.durable = append(e.durable, hash)
		}
		e.peerHits += hits[client.TierRemote]
		e.mu.Unlock()
		time.Sleep(100 * time.Millisecond)
	}
}

func (e *steadyEngine) progress() (durable []paging.BlockHash, peerHits int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.durable, e.peerHits
}

// commit reports whether the node has acknowledged the block as durable.
func (e *steadyEngine) commit(ns paging.NamespaceID, hash paging.BlockHash) bool {
	request := client.ReserveRequest{Namespace: ns, Hashes: []paging.BlockHash{hash}, Timeout: workload.ReserveTimeout}
	fill := func(_, _ int, dst []byte) error {
		workload.Content{}.Fill(dst, onlyPage(ns, hash))
		return nil
	}
	outcomes, err := e.client.WriteBlocks(e.t.Context(), request, client.CommitOptions{Durable: true}, fill)
	return err == nil && outcomes[0] == client.OutcomeCommitted
}

// read counts the hits in each tier. A wrong page fails the test.
func (e *steadyEngine) read(ns paging.NamespaceID, hashes []paging.BlockHash) map[client.Tier]int {
	hits := map[client.Tier]int{}
	for batch := range slices.Chunk(hashes, 256) {
		lease, err := e.client.Fetch(e.t.Context(), client.FetchRequest{
			Namespace: ns, Hashes: batch, Mode: client.ModeSet, Timeout: workload.FetchTimeout,
		})
		if err != nil {
			continue
		}
		for row := range lease.Rows {
			view, ok := lease.Page(row, 0)
			if !ok {
				continue
			}
			mismatch := workload.Content{}.Check(view.Bytes(), onlyPage(ns, batch[row]))
			if view.Close() != nil {
				continue
			}
			if mismatch >= 0 {
				e.t.Errorf("engine %d has read a wrong page from %v", e.node, lease.Tiers[row])
			}
			hits[lease.Tiers[row]]++
		}
		_ = lease.Release(e.t.Context()) // the node may have stopped
	}
	return hits
}

// checkDurable fails unless the engine's own node stores every durable block, and all of them can be read. Peers
// and the bucket would otherwise hide the loss of a disk.
//
// A lookup tells where the blocks are. A fetch cannot, because on a busy machine it takes the pages that are
// overdue on the disk from a peer.
func (e *steadyEngine) checkDurable() error {
	durable, _ := e.progress()
	prefix, err := e.client.Lookup(e.t.Context(), e.ns, durable, paging.PartSet{})
	if err != nil {
		return fmt.Errorf("look up the durable blocks of engine %d: %w", e.node, err)
	}

	stored := map[client.Tier]int{}
	for _, tier := range prefix.Tiers {
		stored[tier]++
	}
	if stored[client.TierRAM]+stored[client.TierNVMe] != len(durable) {
		return fmt.Errorf("the %d durable blocks of engine %d are in %v", len(durable), e.node, stored)
	}

	hits := e.read(e.ns, durable)
	if hits[client.TierRAM]+hits[client.TierNVMe]+hits[client.TierRemote] != len(durable) {
		return fmt.Errorf("the %d durable blocks of engine %d hit in %v", len(durable), e.node, hits)
	}
	return nil
}

// drop removes blocks from the engine's node.
func (e *steadyEngine) drop(ns paging.NamespaceID, hashes []paging.BlockHash) {
	testutil.Eventually(e.t, "dropping blocks", func() bool {
		outcomes, err := e.client.Drop(e.t.Context(), ns, hashes)
		isStored := func(o client.ItemOutcome) bool { return o != client.ItemMissing }
		return err == nil && !slices.ContainsFunc(outcomes, isStored)
	})
}

// finish waits until the session's appends are acknowledged, and closes the client.
func (e *steadyEngine) finish() error {
	ctx, cancel := context.WithTimeout(e.t.Context(), repairTimeout)
	defer cancel()
	return errors.Join(e.session.Wait(ctx), e.client.Close())
}
