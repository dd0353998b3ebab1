package sessions

import (
	"context"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/directory"
)

// storeBackup stores block hashes that a session's owner sent to this node.
func (m *Manager) storeBackup(ctx context.Context, q *kvtierv1.PutSessionHashesRequest) error {
	names, err := unpackNames(q.GetBlockHashes())
	if err != nil {
		return err
	}
	// One at a time, and none while this node takes the session over.
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	_, release, err := m.hold(ctx, q.GetSession())
	if err != nil {
		return err
	}
	x := m.record(q.GetSession())
	defer func() {
		release()
		if x == nil || ownerOf(x) != m.cfg.Self {
			m.forget(q.GetSession())
		}
	}()
	if len(names) == 0 || x != nil && (x.GetEpoch() > q.GetEpoch() || x.GetEpoch() == q.GetEpoch() && ownerOf(x) == m.cfg.Self) {
		return nil // the epoch is over, or this node owns it and has the authoritative copy
	}
	m.wrote(q.GetSession())
	return m.cfg.Store.Keep(q.GetSession(), q.GetEpoch(), q.GetFirstBlock(), names)
}

// foresee notes what the replica of this node will show of a session.
func (m *Manager) foresee(x *directory.Session) {
	m.mu.Lock()
	if len(m.mu.ahead) < maxAhead {
		m.mu.ahead[x.GetSession()] = aheadRecord{x, time.Now()}
	}
	m.mu.Unlock()
	m.noteChanged([]string{x.GetSession()}, false)
}

// Bounds of what is noted ahead of the replica.
const (
	maxAhead    = 4096
	aheadAtMost = 30 * time.Second
)
