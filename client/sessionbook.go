package client

import (
	"context"
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// maxStreamedSessions limits a remote client's open sessions to what one WatchSessions call
// accepts.
const maxStreamedSessions = 1024

// sessionRegistry tracks a client's open sessions. The zero value is ready to use.
type sessionRegistry struct {
	mu        sync.Mutex
	byName    map[string]*Session
	unchanged context.Context // cancelled when byName changes; created on demand
	changed   context.CancelFunc
	closed    bool
}

func (b *sessionRegistry) add(s *Session, streamed bool) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	name := s.opts.Name
	switch {
	case b.closed:
		return fmt.Errorf("session %q: client: %w", name, paging.ErrClosed)
	case b.byName[name] != nil:
		return fmt.Errorf("session %q is already open in this client: close that Session first: %w", name, paging.ErrInvalid)
	case streamed && len(b.byName) >= maxStreamedSessions:
		return fmt.Errorf("session %q: a remote client can have at most %d sessions open: %w", name, len(b.byName), paging.ErrNoSpace)
	}
	if b.byName == nil {
		b.byName = map[string]*Session{}
	}
	b.byName[name] = s
	b.notifyLocked()
	return nil
}

func (b *sessionRegistry) remove(s *Session) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.byName[s.opts.Name] == s {
		delete(b.byName, s.opts.Name)
		b.notifyLocked()
	}
}

func (b *sessionRegistry) notifyLocked() {
	if b.changed != nil {
		b.changed()
		b.unchanged, b.changed = nil, nil
	}
}

// all returns a snapshot of the open sessions.
func (b *sessionRegistry) all() []*Session {
	b.mu.Lock()
	defer b.mu.Unlock()
	return slices.Collect(maps.Values(b.byName))
}

// names returns the sorted session names and a context that ends when they change.
func (b *sessionRegistry) names() ([]string, context.Context) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.unchanged == nil {
		b.unchanged, b.changed = context.WithCancel(context.Background())
	}
	return slices.Sorted(maps.Keys(b.byName)), b.unchanged
}

// onReconnect reopens all sessions after the client has reconnected.
func (b *sessionRegistry) onReconnect() {
	for _, s := range b.all() {
		s.onReconnect()
	}
}

// handleEvent delivers an event to its session.
func (b *sessionRegistry) handleEvent(e *kvtierv1.SessionEvent) {
	b.mu.Lock()
	s := b.byName[e.GetSession()]
	b.mu.Unlock()
	if s != nil {
		s.handleEvent(decodeSessionEvent(e))
	}
}

// close closes all sessions and rejects new ones.
func (b *sessionRegistry) close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	for _, s := range b.all() {
		s.Close()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.notifyLocked()
}

func decodeSessionEvent(e *kvtierv1.SessionEvent) SessionEvent {
	out := SessionEvent{
		Session: e.GetSession(), Tenant: e.GetTenant(), Gone: e.GetGone(), Owner: hex.EncodeToString(e.GetOwner()), OwnerAddress: e.GetOwnerAddress(),
		Epoch: e.GetEpoch(), Target: hex.EncodeToString(e.GetTarget()), Blocks: e.GetBlocks(),
	}
	if !out.Gone {
		out.State = sessionState(e.GetState())
	}
	return out
}

// watchSessions delivers session events to a remote client. It uses one stream for all open
// sessions, and restarts it when that set changes.
func (c *Client) watchSessions(l *link) {
	retry := newBackoff(minRetryDelay, maxRetryDelay)
	for l.Ctx.Err() == nil {
		names, unchanged := c.sessions.names()
		start := time.Now()
		if len(names) == 0 {
			select {
			case <-unchanged.Done():
			case <-l.Ctx.Done():
			}
			continue
		}
		c.watchOnce(unchanged, l, names)
		if unchanged.Err() != nil || time.Since(start) > maxRetryDelay {
			retry.Reset()
		}

		// Even the shortest delay helps, by batching sessions that are opened together.
		sleep(l.Ctx, retry.NextBackOff())
	}
}

// watchOnce runs one WatchSessions stream until it fails or the set of sessions changes.
func (c *Client) watchOnce(unchanged context.Context, l *link, names []string) {
	ctx, cancel := context.WithCancel(l.Ctx)
	defer cancel()
	defer context.AfterFunc(unchanged, cancel)()
	//nolint:contextcheck // bounded by the link
	stream, err := kvtierv1.NewSessionsServiceClient(l.GRPC).WatchSessions(ctx, &kvtierv1.WatchSessionsRequest{Sessions: names})
	for err == nil {
		var m *kvtierv1.WatchSessionsResponse
		if m, err = stream.Recv(); err == nil {
			l.RecordResponse()
			c.sessions.handleEvent(m.GetEvent())
		}
	}
}
