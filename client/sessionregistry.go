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

// maxRemoteSessions limits a remote client's open sessions to what one WatchSessions call
// accepts.
const maxRemoteSessions = 1024

// sessionRegistry tracks a client's open sessions by name, so that events from the node and
// reconnects reach the right Session. The zero value is ready to use.
type sessionRegistry struct {
	mu          sync.Mutex
	byName      map[string]*Session
	namesCtx    context.Context // cancelled when byName changes; created on demand
	cancelNames context.CancelFunc
	closed      bool
}

// add registers a session. It fails if the name is already open, or if a remote client has reached
// maxRemoteSessions.
func (r *sessionRegistry) add(s *Session, remote bool) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	name := s.opts.Name
	switch {
	case r.closed:
		return fmt.Errorf("session %q: client: %w", name, paging.ErrClosed)
	case r.byName[name] != nil:
		return fmt.Errorf("session %q is already open in this client: close that Session first: %w",
			name, paging.ErrInvalid)
	case remote && len(r.byName) >= maxRemoteSessions:
		return fmt.Errorf("session %q: a remote client can have at most %d sessions open: %w",
			name, len(r.byName), paging.ErrNoSpace)
	}

	if r.byName == nil {
		r.byName = map[string]*Session{}
	}

	r.byName[name] = s
	r.notifyLocked()
	return nil
}

func (r *sessionRegistry) remove(s *Session) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byName[s.opts.Name] == s {
		delete(r.byName, s.opts.Name)
		r.notifyLocked()
	}
}

// notifyLocked cancels the context that watchNames returned.
func (r *sessionRegistry) notifyLocked() {
	if r.cancelNames != nil {
		r.cancelNames()
		r.namesCtx = nil
		r.cancelNames = nil
	}
}

// all returns a snapshot of the open sessions.
func (r *sessionRegistry) all() []*Session {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Values(r.byName))
}

// watchNames returns the sorted session names and a context that ends when they change.
func (r *sessionRegistry) watchNames() ([]string, context.Context) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.namesCtx == nil {
		r.namesCtx, r.cancelNames = context.WithCancel(context.Background())
	}
	return slices.Sorted(maps.Keys(r.byName)), r.namesCtx
}

// onReconnect reopens all sessions after the client has reconnected.
func (r *sessionRegistry) onReconnect() {
	for _, s := range r.all() {
		s.onReconnect()
	}
}

// handleEvent delivers an event to its session.
func (r *sessionRegistry) handleEvent(e *kvtierv1.SessionEvent) {
	r.mu.Lock()
	s := r.byName[e.GetSession()]
	r.mu.Unlock()
	if s != nil {
		s.handleEvent(decodeSessionEvent(e))
	}
}

// close closes all sessions and rejects new ones.
func (r *sessionRegistry) close() {
	r.mu.Lock()
	r.closed = true
	r.mu.Unlock()
	for _, s := range r.all() {
		s.Close()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.notifyLocked()
}

func decodeSessionEvent(e *kvtierv1.SessionEvent) SessionEvent {
	out := SessionEvent{
		Session:      e.GetSession(),
		Tenant:       e.GetTenant(),
		Gone:         e.GetGone(),
		Owner:        hex.EncodeToString(e.GetOwner()),
		OwnerAddress: e.GetOwnerAddress(),
		Epoch:        e.GetEpoch(),
		Target:       hex.EncodeToString(e.GetTarget()),
		Blocks:       e.GetBlocks(),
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
		names, namesCtx := c.sessions.watchNames()
		start := time.Now()
		if len(names) == 0 {
			select {
			case <-namesCtx.Done():
			case <-l.Ctx.Done():
			}
			continue
		}

		// Back off only if the stream failed soon after it started, not if the set of sessions
		// changed.
		c.watchOnce(namesCtx, l, names)
		if namesCtx.Err() != nil || time.Since(start) > maxRetryDelay {
			retry.Reset()
		}

		// Always wait briefly, so that sessions that are opened together cause only one restart.
		sleep(l.Ctx, retry.NextBackOff())
	}
}

// watchOnce runs one WatchSessions stream until it fails or the set of sessions changes.
func (c *Client) watchOnce(namesCtx context.Context, l *link, names []string) {
	ctx, cancel := context.WithCancel(l.Ctx)
	defer cancel()
	defer context.AfterFunc(namesCtx, cancel)()

	//nolint:contextcheck // bounded by the link
	stream, err := l.Sessions.WatchSessions(ctx, &kvtierv1.WatchSessionsRequest{Sessions: names})
	for err == nil {
		var m *kvtierv1.WatchSessionsResponse
		if m, err = stream.Recv(); err == nil {
			l.RecordResponse()
			c.sessions.handleEvent(m.GetEvent())
		}
	}
}
