package sessions

import (
	"context"
	"fmt"
	"strings"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

const (
	maxWatched        = 1024  // sessions per Watch
	maxDynamicWatched = 65536 // sessions per Watch created by NewDynamicWatch
	maxPendingChanges = 4096  // queued changes; on overflow, every watched session is reported
)

// Watch reports changes to sessions. Each event carries the current state, so consecutive changes
// may be coalesced. An unchanged state may be reported again, because a rescan of the directory
// replica (at startup, or after a snapshot is restored) notifies every Watch.
type Watch struct {
	records      *recordView
	sessionNames map[string]struct{} // full names; nil watches the whole tenant
	limit        int                 // maximum size of sessionNames
	removeGone   bool                // stop watching sessions once they are gone
	tenant       string              // empty means all tenants
	signal       chan struct{}       // fires when TakeEvents has events
	pending      map[string]struct{} // sessions changed since the last TakeEvents; guarded by recordView.mu
	all          bool                // report every session; guarded by recordView.mu
}

// Watch watches the named sessions of a tenant. No names means the whole tenant, and an empty
// tenant the whole cluster. The first events give the current state. The caller must close the
// Watch and limit how many are open.
func (s *Service) Watch(tenant string, sessions []string) (*Watch, error) {
	if err := s.checkReady(); err != nil {
		return nil, err
	}

	w := &Watch{
		records: s.records,
		tenant:  tenant,
		signal:  make(chan struct{}, 1),
		limit:   maxWatched,
		all:     true,
		pending: map[string]struct{}{},
	}
	w.signal <- struct{}{}
	return w, s.records.addWatch(w, sessions)
}

// NewDynamicWatch returns a Watch that starts with no sessions. The caller adds up to 65,536 with
// Add, and each is removed again when it is closed or expires. signal fires when TakeEvents has
// events. It must have capacity 1, and may be shared with other event sources.
func (s *Service) NewDynamicWatch(tenant string, signal chan struct{}) (*Watch, error) {
	if err := s.checkReady(); err != nil {
		return nil, err
	}

	w := &Watch{
		records:      s.records,
		tenant:       tenant,
		signal:       signal,
		limit:        maxDynamicWatched,
		removeGone:   true,
		sessionNames: map[string]struct{}{},
		pending:      map[string]struct{}{},
	}
	return w, s.records.addWatch(w, nil)
}

// addWatch registers a new Watch.
func (v *recordView) addWatch(w *Watch, sessions []string) error {
	if len(sessions) > maxWatched {
		return fmt.Errorf("%d sessions to watch, want at most %d: %w", len(sessions), maxWatched, paging.ErrInvalid)
	}

	for _, name := range sessions {
		if err := w.Add(name); err != nil {
			return err
		}
	}

	v.mu.Lock()
	defer v.mu.Unlock()
	v.mu.watchers[w] = struct{}{}
	return nil
}

// Add watches another session of the Watch's tenant.
func (w *Watch) Add(session string) error {
	fullName, err := joinName(w.tenant, session)
	if err != nil {
		return err
	}

	w.records.mu.Lock()
	defer w.records.mu.Unlock()

	if w.sessionNames == nil {
		w.sessionNames = map[string]struct{}{}
	}
	if _, exists := w.sessionNames[fullName]; !exists && len(w.sessionNames) >= w.limit {
		return fmt.Errorf("already watching the maximum of %d sessions: %w", w.limit, paging.ErrInvalid)
	}

	w.sessionNames[fullName] = struct{}{}

	// Report the session's current state at once, without waiting for a change.
	w.pending[fullName] = struct{}{}
	w.wake()
	return nil
}

// Close stops the Watch.
func (w *Watch) Close() {
	w.records.mu.Lock()
	defer w.records.mu.Unlock()
	delete(w.records.mu.watchers, w)
}

// wake signals the Watch's reader without blocking.
func (w *Watch) wake() {
	select {
	case w.signal <- struct{}{}:
	default:
	}
}

// Ready returns a channel that fires when TakeEvents has events.
func (w *Watch) Ready() <-chan struct{} { return w.signal }

// TakeEvents returns an event for each session that changed since the last call. It does not block.
func (w *Watch) TakeEvents() (events []*kvtierv1.SessionEvent) {
	records := w.records
	var sessionNames []string
	records.mu.Lock()
	all := w.all
	w.all = false
	for name := range w.pending {
		sessionNames = append(sessionNames, name)
	}

	clear(w.pending)

	// To report every session, use the watched names if there are any, and otherwise scan the
	// replica below.
	if all && w.sessionNames != nil {
		sessionNames = sessionNames[:0]
		for name := range w.sessionNames {
			sessionNames = append(sessionNames, name)
		}
		all = false
	}
	records.mu.Unlock()

	if all {
		records.eachSession(func(rec *dirstate.Session) {
			if w.tenant == "" || dirstate.TenantOf(rec.GetSession()) == w.tenant {
				sessionNames = append(sessionNames, rec.GetSession())
			}
		})
	}

	// Build the events without the lock, because currentEvent takes it to read the record.
	var gone []string
	for _, fullName := range sessionNames {
		e := records.currentEvent(fullName)
		events = append(events, e)
		if e.GetGone() && w.removeGone {
			gone = append(gone, fullName)
		}
	}
	w.remove(gone)
	return events
}

// remove stops watching deleted sessions, unless they have been added again.
func (w *Watch) remove(sessionNames []string) {
	if len(sessionNames) == 0 {
		return
	}
	w.records.mu.Lock()
	defer w.records.mu.Unlock()
	for _, fullName := range sessionNames {
		if _, exists := w.pending[fullName]; !exists {
			delete(w.sessionNames, fullName)
		}
	}
}

// currentEvent describes a session's current state.
func (v *recordView) currentEvent(fullName string) *kvtierv1.SessionEvent {
	tenant, name := splitName(fullName)
	e := &kvtierv1.SessionEvent{Session: name, Tenant: tenant}
	rec := v.get(fullName)
	if rec == nil {
		e.Gone = true
		return e
	}

	e.State = rec.GetState()
	e.Owner = rec.GetOwner()
	e.Epoch = rec.GetEpoch()
	e.Target = rec.GetTarget()
	e.Blocks = rec.GetChain().GetBlocks()
	node, _ := v.nodeRecord(ownerOf(rec))
	e.OwnerAddress = node.RPCAddress
	return e
}

// Next blocks until there are events. It returns ctx's error, or paging.ErrClosed on shutdown.
func (w *Watch) Next(ctx context.Context) ([]*kvtierv1.SessionEvent, error) {
	for {
		select {
		case <-w.signal:
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-w.records.ctx.Done():
			return nil, fmt.Errorf("this node is shutting down: %w", paging.ErrClosed)
		}
		if events := w.TakeEvents(); len(events) > 0 {
			return events, nil
		}
	}
}

// matchesLocked reports whether the Watch covers a session.
func (w *Watch) matchesLocked(fullName string) bool {
	if w.sessionNames != nil {
		_, ok := w.sessionNames[fullName]
		return ok
	}
	return w.tenant == "" || strings.HasPrefix(fullName, w.tenant+"/")
}

// notify wakes await calls and the watchers of the changed sessions.
func (v *recordView) notify(sessionNames []string, all bool) {
	v.mu.Lock()
	defer v.mu.Unlock()

	// Closing the channel wakes every waiter, and each one reads its own record again.
	close(v.mu.changed)
	v.mu.changed = make(chan struct{})
	for w := range v.mu.watchers {
		affected := all
		w.all = w.all || all
		for _, fullName := range sessionNames {
			if !w.matchesLocked(fullName) {
				continue
			}
			affected = true

			// Bound the memory of a slow reader: forget the individual changes and report every
			// session instead.
			if len(w.pending) >= maxPendingChanges {
				w.all = true
				clear(w.pending)
			} else {
				w.pending[fullName] = struct{}{}
			}
		}

		if affected {
			w.wake()
		}
	}
}
