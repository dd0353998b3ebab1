package release

import (
	"fmt"
	"sync"
	"sync/atomic"
)

// Gate is a node's copy of the cluster version. Whatever the previous release cannot read, such as a new file,
// record, object or frame, may be written only once Active has reached the version that introduces it.
// Readers never consult the gate, because other nodes may learn of a new version first.
//
// The version is saved before it takes effect, so an older build refuses the node's files instead of
// misreading them. It never falls. The zero Gate has no version yet, and saves nothing. A Gate is safe for
// concurrent use.
type Gate struct {
	mu    sync.Mutex // held while saving
	save  func(Version) error
	saved atomic.Uint32
}

// NewGate returns a gate at the saved version, which is 0 for a node that has none yet.
func NewGate(saved Version, save func(Version) error) *Gate {
	g := &Gate{save: save}
	g.saved.Store(uint32(saved))
	return g
}

// Saved returns the node's version, or 0 if it is new and will take that of its cluster.
func (g *Gate) Saved() Version { return Version(g.saved.Load()) }

// Active returns the version whose formats the node writes.
func (g *Gate) Active() Version { return max(g.Saved(), Previous) }

// Range returns the versions at which the node can work with other nodes.
func (g *Gate) Range() Range { return Range{g.Active(), Current} }

// Raise saves v and makes it active, unless the gate has reached it. v must not exceed Current.
func (g *Gate) Raise(v Version) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	if v <= g.Saved() {
		return nil
	}
	if g.save != nil {
		if err := g.save(v); err != nil {
			return fmt.Errorf("save cluster version %v: %w", v, err)
		}
	}
	g.saved.Store(uint32(v))
	return nil
}
