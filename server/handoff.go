package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/rpc"
)

// Times of the hand-off socket.
const (
	tetherHelloWithin = 10 * time.Second // to say whose descriptors are wanted
	tetherSendWithin  = 30 * time.Second // to take them
	acceptAgainAfter  = 100 * time.Millisecond
)

// acceptFDConns serves the hand-off socket until it is closed. Owner: the node;
// exits when the listener is closed; one.
func (n *node) acceptFDConns(l *shm.Listener) {
	for {
		t, err := l.Accept()
		if errors.Is(err, paging.ErrClosed) {
			return
		}
		if err != nil { // out of descriptors: those who wait are served when some are free
			n.log.Error("hand-off socket", "error", err)
			select {
			case <-time.After(acceptAgainAfter):
				continue
			case <-n.ctx.Done():
				return
			}
		}
		tenant := n.accounts.OfUser(uint32(t.Peer().UID))
		if n.greeting.Take(tenant, 1) != nil {
			n.counters.tethersRefused.Add(1)
			n.closeFDConn(t)
			continue
		}
		// Owner: the node. Exit: with the tether or the node. Bound: greeting and tethers.
		n.workers.Go(func() { n.serveFDConn(t, func() { n.greeting.Give(tenant, 1) }) })
	}
}

// serveFDConn hands descriptors to one process until it is gone. It calls greeted when it
// knows whose it is.
func (n *node) serveFDConn(t *shm.FDConn, greeted func()) {
	defer n.closeFDConn(t)
	a, deliver, err := n.greetFDConn(t)
	greeted()
	if err != nil {
		n.counters.tethersRefused.Add(1)
		n.log.Warn("hand-off refused", "pid", t.Peer().PID, "uid", t.Peer().UID, "error", err)
		return
	}
	defer n.tethers.Give(a.caller.Tenant, 1)
	if a.pool || a.fences.id != 0 {
		if err := t.WatchProcess(); err != nil {
			n.log.Warn("the end of an engine's hand-off socket counts as that of its device's work", "attachment", shortID(a.id), "error", err)
		}
	}
	ctx, cancel := context.WithCancel(a.life)
	sent := make(chan struct{})
	go func() { // owner: this call; exits with ctx; one per tether
		defer close(sent)
		n.deliverExtents(ctx, a, t, deliver)
	}()
	for {
		// Also after the attachment is gone: its process may have memory mapped.
		err := t.Wait(n.ctx, a.received)
		if errors.Is(err, paging.ErrInvalid) || errors.Is(err, paging.ErrIncompatible) {
			n.log.Warn("hand-off protocol broken", "attachment", shortID(a.id), "error", err)
			a.end(fmt.Errorf("hand-off socket: %w", err))
			continue
		}
		cancel()
		<-sent
		if err == nil {
			err = a.awaitDevice(t)
		}
		if err == nil {
			a.untethered()
		} else if n.ctx.Err() == nil { // then its slots stay for good: nothing says that nobody reads them
			n.log.Error("hand-off socket", "attachment", shortID(a.id), "error", err)
		}
		return
	}
}

func (n *node) closeFDConn(t *shm.FDConn) {
	if err := t.Close(); err != nil {
		n.log.Error("close of a hand-off connection", "error", err)
	}
}

// greetFDConn finds out whose tether it is, and takes a place of tethers for it.
func (n *node) greetFDConn(t *shm.FDConn) (*attachment, <-chan struct{}, error) {
	id, err := t.RecvHello(n.ctx, tetherHelloWithin)
	if err != nil {
		return nil, nil, err
	}
	a, err := n.attachments.ofUser(rpc.ID(id), uint32(t.Peer().UID))
	if err != nil {
		return nil, nil, err
	}
	if err := n.tethers.Take(a.caller.Tenant, 1); err != nil {
		return nil, nil, fmt.Errorf("hand-off connections: %w", err)
	}
	deliver, err := a.tethered()
	if err != nil {
		n.tethers.Give(a.caller.Tenant, 1)
	}
	return a, deliver, err
}

// deliverExtents sends what the engine does not have yet, now and whenever
// something was added.
func (n *node) deliverExtents(ctx context.Context, a *attachment, t *shm.FDConn, deliver <-chan struct{}) {
	have := map[handed]bool{}
	for {
		select {
		case <-ctx.Done():
			return
		case <-deliver:
		}
		if err := n.deliverOnce(ctx, a, t, have); err != nil {
			if ctx.Err() == nil {
				a.end(fmt.Errorf("hand-off of descriptors: %w", err))
			}
			return
		}
	}
}

// handed names a descriptor: an extent of a pool has two.
type handed struct {
	id   paging.ExtentID
	kind shm.Kind
}

func (n *node) deliverOnce(ctx context.Context, a *attachment, t *shm.FDConn, have map[handed]bool) error {
	ctx, cancel := context.WithTimeout(ctx, tetherSendWithin)
	defer cancel()
	a.handing.Lock()
	defer a.handing.Unlock()
	var fresh []shm.Extent
	for _, e := range n.extentsOf(a) {
		if !have[handed{e.ID, e.Kind}] {
			fresh = append(fresh, e)
		}
	}
	if len(fresh) == 0 {
		return nil
	}
	if err := t.SendExtents(ctx, fresh); err != nil {
		return err
	}
	var added []rpc.Extent
	for _, e := range fresh {
		have[handed{e.ID, e.Kind}] = true
		if e.Kind != shm.KindPoolTable && e.Kind != shm.KindFences { // no extents: slots lie in neither
			added = append(added, rpc.Extent{ID: e.ID, Arena: arenaOf(e.Kind), Bytes: uint64(e.Bytes)})
		}
	}
	a.announce(added)
	return nil
}

// Numbers of the arenas in messages.
const (
	ramArena     = 1
	stagingArena = 2
	poolArena    = 3
	workingArena = 4
)

func arenaOf(k shm.Kind) uint32 {
	switch k {
	case shm.KindStaging:
		return stagingArena
	case shm.KindPool:
		return poolArena
	case shm.KindDeviceStaging:
		return workingArena
	}
	return ramArena
}
