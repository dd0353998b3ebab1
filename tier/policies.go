package tier

import (
	"encoding/binary"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/tier/policy"
)

// Each tenant has one eviction policy per tier. Policies identify blocks by dense integers. The
// disk policy uses the blockID. RAM and HBM use frame numbers, assigned while the block is
// resident, so that their metadata scales with their own size and not with the disk's.

// frames maps frame numbers to blocks.
type frames struct {
	blocks []blockID // by frame; frame 0 is not used
	free   []uint32
}

func (f *frames) alloc(id blockID) uint32 {
	if n := len(f.free); n > 0 {
		frame := f.free[n-1]
		f.free = f.free[:n-1]
		f.blocks[frame] = id
		return frame
	}
	if len(f.blocks) == 0 {
		f.blocks = append(f.blocks, 0)
	}
	f.blocks = append(f.blocks, id)
	return uint32(len(f.blocks) - 1)
}

func (f *frames) release(frame uint32) {
	f.blocks[frame] = 0
	f.free = append(f.free, frame)
}

// newTenant creates a tenant and its policies.
func (h *Hierarchy) newTenant(name string) (*tenant, error) {
	t := &tenant{name: name, quota: h.cfg.Quotas[name]}
	var err error
	if t.ramPolicy, err = policy.New(h.cfg.RAMPolicy, max(1, h.ramLimit(t)), &h.mu.ramNodes); err != nil {
		return nil, fmt.Errorf("tier: RAM policy: %w", err)
	}
	if t.diskPolicy, err = policy.New(h.cfg.DiskPolicy, max(1, h.diskLimit(t)), &h.mu.diskNodes); err != nil {
		return nil, fmt.Errorf("tier: disk policy: %w", err)
	}
	return t, h.initDevicePolicy(t)
}

// ramLimit returns the most RAM that a tenant may use, in bytes.
func (h *Hierarchy) ramLimit(t *tenant) int64 { return effectiveLimit(h.mu.ramBytes, t.quota.RAMBytes) }

// diskLimit returns the most disk space that a tenant may use, in bytes.
func (h *Hierarchy) diskLimit(t *tenant) int64 {
	return effectiveLimit(h.mu.diskBytes, t.quota.DiskBytes)
}

func effectiveLimit(budget, quota int64) int64 {
	if quota > 0 {
		return min(budget, quota)
	}
	return budget
}

// accessLocked describes a block to a policy. length is the request's chain length, or 0 if
// unknown.
func (h *Hierarchy) accessLocked(id blockID, b *block, length int) policy.Access {
	n := h.namespaceOf(b)
	a := policy.Access{
		Key:      binary.LittleEndian.Uint64(b.hash[:]) + uint64(b.ns)*0x9e3779b97f4a7c15,
		Weight:   n.slotsOf(n.pagesAt(int(b.position), n.all)),
		Position: int32(b.position),
		Length:   int32(length),
		Priority: b.priority,
	}

	if b.flags.has(hasTTL) {
		a.Expires = int64(h.mu.retained[id].until)
	}
	return a
}

// addToRAMPolicyLocked inserts a resident block into the RAM policy, unless it is already there.
func (h *Hierarchy) addToRAMPolicyLocked(id blockID, b *block, length int) {
	if b.policyID == 0 {
		b.policyID = h.mu.frames.alloc(id)
		h.namespaceOf(b).tenant.ramPolicy.Insert(policy.ID(b.policyID), h.accessLocked(id, b, length))
	}
}

func (h *Hierarchy) removeFromRAMPolicyLocked(b *block, evicted bool) {
	if b.policyID == 0 {
		return
	}
	if o := h.namespaceOf(b).tenant.ramPolicy; evicted {
		o.Evict(policy.ID(b.policyID))
	} else {
		o.Remove(policy.ID(b.policyID))
	}
	h.mu.frames.release(b.policyID)
	b.policyID = 0
	b.flags &^= warm | skipped
}

func (h *Hierarchy) addToDiskPolicyLocked(id blockID, b *block, length int) {
	if !b.flags.has(inDiskPolicy) {
		b.flags |= inDiskPolicy
		h.namespaceOf(b).tenant.diskPolicy.Insert(policy.ID(id), h.accessLocked(id, b, length))
	}
}

// hit describes a cache hit to a policy. now is in Unix seconds.
func (b *block) hit(length int, now uint32) policy.Access {
	return policy.Access{Position: int32(b.position), Length: int32(length), Now: int64(now)}
}

// hitDiskLocked records a hit in the disk policy.
func (h *Hierarchy) hitDiskLocked(id blockID, b *block, length int, now uint32) {
	if b.flags.has(inDiskPolicy) {
		h.namespaceOf(b).tenant.diskPolicy.Hit(policy.ID(id), b.hit(length, now))
	}
}

func (h *Hierarchy) removeFromDiskPolicyLocked(id blockID, b *block, evicted bool) {
	if !b.flags.has(inDiskPolicy) {
		return
	}
	if o := h.namespaceOf(b).tenant.diskPolicy; evicted {
		o.Evict(policy.ID(id))
	} else {
		o.Remove(policy.ID(id))
	}
	b.flags &^= inDiskPolicy
}

// maxVictimCalls bounds the search for a victim. Each Victim call examines at most 97 blocks and
// resumes where the last one stopped.
const maxVictimCalls = 64

// victimCallsFor returns enough Victim calls to cover a policy, up to maxVictimCalls.
func victimCallsFor(o *policy.Policy) int { return min(maxVictimCalls, 2+o.Len()/16) }

// ramVictimLocked returns the tenant's next RAM victim, or 0.
func (h *Hierarchy) ramVictimLocked(t *tenant) blockID {
	now := time.Now().Unix()
	for range victimCallsFor(t.ramPolicy) {
		frame, ok := t.ramPolicy.Victim(now, func(frame policy.ID) bool {
			id := h.mu.frames.blocks[frame]
			if h.ramEvictionBlockedLocked(id) {
				h.mu.index.at(id).flags |= skipped
				return true
			}
			return false
		})
		if ok {
			return h.mu.frames.blocks[frame]
		}
	}
	return 0
}

// diskVictimLocked returns the tenant's next disk victim, or 0. It first avoids blocks that are
// also in RAM, because the disk policy does not see their hits.
func (h *Hierarchy) diskVictimLocked(t *tenant) blockID {
	now := time.Now().Unix()
	id, ok := t.diskPolicy.Victim(now, func(id policy.ID) bool {
		return h.diskEvictionBlockedLocked(blockID(id)) || !h.mu.index.at(blockID(id)).ram.IsEmpty()
	})
	for range victimCallsFor(t.diskPolicy) {
		if ok {
			return blockID(id)
		}
		id, ok = t.diskPolicy.Victim(now, func(id policy.ID) bool { return h.diskEvictionBlockedLocked(blockID(id)) })
	}
	return 0
}

// unblockLocked makes a skipped block an eviction candidate again. The block unblocked last is
// evicted first, so callers go from the head of a chain to its tail.
func (h *Hierarchy) unblockLocked(b *block) {
	if b.flags.has(skipped) && b.policyID != 0 && !h.isDirty(b) {
		b.flags &^= skipped
		h.namespaceOf(b).tenant.ramPolicy.Unblock(policy.ID(b.policyID))
	}
}
