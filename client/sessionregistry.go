package client

import (
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
)

// sessionRegistry tracks a client's open sessions by name, so that reconnects and Close reach
// them. The zero value is ready to use.
type sessionRegistry struct {
	mu     sync.Mutex
	byName map[string]*Session
	closed bool
}

// add registers a session. It fails if the name is already open.
func (r *sessionRegistry) add(s *Session) error {
	r.mu.Lock()
	defer r.mu.Unlock()

	name := s.opts.Name
	switch {
	case r.closed:
		return fmt.Errorf("session %q: client: %w", name, paging.ErrClosed)
	case r.byName[name] != nil:
		return fmt.Errorf("session %q is already open in this client: close that Session first: %w",
			name, paging.ErrInvalid)
	}

	if r.byName == nil {
		r.byName = map[string]*Session{}
	}

	r.byName[name] = s
	return nil
}

func (r *sessionRegistry) remove(s *Session) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byName[s.opts.Name] == s {
		delete(r.byName, s.opts.Name)
	}
}

// all returns a snapshot of the open sessions.
func (r *sessionRegistry) all() []*Session {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Collect(maps.Values(r.byName))
}

// onReconnect reopens all sessions after the client has reconnected.
func (r *sessionRegistry) onReconnect() {
	for _, s := range r.all() {
		s.onReconnect()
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
}
