package server

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/rpc"
	"github.com/kvtier/kvtier/tier"
)

// HBM is the arena on a device that a node hands out: what package tier wants of
// it, and the descriptors of its memory.
type HBM interface {
	tier.Device
	// Pool describes what engines map.
	Pool() tier.Pool
	// Extents and HasFDConn are as for RAM. An extent comes as two descriptors: the
	// table of its generations, then its memory.
	Extents(tenant string) []shm.Extent
	HasFDConn(tenant string, change int)
	// NewStaging makes memory that an engine writes, inside the budget:
	// paging.ErrNoSpace at once.
	NewStaging(bytes int64) (tier.SharedMemory, error)
	// NewRegion takes memory that an engine exported; f is borrowed.
	NewRegion(f *os.File, bytes int64) (tier.SharedMemory, error)
}

// poolArena describes the device pool in the answer to hello.
func poolArenaOf(p tier.Pool) rpc.Arena {
	a := rpc.Arena{ID: poolArena, Tier: uint8(paging.TierHBM), Device: p.Driver, SlotAlign: paging.UnitBytes,
		ExtentBytes: uint64(p.ExtentBytes), Places: uint32(p.MaxExtents), DeviceName: p.Name}
	if p.UUID != ([16]byte{}) {
		a.DeviceUUID = p.UUID[:]
	}
	return a
}

// extentsOf lists all that is to be handed over to an attachment.
func (n *node) extentsOf(a *attachment) []shm.Extent {
	all := append(n.ram.Extents(a.caller.Tenant), a.stagingExtents()...)
	if a.pool {
		all = append(all, n.hbm.Extents(a.caller.Tenant)...)
	}
	return all
}

// countFDConn tells the arenas whose memory this attachment may map.
func (a *attachment) countFDConn(change int) {
	a.node.ram.HasFDConn(a.caller.Tenant, change)
	if a.pool {
		a.node.hbm.HasFDConn(a.caller.Tenant, change)
	}
}

// fencesAgain is how often the fences of an engine that has closed its tether are
// looked at.
const fencesAgain = 10 * time.Millisecond

// awaitDevice waits, when the tether has ended, until no device of the engine reads
// pages any more: until the fences of its leases are reached and the engine has said
// that it has done with the pool, if it had that, or its process has gone. One that is
// killed closes its socket while its device may still run.
func (a *attachment) awaitDevice(t *shm.FDConn) error {
	a.end(errFDConnClosed)
	for {
		ctx, cancel := a.life, context.CancelFunc(func() {})
		if !a.pool || t.Finished() {
			if a.fencedLeases() == 0 {
				return nil
			}
			ctx, cancel = context.WithTimeout(ctx, fencesAgain)
		}
		err := t.AwaitProcess(ctx)
		cancel()
		switch {
		case a.life.Err() != nil: // its memory was given back, or the node ends
			return a.node.ctx.Err()
		case !errors.Is(err, context.DeadlineExceeded):
			return err
		}
	}
}

func (a *attachment) fencedLeases() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.leases.fenced)
}

// checkWanted refuses a tier whose memory the engine has not got.
func (a *attachment) checkWanted(wanted uint8) error {
	switch {
	case paging.Tier(wanted) != paging.TierHBM:
		return nil
	case a.node.hbm == nil:
		return fmt.Errorf("wanted tier hbm: this node has none (hbm): %w", paging.ErrInvalid)
	case !a.pool:
		return fmt.Errorf("wanted tier hbm: attach with device_pool to get its memory: %w", paging.ErrInvalid)
	}
	return nil
}
