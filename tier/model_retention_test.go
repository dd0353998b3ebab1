package tier_test

import (
	"maps"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// This file adds grants, the maximum age and RAM-only tenants to the model of model_test.go.

// ageSlack is the extra second that a granted block outlives its maximum age.
const ageSlack = time.Second

// promise is the least that a grant must do for a block.
type promise struct {
	lifetime time.Duration
	until    time.Time
	parts    paging.PartSet // that RAM or a disk has had during the grant
}

// residentParts returns the parts of a block that are in RAM or on a disk. It is not a use, and expires nothing.
func (cache *testCache) residentParts(hash paging.BlockHash) paging.PartSet {
	inRAM, onDisk := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hash})
	return inRAM.Union(onDisk)
}

// randomGrant renews the grants of a random prompt, or asks for a lifetime and then usually writes the prompt.
func (m *modelTest) randomGrant() {
	hashes := promptHashes(m.rng.IntN(chainCount), 1+m.rng.IntN(chainLen/3))
	if m.rng.IntN(3) == 0 {
		if err := m.RenewGrant(m.nsID, hashes); err != nil {
			m.t.Fatal(err)
		}
		m.recordUse(hashes)
		m.renewPromises(hashes)
		return
	}

	if m.grant(hashes, tier.SaltHash(m.rng.IntN(3))) && m.rng.IntN(4) > 0 {
		for i, o := range m.putPrefix(hashes) {
			m.applyOutcome(hashes[i], i, m.ns.Layout.AllParts(), o)
		}
		m.recordUse(hashes)
	}
}

// grant asks for a random lifetime, checks the answer, and reports whether it was granted.
func (m *modelTest) grant(hashes []paging.BlockHash, salt tier.SaltHash) bool {
	lifetime, heldBefore := time.Duration(1+m.rng.IntN(8))*time.Second, m.SaltBytes(salt)
	result, err := m.Grant(m.nsID, hashes, lifetime, salt)
	if err != nil {
		m.t.Fatal(err)
	}
	if result.Refusal != tier.NotRefused {
		return false
	}

	if m.limits.MaxAge > 0 {
		lifetime = min(lifetime, m.limits.MaxAge)
	}
	if result.Lifetime != lifetime {
		m.t.Fatalf("got a lifetime of %v, want %v", result.Lifetime, lifetime)
	}
	share := int64(tier.DefaultSaltShare * float64(m.Tenants()[0].Grants.LimitBytes))
	if held := m.SaltBytes(salt); salt != 0 && held > max(heldBefore, share) {
		m.t.Fatalf("salt %d holds %d bytes, and its share is %d", salt, held, share)
	}

	for _, hash := range hashes {
		p := m.promises[hash]
		p.lifetime = max(p.lifetime, lifetime)
		m.promises[hash] = p
	}
	m.recordUse(hashes)
	m.renewPromises(hashes)
	return true
}

// recordUse is called after each operation that may have used the blocks.
func (m *modelTest) recordUse(hashes []paging.BlockHash) {
	for _, hash := range hashes {
		m.usedBefore[hash] = time.Now()
	}
}

// renewPromises is called after an operation of the current step that has certainly used the blocks.
func (m *modelTest) renewPromises(hashes []paging.BlockHash) {
	for _, hash := range hashes {
		if p, ok := m.promises[hash]; ok {
			p.until = m.stepStart.Add(p.lifetime)
			m.promises[hash] = p
		}
	}
}

// forgetExpired removes the expired blocks from the model, so that serving one fails the test. Right after a Tick,
// they must be gone although no request has looked for them.
func (m *modelTest) forgetExpired(hasTicked bool) {
	for hash, usedBefore := range m.usedBefore {
		idle := time.Since(usedBefore)
		if m.limits.MaxAge == 0 || idle < m.limits.MaxAge+ageSlack {
			continue
		}
		delete(m.stored, hash)
		if hasTicked && !m.residentParts(hash).IsEmpty() {
			m.t.Fatalf("block %x is still stored after %v without a use", blockNumber(hash), idle)
		}
	}
}

// checkPromises checks that no granted block has lost a page or time, and that a RAM-only tenant has no
// page on a disk.
func (m *modelTest) checkPromises() {
	maps.DeleteFunc(m.promises, func(_ paging.BlockHash, p promise) bool {
		return !time.Now().Before(p.until) || (m.diskHasFailed && !m.limits.RAMOnly)
	})
	for hash, p := range m.promises {
		parts := m.residentParts(hash)
		if !parts.Contains(p.parts) {
			m.t.Fatalf("block %x is granted for another %v, but has only parts %v of %v",
				blockNumber(hash), time.Until(p.until), parts, p.parts)
		}
		for _, s := range m.Grants(m.nsID, []paging.BlockHash{hash}) {
			if left := time.Until(p.until); s.GrantRemaining+time.Second < left { // it counts in whole seconds
				m.t.Fatalf("the grant of block %x ends in %v, want %v", blockNumber(hash), s.GrantRemaining, left)
			}
		}
		p.parts = parts
		m.promises[hash] = p
	}

	for _, d := range m.disks {
		if pages := d.Usage().Pages; m.limits.RAMOnly && pages > 0 {
			m.t.Fatalf("a disk has %d pages of a RAM-only tenant", pages)
		}
	}
}
