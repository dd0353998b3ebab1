package tier

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier/storage"
)

// This file decides whether a prompt gets a lifetime. A node promises only what no later load can take away:
// space that is guaranteed to the tenant, and writes that it sets aside in the disks' budgets.

const (
	// MaxLifetime is the longest lifetime of a grant.
	MaxLifetime = 72 * time.Hour

	// GrantDivisor limits grants to that fraction of a tenant's guaranteed space. The rest is for running requests.
	GrantDivisor = 2

	// DefaultSaltShare is the default of Config.SaltShare.
	DefaultSaltShare = 0.25
)

// Refusal says why a node has not granted a lifetime.
type Refusal uint8

// The refusals.
const (
	NotRefused         Refusal = iota
	RefusedSpace               // the tenant's share of the last tier, or of the index, is granted
	RefusedWriteBudget         // no disk may write the blocks today
	RefusedDisks               // the disks are loading, failing, or behind with earlier grants
	RefusedDraining            // the node is draining or drained, or may be, or is shutting down
	RefusedSaltShare           // the requests with this salt hold their share of the tenant's grants
	NumRefusals
)

// String returns the name that the protocol and the metrics use.
func (r Refusal) String() string {
	return [...]string{"", "space", "write_budget", "disks", "draining", "salt_share"}[r]
}

// SaltHash identifies the requests of one customer, by a hash of their cache salt. 0 means that they have none.
type SaltHash uint32

// GrantResult is the result of Grant.
type GrantResult struct {
	Lifetime     time.Duration // 0 if refused
	Refusal      Refusal
	StoredBlocks int // leading blocks that need not be written
}

// grantCost is what new grants add to a tenant's account.
type grantCost struct{ bytes, indexBytes, unwrittenBytes int64 }

// add includes the block at a position of a prompt. b is nil if it has no record.
func (cost *grantCost) add(c *catalog, n *namespace, b *block, position int) {
	if b != nil && b.has(granted) {
		return
	}
	if b != nil {
		position = int(b.position)
	}

	bytes := n.slotBytesOf(n.pagesAt(position, n.allParts))
	cost.bytes += bytes
	cost.indexBytes += c.index.bytesPerBlock(n)
	if b == nil || !c.servedFromDisks(b).Contains(n.requiredParts(b)) {
		cost.unwrittenBytes += bytes
	}
}

// Grant promises that all blocks of a prompt stay for lifetime after their last use, or refuses and changes
// nothing. The caller must then write or fetch the blocks that are not stored, or call WithdrawGrant.
//
// If salt is not 0, the blocks that had no grant count towards its Config.SaltShare, for as long as their grant lasts in
// this process. It returns the errors of Lookup.
func (h *Hierarchy) Grant(
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	lifetime time.Duration,
	salt SaltHash,
) (result GrantResult, err error) {
	if lifetime <= 0 || lifetime > MaxLifetime {
		return result, fmt.Errorf("lifetime of %v, want up to %v: %w", lifetime, MaxLifetime, paging.ErrInvalid)
	}

	n, err := h.beginAdmission(ns)
	if err != nil {
		return result, err
	}
	defer n.tenant.grants.admitting.Unlock()
	if err := n.checkRequest(len(hashes), 0, paging.PartSet{}); err != nil {
		return result, err
	}

	h.mu.Lock()
	defer h.mu.Unlock()

	c, account, seconds := h.catalog, &n.tenant.grants, n.tenant.grantSeconds(lifetime)
	var cost grantCost
	var tokens int64
	for i := range hashes {
		b := h.findLocked(n, &hashes[i], n.lastUsed)
		cost.add(c, n, b, i)
		if b == nil || c.index.grants[b.id].seconds < seconds {
			tokens += int64(n.spec.Layout.BlockTokens)
		}
		h.mu.maybeYield(2 * lookupCost)
	}

	if result.Refusal = h.refusalLocked(n, cost, salt); result.Refusal == NotRefused {
		result = h.grantPromptLocked(n, hashes, seconds, salt)
	}
	account.Requests[result.Refusal]++
	if result.Refusal == NotRefused {
		account.GrantedTokens += tokens
	} else {
		account.RefusedTokens[result.Refusal] += tokens
	}
	return result, nil
}

// beginAdmission returns a namespace with its tenant's admitting mutex held.
func (h *Hierarchy) beginAdmission(ns paging.NamespaceID) (*namespace, error) {
	h.mu.Lock()
	n, err := h.namespaceLocked(ns)
	if err == nil {
		n.lastUsed = nowSeconds() // so that it does not expire meanwhile
	}
	h.mu.Unlock()

	if err == nil {
		n.tenant.grants.admitting.Lock()
	}
	return n, err
}

// grantSeconds returns the part of a lifetime that the tenant's maximum age allows.
func (t *tenant) grantSeconds(lifetime time.Duration) uint32 {
	if t.quota.MaxAge > 0 {
		lifetime = min(lifetime, t.quota.MaxAge)
	}
	return secondsOf(min(lifetime, MaxLifetime))
}

// grantPromptLocked grants an admitted prompt. It releases the lock periodically.
func (h *Hierarchy) grantPromptLocked(
	n *namespace,
	hashes []paging.BlockHash,
	seconds uint32,
	salt SaltHash,
) GrantResult {
	c, now := h.catalog, nowSeconds()
	for i := range hashes {
		b := h.evictor.addBlockLocked(n, &hashes[i], i, now)
		if b == nil { // a purge has come between, or leases hold the whole index
			h.withdrawGrantLocked(n, hashes[:i])
			return GrantResult{Refusal: RefusedSpace}
		}

		isNew := !b.has(granted)
		c.grant(b, seconds, now)
		if g := c.index.grants[b.id]; isNew && salt != 0 {
			g.salt = salt
			c.updateGrant(b, g)
		}
		if g := c.index.grants[b.id]; !g.arrived {
			g.askers, g.deadline = min(g.askers, math.MaxUint16-1)+1, 0
			c.updateGrant(b, g)
		}
		h.mu.maybeYield(allocCost + n.numParts*metaCost)
	}

	// A block that is only in HBM is not protected there.
	loads := backgroundLoads{evictor: h.evictor}
	stored := make([]paging.PartSet, len(hashes))
	for i := range hashes {
		if b := c.index.find(n, &hashes[i]); b != nil {
			stored[i] = c.readableParts(b)
			loads.startLocked(b, c.partsOnlyOnDevices(b))
		}
		h.mu.maybeYield((2 + n.numParts) * lookupCost)
	}
	storedBlocks := n.usablePrefix(0, len(hashes), n.allParts, func(i int) paging.PartSet {
		h.mu.maybeYield((1 + n.numParts/8) * lookupCost)
		return stored[i]
	})
	return GrantResult{Lifetime: time.Duration(seconds) * time.Second, StoredBlocks: storedBlocks}
}

// refusalLocked decides whether the tenant of n, and a salt within it, can afford more grants.
func (h *Hierarchy) refusalLocked(n *namespace, cost grantCost, salt SaltHash) Refusal {
	c, t, now := h.catalog, n.tenant, time.Now()
	if h.isDraining.Load() || h.isStopping.Load() {
		return RefusedDraining
	}
	if cost == (grantCost{}) {
		return NotRefused
	}

	// A disk that is loading may hold grants that are not counted yet.
	onDisk := c.lastLevelOf(t) == c.disk
	if onDisk && (c.disks.anyInState(storage.Loading) || !c.disks.anyInState(storage.Ready)) {
		return RefusedDisks
	}

	tenants := int64(max(len(h.namespaces.quotas), len(h.namespaces.tenants)))
	limit, indexLimit := h.grantLimitLocked(c.lastLevelOf(t), t), h.cfg.MaxIndexBytes/tenants/GrantDivisor
	fits := func(held grantCost, share float64) bool {
		fitsIndex := h.cfg.MaxIndexBytes == 0 || float64(held.indexBytes+cost.indexBytes) <= share*float64(indexLimit)
		return fitsIndex && float64(held.bytes+cost.bytes) <= share*float64(limit)
	}
	hasBudget := func(d *disk) bool {
		return d.state == storage.Ready && d.withinBudget(now, t, cost.unwrittenBytes, flushNow)
	}
	switch {
	case !fits(grantCost{bytes: t.grants.Bytes, indexBytes: t.grants.indexBytes}, 1):
		return RefusedSpace
	case salt != 0 && !fits(t.grants.bySalt[salt], h.cfg.SaltShare):
		return RefusedSaltShare
	case !onDisk && t.grants.Bytes+cost.bytes+t.grants.strandedBytes(n) > GrantDivisor*h.grantLimitLocked(c.ram, t):
		return RefusedSpace
	case !onDisk || cost.unwrittenBytes == 0:
		return NotRefused
	case !slices.ContainsFunc(c.disks, hasBudget):
		return RefusedWriteBudget
	case c.dirty.queue(t, flushGranted).Bytes > h.grantLimitLocked(c.ram, t):
		return RefusedDisks
	}
	return NotRefused
}

// grantLimitLocked returns the bytes of a level that a tenant's grants may hold.
func (h *Hierarchy) grantLimitLocked(l *level, t *tenant) int64 {
	guaranteed := t.quota.inTier(l.kind)
	if guaranteed == 0 {
		// Tenants without a quota divide the rest equally, including those that have stored nothing yet.
		unassigned, sharers := l.budget, max(len(h.namespaces.quotas), len(h.namespaces.tenants))
		for _, q := range h.namespaces.quotas {
			if bytes := q.inTier(l.kind); bytes > 0 {
				unassigned -= bytes
				sharers--
			}
		}

		guaranteed = unassigned / int64(max(1, sharers))
		if l.arena != nil && sharers > 1 {
			guaranteed /= storage.GuaranteeDivisor
		}
	}

	// Disks that are out of service reduce every tenant's space alike.
	usable := l.budget
	for _, d := range h.catalog.disks {
		if l.arena == nil && d.state != storage.Ready {
			usable -= d.BudgetBytes
		}
	}
	return int64(float64(guaranteed)*float64(usable)/float64(l.budget)) / GrantDivisor
}

// RenewGrant restarts the lifetime of those blocks that have one. Unlike Touch, it does not tell the eviction policy
// of a reuse, because the request that it belongs to has counted already. It returns the errors of Lookup.
func (h *Hierarchy) RenewGrant(ns paging.NamespaceID, hashes []paging.BlockHash) error {
	c, now := h.catalog, nowSeconds()
	return h.forEachBlock(ns, hashes, func(_ int, b *block) {
		if b.has(granted) {
			c.grant(b, c.index.grants[b.id].seconds, now)
			h.mu.costSinceAcquire += allocCost
		}
	})
}

// WithdrawGrant undoes one Grant for the blocks that have not arrived, because its caller will not write them.
// It returns the errors of Lookup.
func (h *Hierarchy) WithdrawGrant(ns paging.NamespaceID, hashes []paging.BlockHash) error {
	h.mu.Lock()
	defer h.mu.Unlock()

	n, err := h.namespaceLocked(ns)
	if err == nil {
		h.withdrawGrantLocked(n, hashes)
	}
	return err
}

func (h *Hierarchy) withdrawGrantLocked(n *namespace, hashes []paging.BlockHash) {
	c := h.catalog
	for i := range hashes {
		h.mu.maybeYield(allocCost)
		b := c.index.find(n, &hashes[i])
		if b == nil {
			continue
		}

		switch g := c.index.grants[b.id]; {
		case g.arrived:
		case g.askers > 1:
			g.askers--
			c.index.grants[b.id] = g
		default:
			c.endGrant(b)
		}
	}
}

// mergeGrantLocked takes over the grant that another node has for the stored block b, and reports whether the
// tenant can afford it. The caller holds the admitting mutex.
func (h *Hierarchy) mergeGrantLocked(b *block, from *BlockSettings, now uint32) bool {
	c, n := h.catalog, h.catalog.index.namespaceOf(b)
	isComplete := c.ram.parts(b).Union(c.servedFromDisks(b)).Contains(n.requiredParts(b))
	if !isComplete {
		return false
	}

	var cost grantCost
	cost.add(c, n, b, int(b.position))
	if h.refusalLocked(n, cost, 0) != NotRefused {
		return false
	}

	// The arrival of a copy is not a use. With a maximum age, the copy has inherited its last use already.
	usedAt := now - min(now, secondsOf(from.Grant-from.GrantRemaining))
	if b.hits == 0 && !b.has(granted) && n.tenant.quota.MaxAge == 0 {
		b.lastUsed = usedAt
	}
	c.grant(b, n.tenant.grantSeconds(from.Grant), usedAt)
	return true
}
