package attach

import (
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// outbox buffers the notifications for one engine until the handler of its Attach stream sends
// them. It holds revocations (requests to return leases that are past their deadline), the
// latest purge and the shutdown notice.
//
// Producers never wait for the engine: they add a notification and wake the handler, which calls
// takeMessages. The outbox stays bounded even if the engine stops reading.
type outbox struct {
	signal chan struct{} // wakes the stream handler; capacity 1

	mu              sync.Mutex       // acquired after Attachment.mu
	revoked         []uint64         // IDs of the leases that the engine should return
	purged          *kvtierv1.Purged // nil if no notice is pending
	shutdownTimeout time.Duration    // nonzero if a shutdown notice is pending
}

// wake signals ch unless it is nil or already signaled.
func wake(ch chan<- struct{}) {
	select {
	case ch <- struct{}{}:
	default:
	}
}

// addRevocations queues requests to return the given leases. If the queue outgrows maxLeases, it is
// replaced with the result of listOverdueLeases, which must return the ID of every lease that is
// currently past its deadline.
func (o *outbox) addRevocations(leaseIDs []uint64, listOverdueLeases func() []uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.revoked = append(o.revoked, leaseIDs...)
	if len(o.revoked) > maxLeases {
		// The engine is not reading its stream. Drop duplicates and leases that have since ended.
		o.revoked = listOverdueLeases()
	}
	wake(o.signal)
}

// addPurgeNotice queues a notice of a purge, in place of any earlier one.
func (o *outbox) addPurgeNotice(generation uint64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.purged = &kvtierv1.Purged{LatestPurge: generation}
	wake(o.signal)
}

// addShutdownNotice queues a notice that the node will stop within timeout.
func (o *outbox) addShutdownNotice(timeout time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.shutdownTimeout = timeout
	wake(o.signal)
}

// takeMessages empties the outbox and returns its notifications in sending order. The caller passes
// in the prefetch progress, which prefetchTable buffers.
func (o *outbox) takeMessages(progress []*kvtierv1.PrefetchProgress) (out []*kvtierv1.AttachResponse) {
	o.mu.Lock()
	defer o.mu.Unlock()

	if len(o.revoked) > 0 {
		r := &kvtierv1.Revocation{LeaseIds: o.revoked}
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Revocation{Revocation: r}})
	}

	for _, p := range progress {
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Prefetch{Prefetch: p}})
	}

	if o.purged != nil {
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Purged{Purged: o.purged}})
	}

	if o.shutdownTimeout > 0 {
		notice := &kvtierv1.Stopping{Timeout: durationpb.New(o.shutdownTimeout)}
		out = append(out, &kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Stopping{Stopping: notice}})
	}

	o.revoked = nil
	o.purged = nil
	o.shutdownTimeout = 0
	return out
}
