package client

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// link is one connection to a node together with its data plane. A failed link is never reused;
// the client's reconnect loop replaces it.
type link struct {
	*Conn
	plane        dataPlane
	shm          *shmPlane // the same object as plane for a local client, nil for a remote one
	reservations *reservationTable
	connectedAt  time.Time
}

// dataPlane moves page contents between the client and the node. It is chosen when connecting:
// shmPlane for Config.Socket and streamPlane for Config.Address.
type dataPlane interface {
	// handshake prepares the connection and starts the plane's goroutines.
	handshake(ctx context.Context) error
	// shutdown releases the plane's resources after the connection has closed.
	shutdown()

	// fetch returns a lease of at most rows blocks. packed is the encoded form of r.Hashes.
	fetch(ctx context.Context, r *FetchRequest, packed []byte, rows int) (*Lease, error)
	// freeLease frees the memory of a lease that has ended and has no open views.
	freeLease(lease *Lease, state uint64)
	// confirmRelease releases a lease synchronously and records whether its pages were lost.
	confirmRelease(ctx context.Context, lease *Lease)

	// reserve fills in the outcomes of a new reservation and allocates its memory.
	reserve(ctx context.Context, a *Reservation, r *ReserveRequest, packed []byte) error
	// commit publishes rows and returns one encoded Outcome for each. req holds the encoded options.
	commit(ctx context.Context, a *Reservation, rows []int, o *CommitOptions, req *kvtierv1.CommitRequest) ([]byte, error)
	// abort ends a reservation on the node.
	abort(ctx context.Context, a *Reservation) error
	// freeReservation frees the memory allocated by reserve.
	freeReservation(a *Reservation)
}

// attachmentID returns the ID of the attachment, or nil for a remote client.
func (l *link) attachmentID() []byte {
	if l.shm == nil {
		return nil
	}
	return l.shm.id
}

// shutdown closes the connection and ends its reservations, leases and tickets.
func (l *link) shutdown(cause error) {
	l.Close(cause)
	l.reservations.close()
	l.plane.shutdown()
}

// shmPlane is the data plane of a local client. It holds an attachment, receives the node's memory
// over the fd socket, and reads and writes pages in place.
type shmPlane struct {
	*Conn
	client *Client

	// Constant after the handshake.
	id          []byte // attachment ID
	tenant      string
	ttl         time.Duration   // the node's default lease TTL
	fenceExtent paging.ExtentID // 0 unless Config.Fences is set
	fdConn      *shm.FDConn

	extents    *Set
	leases     *leaseTable
	tickets    *ticketTable
	lastHandle atomic.Uint32 // last handle assigned to a region
}

// leaseTable tracks the leases of one attachment. It renews them and applies revocations.
type leaseTable struct {
	mux     *Mux
	counts  *counts
	maxHold time.Duration
	wakeup  chan struct{} // signaled when renewDue moves earlier

	mu       sync.Mutex
	leases   map[uint64]*Lease
	renewDue time.Time // earliest pending renewal; zero if there is none
	closeErr error

	// A revocation can overtake the Fetch that registers its lease. early is a ring of such lease
	// IDs, and earlyCount is the total ever added to it. earlyCount may be read without mu.
	early      [16]uint64
	earlyCount atomic.Uint64
}

func newLeaseTable(m *Mux, stats *counts, maxHold time.Duration) *leaseTable {
	return &leaseTable{mux: m, counts: stats, maxHold: maxHold, wakeup: make(chan struct{}, 1), leases: map[uint64]*Lease{}}
}

// Options configures a Conn.
type Options struct {
	CallTimeout  time.Duration // limits pings
	StallTimeout time.Duration // silence after which the breaker opens
	Log          *slog.Logger
	OnTrip       func() // called when the breaker opens
	OnReset      func() // called after the breaker has closed again
}

// Conn is a gRPC connection guarded by a circuit breaker. It is safe for concurrent use once
// StartAttached or StartRemote has returned.
type Conn struct {
	GRPC  *grpc.ClientConn
	Pages kvtierv1.PagesServiceClient
	Mux   *Mux            // nil without an attachment
	Ctx   context.Context // cancelled, with a cause, when the connection fails or is closed

	opts         Options
	stallTimeout time.Duration // StallTimeout plus twice the round-trip time
	cancel       context.CancelCauseFunc
	routines     sync.WaitGroup

	// Inputs of the watchdog. They are atomic to keep locks off the path of a cache hit.
	responses     atomic.Uint64 // total messages received
	callsStarted  atomic.Uint64 // total calls started
	activeRPCs    atomic.Int64  // unary calls and page streams in flight
	transfers     atomic.Int64  // page streams that are transferring data
	wantResponses atomic.Uint64 // value that responses must reach after a page stream stalled

	breakerOpen atomic.Bool
	pinging     atomic.Bool   // a unary ping is in flight
	idle        atomic.Bool   // the watchdog has stopped ticking
	wakeup      chan struct{} // wakes an idle watchdog

	mu            sync.Mutex
	breakerCtx    context.Context // cancelled when the breaker opens, replaced when it closes
	cancelBreaker context.CancelCauseFunc
}

// New takes ownership of cc. The connection fails when ctx ends. The caller must call Close.
func New(ctx context.Context, cc *grpc.ClientConn, opts Options) *Conn {
	c := &Conn{GRPC: cc, Pages: kvtierv1.NewPagesServiceClient(cc), opts: opts, stallTimeout: opts.StallTimeout, wakeup: make(chan struct{}, 1)}
	c.Ctx, c.cancel = context.WithCancelCause(ctx)
	c.breakerCtx, c.cancelBreaker = context.WithCancelCause(c.Ctx)
	return c
}

// Attach multiplexes calls over stream, whose Hello exchange is complete. onEvent receives the
// messages that no call is waiting for and must not block.
func (l *Conn) Attach(stream AttachStream, onEvent func(*kvtierv1.AttachResponse)) {
	l.Mux = newMux(stream, &l.responses, onEvent)
	l.Mux.nextID.Store(1) // the Hello used request ID 1
}

// StartAttached starts the watchdog and begins to serve the stream passed to Attach.
func (l *Conn) StartAttached() {
	l.Go(l.watchdog)
	l.Go(func() { l.Mux.writeLoop(l.Ctx) })
	l.Go(func() {
		err := l.Mux.readLoop()
		//nolint:errorlint // callers must only match ErrUnavailable
		l.Fail(fmt.Errorf("attachment stream ended: %w: %v", paging.ErrUnavailable, err))
	})
}

// Go runs f in a goroutine that Close waits for. f must return when Ctx ends.
func (l *Conn) Go(f func()) { l.routines.Go(f) }

// BreakerOpen reports whether the node is currently considered unresponsive.
func (l *Conn) BreakerOpen() bool { return l.breakerOpen.Load() }

// RecordResponse counts a message from a stream that the caller manages as proof of liveness.
func (l *Conn) RecordResponse() { l.responses.Add(1) }

// Fail ends the connection. The first error wins.
func (l *Conn) Fail(err error) { l.cancel(err) }

// receiveExtents maps the extents that the node sends, until the fd socket or the connection closes.
func (l *shmPlane) receiveExtents() {
	for {
		extents, err := l.fdConn.RecvExtents(l.Ctx)
		if err != nil {
			//nolint:errorlint // a closed socket must not look like a closed client
			l.Fail(fmt.Errorf("fd socket closed: %w: %v", paging.ErrUnavailable, err))
			return
		}
		for i := range extents {
			if err = l.extents.Add(&extents[i]); err != nil {
				//nolint:errorlint // callers must only match ErrUnavailable
				l.Fail(fmt.Errorf("receive extent: %w: %v", paging.ErrUnavailable, err))
				break
			}
		}
		// Close the descriptors that Add did not take.
		for i := range extents {
			extents[i].Discard()
		}
	}
}

// handleEvent dispatches node events and responses whose caller gave up. It runs on the stream's reader
// and must not block.
func (l *shmPlane) handleEvent(msg *kvtierv1.AttachResponse) {
	switch m := msg.GetMessage().(type) {
	case *kvtierv1.AttachResponse_Revocation:
		l.leases.revoke(m.Revocation.GetLeaseIds())
	case *kvtierv1.AttachResponse_Prefetch:
		l.tickets.handleProgress(m.Prefetch)
	case *kvtierv1.AttachResponse_Session:
		l.client.sessions.handleEvent(m.Session)
	case *kvtierv1.AttachResponse_Stopping:
		l.client.log.Info("node is stopping", "within", m.Stopping.GetWithin().AsDuration())
	case *kvtierv1.AttachResponse_Fetch:
		l.abandonLease(m.Fetch.GetLeaseId(), m.Fetch.GetAdoptToken())
	case *kvtierv1.AttachResponse_Adopt:
		l.abandonLease(m.Adopt.GetLeaseId(), nil)
	}
}

// abandonLease releases a lease, a group fetch or both, without waiting for the node.
func (l *shmPlane) abandonLease(id uint64, token []byte) {
	if id == 0 && len(token) == 0 {
		return
	}
	l.Mux.Post(func(o *Outbox) {
		if id != 0 {
			o.Releases = append(o.Releases, id)
		}
		if len(token) > 0 {
			o.AdoptTokens = append(o.AdoptTokens, token)
		}
	})
}

// revoke ends the leases that the node has revoked. An unknown lease is acknowledged immediately:
// either it was already released, or register will prevent it from being read.
func (l *leaseTable) revoke(ids []uint64) {
	var known []*Lease
	var unknown []uint64
	l.mu.Lock()
	for _, id := range ids {
		if lease := l.leases[id]; lease != nil {
			known = append(known, lease)
			continue
		}
		unknown = append(unknown, id)
		l.early[l.earlyCount.Add(1)%uint64(len(l.early))] = id
	}
	l.mu.Unlock()
	l.counts.revoked.Add(int64(len(known)))
	for _, lease := range known {
		lease.end(stateRevoked)
	}
	if len(unknown) > 0 {
		l.mux.Post(func(o *Outbox) { o.Revoked = append(o.Revoked, unknown...) })
	}
}

// register starts renewing a lease and accepts revocations for it.
func (l *leaseTable) register(lease *Lease, now time.Time) error {
	lease.renewAt = now.Add(max(lease.TTL/2, minRenewInterval))
	lease.renewUntil = now.Add(l.maxHold)
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closeErr != nil {
		return l.closeErr
	}
	if _, dup := l.leases[lease.ID]; dup {
		return fmt.Errorf("node granted lease %d twice: %w", lease.ID, paging.ErrInvalid)
	}

	// If the ring wrapped while the fetch was in flight, a revocation may have been overwritten.
	wrapped := l.earlyCount.Load()-lease.earlyCount > uint64(len(l.early))
	if wrapped || slices.Contains(l.early[:], lease.ID) {
		lease.state.Or(stateRevoked)
	}
	l.leases[lease.ID] = lease
	if l.renewDue.IsZero() || lease.renewAt.Before(l.renewDue) {
		l.renewDue = lease.renewAt
		select {
		case l.wakeup <- struct{}{}:
		default:
		}
	}
	return nil
}

func (l *Conn) wake() {
	select {
	case l.wakeup <- struct{}{}:
	default:
	}
}

// Err returns the error that ended the connection, or ErrUnavailable if it is still open.
func (l *Conn) Err() error {
	if err := context.Cause(l.Ctx); err != nil {
		return err
	}
	return paging.ErrUnavailable
}

// Close fails the connection and its calls, and waits for its goroutines.
func (l *Conn) Close(cause error) {
	l.Fail(cause)
	l.wake()
	if l.Mux != nil {
		l.Mux.failAll(l.Err(), true)
	}
	_ = l.GRPC.Close() // fails only if already closed
	l.routines.Wait()
}

// shutdown ends all leases and tickets. Leases with open views keep their mappings, and therefore
// the fd socket, until the last view is closed.
func (l *shmPlane) shutdown() {
	// A failed handshake leaves some of these unset.
	if l.leases != nil {
		l.leases.close(l.Err())
		l.tickets.close()
	}
	if l.extents != nil {
		l.extents.Retire()
	}
}

// close ends all leases and makes register fail with err.
func (l *leaseTable) close(err error) {
	l.mu.Lock()
	l.closeErr = err
	leases := slices.Collect(maps.Values(l.leases))
	l.mu.Unlock()

	// Ending a lease calls remove, so the lock must not be held.
	for _, lease := range leases {
		lease.end(stateDetached)
	}
}

func (l *leaseTable) remove(id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.leases, id)
}

func (l *leaseTable) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.leases)
}

// reservationTable tracks the open reservations of a link, so that writers can wait for staging space.
type reservationTable struct {
	turn chan struct{} // semaphore held by the one writer that is polling for space

	mu           sync.Mutex
	reservations map[*Reservation]struct{}
	reserving    int           // Reserve calls in flight
	freed        chan struct{} // closed and replaced whenever staging space is freed
	closed       bool
}

func newReservationTable() *reservationTable {
	return &reservationTable{turn: make(chan struct{}, 1), reservations: map[*Reservation]struct{}{}, freed: make(chan struct{})}
}

// add registers a reservation. It returns false if the table is closed.
func (l *reservationTable) add(a *Reservation) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.closed {
		l.reservations[a] = struct{}{}
	}
	return !l.closed
}

func (l *reservationTable) remove(a *Reservation) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.reservations, a)
}

// nextFreed returns a channel that is closed when staging space is next freed.
func (l *reservationTable) nextFreed() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.freed
}

// close orphans all open reservations and rejects new ones.
func (l *reservationTable) close() {
	l.mu.Lock()
	l.closed = true
	open := slices.Collect(maps.Keys(l.reservations))
	l.mu.Unlock()

	for _, a := range open {
		a.orphan()
	}
}

// count returns the number of open reservations.
func (l *reservationTable) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.reservations)
}

// openViews returns the sorted IDs of leases with open views, and the total number of views.
func (l *leaseTable) openViews() (leases []uint64, views int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for id, lease := range l.leases {
		if n := lease.state.Load() & viewsMask; n > 0 {
			leases = append(leases, id)
			views += int64(n)
		}
	}
	slices.Sort(leases)
	return leases, views
}
