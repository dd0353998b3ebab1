package tier

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// A page may be on the device and nowhere else, when the tiers below made room for others.
// See the package comment for what becomes of it.

// onlyOnDevice is what of a block is on the device and nowhere else.
func (h *Hierarchy) onlyOnDevice(id blockID, b *block) paging.PartSet {
	return h.deviceParts(id, b) &^ (b.ram | b.disk)
}

// lower has what is only on the device of a block brought down to RAM, whoever gives up
// waiting for that, and returns the loads that do it; false: there is no room.
func (h *Hierarchy) lower(id blockID, b *block) (coming []*load, ok bool) {
	parts := h.onlyOnDevice(id, b)
	if parts == 0 {
		return nil, true
	}
	if missing := h.unstarted(id, parts); missing != 0 {
		if _, r := h.startLoad(id, b, missing, 0, nil); r != paging.ReasonNone {
			return nil, false
		}
	}
	h.keepLoads(id)
	return h.mu.inflight[id].loads, true
}

// demoteDevice takes the copy of a block off the device, at once or when its last
// reader is gone. What is nowhere else is brought down first.
func (h *Hierarchy) demoteDevice(id blockID, b *block) paging.ItemOutcome {
	if !b.flags.has(onDevice) {
		return paging.ItemAccepted
	}
	coming, ok := h.lower(id, b)
	if !ok {
		return paging.ItemRejected
	}
	if d := h.mu.device.of[id]; d.pins > 0 || len(coming) > 0 {
		d.leave = true
		return paging.ItemDeferred
	}
	h.evictDevice(id, b, false)
	return paging.ItemAccepted
}

// lowerAll brings down what is only on the device, the most valuable first, so that Close
// writes it to disk. It has a quarter of the time that ctx leaves: what is in RAM only has to
// be written too. What gets no room stays.
func (h *Hierarchy) lowerAll(ctx context.Context) {
	if h.cfg.Durable == nil {
		return // RAM ends too
	}
	if end, bounded := ctx.Deadline(); bounded {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(end)/4)
		defer cancel()
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	var ids []blockID
	for id := range h.mu.device.of {
		if h.onlyOnDevice(id, h.mu.index.at(id)) != 0 {
			ids = append(ids, id)
		}
	}
	h.hottestFirst(ids)
	w := newWaiter()
	for len(ids) > 0 && ctx.Err() == nil && !h.mu.closed {
		b := h.mu.index.at(ids[0]) // what has its number by now, if it went
		coming, ok := h.lower(ids[0], b)
		if ok {
			ids = ids[1:]
			for _, l := range coming {
				l.waiters = append(l.waiters, w)
				w.left++
			}
			continue
		}
		if w.left > 0 { // they are to be written before there is more room
			h.wait(ctx, w)
			w = newWaiter()
		} else if !h.awaitRoom(ctx, h.of(b).tenant) {
			ids = ids[1:]
		}
	}
	h.wait(ctx, w)
}

// wait unlocks until w is done or ctx ended.
func (h *Hierarchy) wait(ctx context.Context, w *waiter) {
	if w.left == 0 {
		return
	}
	h.mu.Unlock()
	defer h.mu.Lock()
	select {
	case <-w.ch:
	case <-ctx.Done():
	}
}
