package attach

import (
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/sessions"
)

// maxAnnouncedExtents limits the announcements kept for an engine that is not reading its stream.
const maxAnnouncedExtents = 1 << 14

// outbox buffers notifications for an engine until its stream handler sends them. Its size is
// bounded even if the engine stops reading.
type outbox struct {
	signal chan struct{} // capacity 1

	mu              sync.Mutex // acquired after Attachment.mu
	extents         []*kvtierv1.Extent
	revoked         []uint64
	shutdownTimeout time.Duration // nonzero if a shutdown notice is pending

	watchMu     sync.Mutex      // separate from mu because it is held across calls into package sessions
	watch       *sessions.Watch // created on first use
	watchClosed bool
}

// wake signals ch unless it is nil or already signaled.
func wake(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

func (o *outbox) addExtents(extents []*kvtierv1.Extent) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.extents = append(o.extents, extents...)
	o.extents = o.extents[max(0, len(o.extents)-maxAnnouncedExtents):]
	wake(o.signal)
}

func (o *outbox) addRevocations(ids []uint64, allOverdue func() []uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.revoked = append(o.revoked, ids...)
	if len(o.revoked) > maxLeases {
		// The engine is not reading its stream. Drop duplicates and leases that have since ended.
		o.revoked = allOverdue()
	}
	wake(o.signal)
}

func (o *outbox) addShutdownNotice(timeout time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.shutdownTimeout = timeout
	wake(o.signal)
}

func (o *outbox) watchSession(source *sessions.Service, tenant, session string) (err error) {
	o.watchMu.Lock()
	defer o.watchMu.Unlock()
	if o.watchClosed {
		return errDetached
	}
	if o.watch == nil {
		if o.watch, err = source.Follow(tenant, o.signal); err != nil {
			return err
		}
	}
	return o.watch.Add(session)
}

func (o *outbox) closeWatch() {
	o.watchMu.Lock()
	defer o.watchMu.Unlock()
	if o.watch != nil {
		o.watch.Close()
	}
	o.watch = nil
	o.watchClosed = true
}

func (o *outbox) takeSessionEvents() []*kvtierv1.SessionEvent {
	o.watchMu.Lock()
	defer o.watchMu.Unlock()
	if o.watch == nil {
		return nil
	}
	return o.watch.Take()
}

// drain empties the outbox and returns its messages, merged with progress, in sending order.
func (o *outbox) drain(progress []*kvtierv1.PrefetchProgress) (out []*kvtierv1.AttachResponse) {
	sessionEvents := o.takeSessionEvents()
	o.mu.Lock()
	defer o.mu.Unlock()

	if len(o.extents) > 0 {
		added := &kvtierv1.ExtentsAdded{Extents: o.extents}
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_ExtentsAdded{ExtentsAdded: added}})
	}
	if len(o.revoked) > 0 {
		r := &kvtierv1.Revocation{LeaseIds: o.revoked, Reason: kvtierv1.RevocationReason_REVOCATION_REASON_OVERDUE}
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Revocation{Revocation: r}})
	}

	for _, p := range progress {
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Prefetch{Prefetch: p}})
	}

	for _, e := range sessionEvents {
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Session{Session: e}})
	}

	if o.shutdownTimeout > 0 {
		notice := &kvtierv1.Stopping{Timeout: durationpb.New(o.shutdownTimeout)}
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Stopping{Stopping: notice}})
	}

	o.extents = nil
	o.revoked = nil
	o.shutdownTimeout = 0
	return out
}
