package client

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/client/internal/conn"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// link is one connection to a node together with its transport. A failed link is never reused;
// the client's reconnect loop replaces it.
type link struct {
	*conn.Conn
	transport    pageTransport
	shm          *shmTransport // the same object as transport for a local client, nil for a remote one
	reservations *reservationTable
	connectedAt  time.Time
}

// pageTransport moves page contents between the client and the node. It is chosen when connecting:
// shmTransport for Config.Socket and streamTransport for Config.Address.
type pageTransport interface {
	// handshake prepares the connection and starts the transport's goroutines.
	handshake(ctx context.Context) error
	// shutdown releases the transport's resources after the connection has closed.
	shutdown()

	// fetch returns a lease on the requested blocks. packed is the encoded form of r.Hashes.
	fetch(ctx context.Context, r *FetchRequest, packed []byte) (*Lease, error)
	// freeLease frees the memory of a lease that has ended and has no open views.
	freeLease(lease *Lease, state uint64)
	// confirmRelease releases a lease synchronously and records whether its pages were lost.
	confirmRelease(ctx context.Context, lease *Lease)

	// reserve fills in the outcomes of a new reservation and allocates its memory.
	reserve(ctx context.Context, res *Reservation, r *ReserveRequest, packed []byte) error
	// commit publishes rows and returns one encoded Outcome for each. req holds the encoded options.
	commit(
		ctx context.Context,
		res *Reservation,
		rows []int,
		o *CommitOptions,
		req *kvtierv1.CommitRequest,
	) ([]byte, error)
	// abort ends a reservation on the node.
	abort(ctx context.Context, res *Reservation) error
	// freeReservation frees the memory allocated by reserve.
	freeReservation(res *Reservation)
}

// attachmentID returns the ID of the attachment, or nil for a remote client.
func (l *link) attachmentID() []byte {
	if l.shm == nil {
		return nil
	}
	return l.shm.id
}

// shutdown closes the connection and ends its reservations, leases and prefetches.
func (l *link) shutdown(cause error) {
	l.Close(cause)
	l.reservations.close()
	l.transport.shutdown()
}

// connect opens a link and registers the client's namespaces on it.
func (c *Client) connect(ctx context.Context) (*link, error) {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.DialTimeout)
	defer cancel()

	cc, err := c.cfg.endpoint().Dial()
	if err != nil {
		return nil, err
	}

	l := &link{reservations: newReservationTable(), connectedAt: time.Now()}

	//nolint:contextcheck // the connection outlives ctx, which only bounds the handshake
	l.Conn = conn.New(c.ctx, cc, conn.Options{
		CallTimeout:  c.cfg.CallTimeout,
		StallTimeout: c.cfg.StallTimeout,
		Log:          c.log,
		OnTrip:       func() { c.counts.stalls.Add(1) },
		OnReset:      c.notify,
	})

	if c.cfg.Socket != "" {
		l.shm = &shmTransport{Conn: l.Conn, client: c}
		l.transport = l.shm
	} else {
		l.transport = &streamTransport{Conn: l.Conn, client: c}
	}

	if err = l.transport.handshake(ctx); err == nil {
		err = c.registerAllNamespaces(ctx, l)
	}
	if err != nil {
		l.shutdown(err)
		return nil, err
	}

	// A local client's Attach stream keeps its namespaces registered. A remote client has no such
	// stream, so it needs a goroutine for that.
	if l.shm == nil {
		l.Go(func() { c.refreshNamespaces(l) })
	}
	return l, nil
}
