package workload

import (
	"maps"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
)

// Ledger is what the clients of a run know about the blocks of one namespace,
// so that what the node serves can be judged. Safe for concurrent use.
type Ledger struct {
	mu        sync.Mutex
	tried     map[paging.BlockHash]struct{} // a commit was asked for: may be stored
	committed map[paging.BlockHash]struct{} // the node said that it is stored
	durable   map[paging.BlockHash]struct{} // the node said that it is on disk
	doubtful  map[paging.BlockHash]struct{} // a commit was asked for and not answered
	order     []paging.BlockHash            // committed and alive, in order
	abandoned []paging.BlockHash            // filled and never committed
}

func NewLedger() *Ledger {
	return &Ledger{
		tried: map[paging.BlockHash]struct{}{}, committed: map[paging.BlockHash]struct{}{},
		durable: map[paging.BlockHash]struct{}{}, doubtful: map[paging.BlockHash]struct{}{},
	}
}

// WillCommit is called before the commit of a block is asked for.
func (l *Ledger) WillCommit(name paging.BlockHash) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.tried[name] = struct{}{}
	l.doubtful[name] = struct{}{}
}

func (l *Ledger) didCommit(name paging.BlockHash, durable bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.doubtful, name)
	if _, again := l.committed[name]; !again {
		l.committed[name] = struct{}{}
		l.order = append(l.order, name)
	}
	if durable {
		l.durable[name] = struct{}{}
	}
}

// phantom reports whether the node cannot have this block: nobody asked for its
// commit.
func (l *Ledger) phantom(name paging.BlockHash) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, tried := l.tried[name]
	return !tried
}

func (l *Ledger) isDurable(name paging.BlockHash) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, ok := l.durable[name]
	return ok
}

// All returns the committed blocks in order of their first commit, and how many
// of them are durable.
func (l *Ledger) All() (names []paging.BlockHash, durable int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return append(names, l.order...), len(l.durable)
}

// abandon notes blocks that were filled and will never be committed.
func (l *Ledger) abandon(names []paging.BlockHash) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.abandoned = append(l.abandoned, names...)
}

// ForgetAll takes everything off the books and returns all names that were ever to be
// stored: of what was dropped, a crash right after that may have kept some.
func (l *Ledger) ForgetAll() []paging.BlockHash {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.order = nil
	clear(l.durable)
	clear(l.doubtful)
	return slices.Collect(maps.Keys(l.tried))
}

// NeverCommitted returns the last n abandoned blocks.
func (l *Ledger) NeverCommitted(n int) []paging.BlockHash {
	l.mu.Lock()
	defer l.mu.Unlock()
	return append([]paging.BlockHash(nil), l.abandoned[max(0, len(l.abandoned)-n):]...)
}

// ForgetAbove takes all but the n newest blocks off the books, because they are
// to be dropped, and returns them. With them go those of which nobody knows whether
// they are stored, as the node was killed before it said so: they take room too.
func (l *Ledger) ForgetAbove(n int) []paging.BlockHash {
	l.mu.Lock()
	defer l.mu.Unlock()
	cut := max(0, len(l.order)-n)
	old := append([]paging.BlockHash(nil), l.order[:cut]...)
	l.order = append([]paging.BlockHash(nil), l.order[cut:]...)
	for _, name := range old {
		delete(l.durable, name)
	}
	old = slices.AppendSeq(old, maps.Keys(l.doubtful))
	clear(l.doubtful)
	return old
}
