package tier_test

import (
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file adds the maximum age and RAM-only tenants to the model of model_test.go.

// residentParts returns the parts of a block that are in RAM or on a disk. It is not a use, and expires nothing.
func (cache *testCache) residentParts(hash paging.BlockHash) paging.PartSet {
	inRAM, onDisk := cache.Resident(paging.BlockID{Namespace: cache.nsID, Hash: hash})
	return inRAM.Union(onDisk)
}

// recordUse is called after each operation that may have used the blocks.
func (m *modelTest) recordUse(hashes []paging.BlockHash) {
	for _, hash := range hashes {
		m.usedBefore[hash] = time.Now()
	}
}

// forgetExpired removes the expired blocks from the model, so that serving one fails the test. Right after a Tick,
// they must be gone although no request has looked for them.
func (m *modelTest) forgetExpired(hasTicked bool) {
	for hash, usedBefore := range m.usedBefore {
		idle := time.Since(usedBefore)
		if m.limits.MaxAge == 0 || idle < m.limits.MaxAge {
			continue
		}
		delete(m.stored, hash)
		if hasTicked && !m.residentParts(hash).IsEmpty() {
			m.t.Fatalf("block %x is still stored after %v without a use", blockNumber(hash), idle)
		}
	}
}

// checkRAMOnly checks that a RAM-only tenant has no page on a disk.
func (m *modelTest) checkRAMOnly() {
	for _, d := range m.disks {
		if pages := d.Usage().Pages; m.limits.RAMOnly && pages > 0 {
			m.t.Fatalf("a disk has %d pages of a RAM-only tenant", pages)
		}
	}
}
