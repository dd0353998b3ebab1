package attach

import (
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
)

// registry indexes the attached and quarantined engines of a node and limits their number.
type registry struct {
	limiter *auth.FairLimiter

	mu     sync.RWMutex
	byID   map[ID]*Attachment
	closed bool
}

// add registers an attachment. It fails during shutdown or if the tenant has too many.
func (r *registry) add(a *Attachment) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.closed {
		return errShuttingDown
	}
	if err := r.limiter.TryAcquire(a.caller.Tenant, 1); err != nil {
		return fmt.Errorf("too many attached or quarantined engines (max-attachments): %w", err)
	}
	r.byID[a.id] = a
	return nil
}

// remove unregisters an attachment. It is idempotent.
func (r *registry) remove(a *Attachment) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byID[a.id] == a {
		delete(r.byID, a.id)
		r.limiter.Release(a.caller.Tenant, 1)
	}
}

// findForUID returns an attachment created by the given user. A leaked ID is useless to others.
func (r *registry) findForUID(id ID, uid uint32) (*Attachment, error) {
	r.mu.RLock()
	defer r.mu.RUnlock()
	a, ok := r.byID[id]
	if !ok || a.caller.UID != uid {
		return nil, newUnknownAttachmentError(id)
	}
	return a, nil
}

func newUnknownAttachmentError(id ID) error {
	return fmt.Errorf("attachment %s: %w", id.Short(), paging.ErrUnknownAttachment)
}

// all returns the attachments in unspecified order.
func (r *registry) all() []*Attachment {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return slices.Collect(maps.Values(r.byID))
}

// close makes later calls to add fail.
func (r *registry) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closed = true
}
