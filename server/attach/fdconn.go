package attach

import (
	"fmt"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/tier/arena"
)

// This file tracks an attachment's connection to the fd socket: the Unix socket over which the node
// sends memory descriptors to the engine, and whose closing shows that the engine has exited.

// newMappers returns a Mapper for each arena (the memory of the RAM or HBM tier) that the engine is
// allowed to map.
func (a *Attachment) newMappers() []arena.Mapper {
	mappers := []arena.Mapper{a.mgr.memory.ram.NewMapper(a.caller.Tenant)}
	if a.hbm != nil {
		mappers = append(mappers, a.hbm.NewMapper(a.caller.Tenant))
	}
	return mappers
}

// connectFD registers the attachment's only fd socket connection. The returned channel is signaled
// whenever there may be extents to send, or extents that the engine should unmap.
func (a *Attachment) connectFD() (<-chan struct{}, error) {
	a.mu.Lock()
	defer a.mu.Unlock()

	switch {
	case a.state != attached:
		return nil, errDetached
	case a.hasFDConnLocked():
		return nil, fmt.Errorf("attachment already has an fd socket connection: %w", paging.ErrInvalid)
	}

	a.wakeSender = make(chan struct{}, 1)
	a.wakeSender <- struct{}{}
	return a.wakeSender, nil
}

// disconnectFD records that the process has exited or unmapped everything. It ends the Attach
// stream, and frees the attachment if the stream has already been detached.
func (a *Attachment) disconnectFD() {
	a.mu.Lock()
	a.wakeSender = nil
	a.mu.Unlock()
	a.endStream(errFDConnClosed)
	a.freeIfUnmapped()
}

// extentsChanged wakes the descriptor sender, if there is one.
func (a *Attachment) extentsChanged() {
	a.mu.Lock()
	defer a.mu.Unlock()
	wake(a.wakeSender)
}

// awaitDeviceIdle runs after the fd socket has closed. It ends the Attach stream, and waits until
// the engine's device can no longer read pages. A killed process closes its socket while its
// kernels may still be running.
//
// The device is idle once the process has exited, or at once if the engine does not map the HBM tier
// or has declared that it has finished with it.
func (a *Attachment) awaitDeviceIdle(conn *shm.FDConn) error {
	a.endStream(errFDConnClosed)
	if a.hbm == nil || conn.Finished() {
		return nil
	}

	err := conn.AwaitProcess(a.ctx)
	if a.ctx.Err() != nil { // the attachment was freed, or the node is closing
		return a.mgr.ctx.Err()
	}
	return err
}
