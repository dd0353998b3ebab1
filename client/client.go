package client

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cenkalti/backoff/v5"

	"github.com/kvtier/kvtier/client/internal/pagestream"
	"github.com/kvtier/kvtier/paging"
)

// Client is a client for one kvtier node. It is safe for concurrent use. Calls return ErrClosed
// after Close.
//
// Besides the methods listed here, it has those of [SessionCalls]: Session, Sessions,
// MigrateSession, CancelMigration and CloseSession.
type Client struct {
	SessionCalls // for the client's tenant

	// Calls use the current link, which is one connection to the node. When the link fails,
	// reconnectLoop replaces it. The Client holds the state that outlives a link: registered
	// namespaces, open sessions, memory budgets and counters.
	//
	// A local client's connection is called an attachment. The application may still have views (open
	// references to pages) into the shared memory of an attachment that has ended, so its link is kept
	// in closedLinks until the last view is closed.

	cfg Config
	log *slog.Logger

	ctx         context.Context // cancelled by Close
	cancel      context.CancelCauseFunc
	background  sync.WaitGroup
	link        atomic.Pointer[link]  // nil while disconnected
	leasedBytes atomic.Int64          // bytes held by remote leases
	buffers     pagestream.BufferPool // free page buffers of remote leases
	stagedBytes atomic.Int64          // bytes held by remote reservations
	lastLeaseID atomic.Uint64         // last ID assigned to a remote lease
	counts      clientCounters

	sessions sessionRegistry

	namespaces atomic.Pointer[map[paging.NamespaceID]*namespace] // copy-on-write under mu

	mu                   sync.Mutex
	connectErr           error         // the error that calls return while link is nil
	changed              chan struct{} // closed and replaced when the connection state changes
	closedLinks          []*link       // closed links with open views or reservations
	previousAttachmentID []byte        // ID of the most recently ended attachment
	previousLink         *link         // that attachment's link, until its last view is closed
	closed               bool
	closeErr             error
}

// newReconnectBackoff returns delays that grow from at most 50 ms to at most 2 s. The jitter keeps
// many engines from reconnecting at the same moment.
func newReconnectBackoff() *backoff.ExponentialBackOff {
	b := newBackoff(37*time.Millisecond, 1500*time.Millisecond)
	b.RandomizationFactor = 1.0 / 3
	return b
}

// newBackoff returns delays that double from initial up to limit, without jitter.
func newBackoff(initial, limit time.Duration) *backoff.ExponentialBackOff {
	return &backoff.ExponentialBackOff{InitialInterval: initial, MaxInterval: limit, Multiplier: 2}
}

// stableLinkAge is how long a link must last to reset the reconnect backoff.
const stableLinkAge = 2 * time.Second

// Open creates a client and tries to connect once, within ctx and Config.DialTimeout.
//
// An unreachable node is not an error: the client keeps reconnecting, calls return ErrUnavailable
// meanwhile, and Ready waits for the connection. Open fails if cfg is invalid (ErrInvalid) or the
// node rejects the client (ErrDenied, ErrIncompatible, ErrInvalid).
func Open(ctx context.Context, cfg Config) (*Client, error) {
	cfg = cfg.withDefaults()
	if err := cfg.validate(); err != nil {
		return nil, err
	}

	c := &Client{
		cfg: cfg, log: cfg.Logger, buffers: pagestream.BufferPool{Limit: cfg.ReadBufferBytes},
		changed: make(chan struct{}),
	}

	c.SessionCalls = c.sessionCalls()
	c.namespaces.Store(&map[paging.NamespaceID]*namespace{})
	c.ctx, c.cancel = context.WithCancelCause(context.Background())

	// Only a rejection fails Open. After any other error, reconnectLoop keeps trying.
	l, err := c.connect(ctx)
	if isRejection(err) {
		c.cancel(err)
		return nil, err
	}

	c.setLink(l, err)
	c.background.Go(func() { c.reconnectLoop(l) })
	return c, nil
}

// isRejection reports whether err is a rejection that retrying cannot fix.
func isRejection(err error) bool {
	return errors.Is(err, paging.ErrDenied) || errors.Is(err, paging.ErrIncompatible) ||
		errors.Is(err, paging.ErrInvalid)
}

// reconnectLoop replaces failed links until the client is closed. l may be nil.
func (c *Client) reconnectLoop(l *link) {
	retry := newReconnectBackoff()
	lastLogged := ""
	for {
		// Wait for the current link to fail. A link that fails quickly does not reset the backoff, so
		// a node that accepts and then drops connections is not retried in a tight loop.
		if l != nil {
			start := time.Now()
			c.awaitFailure(l)
			if time.Since(start) > stableLinkAge {
				retry.Reset()
			}
		}
		if !sleep(c.ctx, retry.NextBackOff()) {
			return
		}

		// Do not log the same error twice in a row, so that a long outage does not flood the log.
		var err error
		switch l, err = c.connect(c.ctx); {
		case err == nil:
			lastLogged = ""
			c.counts.reconnects.Add(1)
			c.log.Info("attached")
		case err.Error() != lastLogged && c.ctx.Err() == nil:
			lastLogged = err.Error()
			c.log.Warn("cannot attach, trying again", "error", err)
		}

		// Publish the link before waking the sessions, because they reopen on the current link.
		c.setLink(l, err)
		if l != nil {
			c.sessions.onReconnect()
		}
	}
}

// awaitFailure waits for l to fail, and then clears the current link and shuts l down.
func (c *Client) awaitFailure(l *link) {
	<-l.Ctx.Done()
	err := l.Err()
	if c.ctx.Err() == nil {
		c.log.Warn("connection lost, reconnecting", "error", err)
	}

	c.setLink(nil, err)
	l.shutdown(err)
	c.mu.Lock()
	defer c.mu.Unlock()

	// Remember the attachment, so that the next handshake can tell the node to free its leases.
	if l.shm != nil {
		c.previousAttachmentID = l.shm.id
		c.previousLink = l
		c.closedLinks = append(c.closedLinks, l)
		c.pruneClosedLinksLocked()
	}
}

// pruneClosedLinksLocked forgets closed links whose memory is no longer in use.
func (c *Client) pruneClosedLinksLocked() {
	kept := c.closedLinks[:0]
	for _, l := range c.closedLinks {
		if !l.shm.extents.IsIdle() || l.reservations.count() > 0 {
			kept = append(kept, l)
		}
	}
	clear(c.closedLinks[len(kept):])
	c.closedLinks = kept
	if c.previousLink != nil && c.previousLink.shm.extents.IsIdle() {
		c.previousLink = nil
	}
}

// sleep waits for d. It returns false if ctx has ended.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// setLink sets the link used by calls or, if l is nil, the error that they return.
func (c *Client) setLink(l *link, cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	// Whatever ended the connection, callers must be able to match ErrUnavailable.
	case cause == nil || errors.Is(cause, paging.ErrUnavailable):
	case isRejection(cause):
		cause = fmt.Errorf("not attached: %w: %w", paging.ErrUnavailable, cause)
	default:
		//nolint:errorlint // the node's ErrClosed must not look like a closed client
		cause = fmt.Errorf("not attached: %w: %v", paging.ErrUnavailable, cause)
	}

	c.connectErr = cause
	c.link.Store(l)
	c.notifyLocked()
}

// notify wakes the callers of Ready.
func (c *Client) notify() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.notifyLocked()
}

func (c *Client) notifyLocked() {
	close(c.changed)
	c.changed = make(chan struct{})
}

// Ready waits until the client is connected to a responsive node. If ctx ends first, the error
// includes the last connection failure.
func (c *Client) Ready(ctx context.Context) error {
	for {
		c.mu.Lock()
		changed := c.changed
		c.mu.Unlock()

		_, err := c.currentLink()
		if err == nil || errors.Is(err, paging.ErrClosed) {
			return err
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("%w (%w)", err, ctx.Err())
		}
	}
}

// currentLink returns the current link. It fails immediately if there is none, or if the link's
// circuit breaker is open because the node has stopped responding.
func (c *Client) currentLink() (*link, error) {
	l := c.link.Load()
	if l != nil && !l.BreakerOpen() {
		return l, nil
	}

	c.counts.unavailableCalls.Add(1)
	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	case c.closed:
		return nil, fmt.Errorf("client: %w", paging.ErrClosed)
	case l != nil:
		return nil, fmt.Errorf("node is not responding: %w", paging.ErrUnavailable)
	case c.connectErr != nil:
		return nil, c.connectErr
	}
	return nil, fmt.Errorf("not attached: %w", paging.ErrUnavailable)
}

// Close disconnects, ends all leases, reservations and prefetches, and waits for the client's
// goroutines. It is idempotent.
//
// Open views and reservations keep their memory mapped until they are closed or aborted. Close
// reports them with ErrInvalid.
func (c *Client) Close() error {
	c.mu.Lock()
	if c.closed {
		c.mu.Unlock()
		c.background.Wait()
		return c.closeErr
	}

	// Cancelling the context ends the current link. reconnectLoop then shuts it down and adds it to
	// closedLinks if its memory is still in use.
	c.closed = true
	c.mu.Unlock()
	c.cancel(fmt.Errorf("client: %w", paging.ErrClosed))
	c.sessions.close()
	c.background.Wait()

	c.mu.Lock()
	defer c.mu.Unlock()

	// Report the views and reservations that still keep memory mapped.
	var errs []error
	for _, l := range c.closedLinks {
		if leaseIDs, views := l.shm.leases.openViews(); views > 0 {
			errs = append(errs,
				fmt.Errorf("client closed with %d views open on leases %d: %w", views, leaseIDs, paging.ErrInvalid))
		}
		if n := l.reservations.count(); n > 0 {
			errs = append(errs, fmt.Errorf("client closed with %d reservations open: %w", n, paging.ErrInvalid))
		}
	}
	c.closeErr = errors.Join(errs...)
	return c.closeErr
}

// localTransport returns the shared-memory transport, for operations that need a local node.
func (c *Client) localTransport(op string) (*shmTransport, error) {
	l, err := c.currentLink()
	if err != nil {
		return nil, fmt.Errorf("%s: %w", op, err)
	}
	if l.shm == nil {
		return nil, fmt.Errorf("%s: requires Config.Socket: %w", op, paging.ErrInvalid)
	}
	return l.shm, nil
}
