package presence

import (
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/tier"
)

// tableState says whether a table has every block.
type tableState uint8

const (
	stale      tableState = iota // it must be cleared and filled; updates are ignored
	overflowed                   // likewise, and it must grow
	filling                      // it takes updates, but lacks some older blocks
	complete
)

// tenant owns one tenant's table, and tells readers whether they can trust it.
type tenant struct {
	name string
	wake func() // requests a rebuild

	retryAt  time.Time // of a failed rebuild; owned by Index.run
	withheld bool      // another tenant has its tag; owned by Index.run

	mu      sync.Mutex
	wanted  bool            // an engine has asked for the table
	table   *table          // nil until the first rebuild; only Index.run replaces it
	id      paging.ExtentID // counts the tables
	state   tableState
	peers   uint64 // headerPeers
	pulls   int    // running transfers from peers, whose blocks may be in no claim
	version uint64 // the last headerVersion

	rebuiltLoad float64 // of the filter, after the last rebuild

	namespaces    uint64 // headerNamespaces
	familyChanges uint64 // in the directory, when last checked
}

// update runs change under the lock, and then brings the table's header up to date.
func (t *tenant) update(change func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	change()
	t.publishLocked()
}

func (t *tenant) publishLocked() {
	if t.table == nil {
		return
	}

	t.table.header[headerPeers].Store(t.peers)
	t.table.header[headerNamespaces].Store(t.namespaces)
	switch version := &t.table.header[headerVersion]; {
	case t.state != complete || t.pulls > 0:
		version.Store(0)
	case version.Load() == 0:
		t.version++
		version.Store(t.version)
	}
}

// Invalidate implements tier.PresenceWatcher.
func (t *tenant) Invalidate() {
	t.update(func() {
		if t.state != overflowed {
			t.state = stale
		}
	})
	t.wake()
}

// SetBlock implements tier.PresenceWatcher.
func (t *tenant) SetBlock(p tier.Presence) {
	digest := p.ID.Digest()
	t.mu.Lock()
	defer t.mu.Unlock()

	for group := 0; groupOf(p.All, group) != 0; group++ {
		memory := groupOf(p.Memory, group)
		value := groupOf(p.Stored, group) | memory<<memoryShift
		if memory != 0 && memory == groupOf(p.Devices, group) {
			value |= onDevices
		}
		t.setLocked(digest, group, value)
	}
}

// setRemote records how far the remote runs under an anchor reach, and which blocks they list.
func (t *tenant) setRemote(anchor ids.BlockKey, onPeers []*runs.Members, store *objectstore.Store) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// The store is read under the lock, so that the last call writes its latest state.
	reach := 0
	for _, run := range slices.Concat(onPeers, store.Runs(anchor)) {
		reach = max(reach, run.Len())
		t.addToFilterLocked(run)
	}
	t.setLocked(anchor.Digest(), remoteGroup, uint64(reach))
}

// addToFilterLocked adds the blocks after a run's anchor to the filter.
func (t *tenant) addToFilterLocked(run *runs.Members) {
	for _, f := range run[:run.Len()-1] {
		if t.state < filling || t.table.addToFilter(f.Digest()) {
			continue
		}

		// The filter keeps blocks that peers have dropped. Rebuild it, unless that made little room last time.
		if t.state == complete && t.rebuiltLoad < 0.5 {
			t.state = stale
			t.publishLocked()
			t.wake()
		}
		return
	}
}

func (t *tenant) setLocked(digest uint64, group int, value uint64) {
	if t.state >= filling && !t.table.set(digest, group, value) {
		t.state = overflowed
		t.publishLocked()
		t.wake()
	}
}

// replaceTable switches to next, which may be nil, and frees the previous table. Engines keep their
// mappings of it, in which they see that it is no longer valid.
func (t *tenant) replaceTable(next *table) {
	t.mu.Lock()
	t.state = stale
	t.publishLocked()
	previous := t.table
	t.table = next
	t.id++
	t.mu.Unlock()

	if previous != nil {
		_ = previous.mem.Close()
	}
}

// extentAfter implements Index.Extent.
func (t *tenant) extentAfter(sent paging.ExtentID) (e shm.Extent, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if !t.wanted {
		t.wanted = true
		t.wake()
	}
	if t.state != complete || t.id == sent {
		return e, nil
	}

	// The table may be replaced while it is being sent, and its descriptor number reused for another
	// tenant's memory.
	fd, err := unix.FcntlInt(uintptr(t.table.mem.FD()), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return e, fmt.Errorf("duplicate the presence table's descriptor: %w", err)
	}
	return shm.Extent{ID: t.id, Kind: shm.KindPresence, Bytes: t.table.mem.Size(), FD: fd}, nil
}
