package workload

import (
	"maps"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
)

// Ledger records which blocks of a namespace the clients committed. It detects lost blocks, which
// were acknowledged as durable but are missing, and phantom blocks, which were served but never
// committed. A block is live from its first commit until TrimTo or ClearLive removes it. A Ledger is
// safe for concurrent use.
type Ledger struct {
	mu        sync.Mutex
	attempted map[paging.BlockHash]struct{} // commit was sent
	committed map[paging.BlockHash]struct{} // commit was acknowledged
	durable   map[paging.BlockHash]struct{} // acknowledged as durable
	inDoubt   map[paging.BlockHash]struct{} // commit was sent but not acknowledged
	order     []paging.BlockHash            // live blocks in commit order
	abandoned []paging.BlockHash            // filled and never committed
}

// NewLedger returns an empty ledger.
func NewLedger() *Ledger {
	return &Ledger{
		attempted: map[paging.BlockHash]struct{}{}, committed: map[paging.BlockHash]struct{}{},
		durable: map[paging.BlockHash]struct{}{}, inDoubt: map[paging.BlockHash]struct{}{},
	}
}

// BeginCommit must be called before a block's commit is sent.
func (l *Ledger) BeginCommit(hash paging.BlockHash) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.attempted[hash] = struct{}{}
	l.inDoubt[hash] = struct{}{}
}

// finishCommit records that the node acknowledged a block's commit.
func (l *Ledger) finishCommit(hash paging.BlockHash, durable bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.inDoubt, hash)
	if _, seen := l.committed[hash]; !seen {
		l.committed[hash] = struct{}{}
		l.order = append(l.order, hash)
	}
	if durable {
		l.durable[hash] = struct{}{}
	}
}

// isPhantom reports whether no client ever tried to commit the block.
func (l *Ledger) isPhantom(hash paging.BlockHash) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, attempted := l.attempted[hash]
	return !attempted
}

func (l *Ledger) isDurable(hash paging.BlockHash) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, ok := l.durable[hash]
	return ok
}

// LiveBlocks returns the live blocks in commit order and the number of durable ones.
func (l *Ledger) LiveBlocks() (hashes []paging.BlockHash, durable int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return append(hashes, l.order...), len(l.durable)
}

// abandon records blocks that were filled but will never be committed.
func (l *Ledger) abandon(hashes []paging.BlockHash) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.abandoned = append(l.abandoned, hashes...)
}

// ClearLive clears the live set and returns every block ever attempted. That includes dropped
// blocks, because a crash can undo a recent drop.
func (l *Ledger) ClearLive() []paging.BlockHash {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.order = nil
	clear(l.durable)
	clear(l.inDoubt)
	return slices.Collect(maps.Keys(l.attempted))
}

// NeverCommitted returns the last n abandoned blocks.
func (l *Ledger) NeverCommitted(n int) []paging.BlockHash {
	l.mu.Lock()
	defer l.mu.Unlock()
	return append([]paging.BlockHash(nil), l.abandoned[max(0, len(l.abandoned)-n):]...)
}

// TrimTo removes all but the n newest live blocks and returns them for the caller to drop. It also
// returns blocks with unacknowledged commits, which may occupy space.
func (l *Ledger) TrimTo(n int) []paging.BlockHash {
	l.mu.Lock()
	defer l.mu.Unlock()
	cut := max(0, len(l.order)-n)
	old := append([]paging.BlockHash(nil), l.order[:cut]...)
	l.order = append([]paging.BlockHash(nil), l.order[cut:]...)
	for _, hash := range old {
		delete(l.durable, hash)
	}
	old = slices.AppendSeq(old, maps.Keys(l.inDoubt))
	clear(l.inDoubt)
	return old
}
