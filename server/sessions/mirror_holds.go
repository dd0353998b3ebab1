package sessions

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

const (
	holdRenewalInterval = 30 * time.Second

	// A renewal visits each block under the tier's lock. So a session without new blocks takes part in only one of
	// this many rounds, which is still twice per tier.MirrorHoldTimeout.
	roundsPerQuietRenewal = 4
)

// mirrorHolder keeps the local copies of mirrored sessions in the cache while those sessions are in use. The owner
// and the backup each go by their own replica and hashes, so the backup's copy outlasts a failed owner.
type mirrorHolder struct {
	*env

	mu       sync.Mutex
	sessions map[string]*dirstate.Session // the mirrored ones that this node owns or backs up
}

// notify handles a change of a session's record. rec is nil if the session is closed.
func (m *mirrorHolder) notify(fullName string, rec *dirstate.Session) {
	isHere := rec.GetMirror() && (ownerOf(rec) == m.cfg.Self || backupOf(rec) == m.cfg.Self)
	m.mu.Lock()
	previous := m.sessions[fullName]
	if isHere {
		m.sessions[fullName] = rec
	} else {
		delete(m.sessions, fullName)
	}
	m.mu.Unlock()
	if isHere || previous == nil {
		return
	}

	// Without the hashes, the holds time out. Blocks that other sessions share are held again at the next renewal.
	hashes, _ := m.cfg.Store.Hashes(fullName, previous.GetEpoch())
	for _, ns := range m.familyIDs(previous) {
		_ = m.tier.EndMirror(ns, hashes) // fails only if no block is here
	}
}

// trackedSessions returns the sessions that have a copy here.
func (m *mirrorHolder) trackedSessions() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Collect(maps.Keys(m.sessions))
}

// renewLoop renews the holds of the sessions in use until the service closes.
func (m *mirrorHolder) renewLoop() {
	for round := 0; ; round++ {
		select {
		case <-time.After(holdRenewalInterval):
		case <-m.ctx.Done():
			return
		}

		m.mu.Lock()
		records := slices.Collect(maps.Values(m.sessions))
		m.mu.Unlock()

		// The oldest holds end first if space is short, so renew the latest session last.
		records = slices.DeleteFunc(records, m.isIdle)
		slices.SortFunc(records, func(a, b *dirstate.Session) int {
			return cmp.Compare(a.GetUsedUnixMs(), b.GetUsedUnixMs())
		})
		for _, rec := range records {
			wasJustUsed := m.unusedFor(rec) < 2*holdRenewalInterval
			if m.ctx.Err() == nil && (wasJustUsed || round%roundsPerQuietRenewal == 0) {
				m.renew(rec, wasJustUsed)
			}
		}
	}
}

// renew holds a session's local blocks. Only a session that has just been used takes holds from others.
func (m *mirrorHolder) renew(rec *dirstate.Session, wasJustUsed bool) {
	hashes, _ := m.cfg.Store.Hashes(rec.GetSession(), rec.GetEpoch()) // a failing store reports itself
	for _, ns := range m.familyIDs(rec) {
		_ = m.tier.HoldMirrored(ns, hashes, wasJustUsed) // fails only if no block is here
	}
}
