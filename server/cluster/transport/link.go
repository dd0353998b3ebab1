package transport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// dialPatience is how long a request waits for a new connection before it tries elsewhere.
const dialPatience = 20 * time.Millisecond

// peerLinks is the carrier for a peer. It has a link for the peer's main address, and one for each
// address that the peer advertises for pages. Pages use the main link only while none of the others
// works. Each link has its own control connection and health, and the peer is unhealthy when no link
// works. It is safe for concurrent use.
type peerLinks struct {
	// Immutable.
	t      *Transport
	remote *remote
	main   *link

	mu struct {
		sync.Mutex
		advertised []*link
		changed    chan struct{} // closed and replaced when a dial ends or a link fails

		incarnation ids.Incarnation // the peer's highest that was observed; 0 before the first
	}
}

// link is the path to one address of a peer.
type link struct {
	// Immutable.
	address     string        // empty for the main link, whose address the Mux resolves
	controlDial chan struct{} // held while dialing the control connection; capacity 1

	// Guarded by peerLinks.mu.
	health    topology.Health
	lastErr   error // of the latest failure
	withdrawn bool  // the peer no longer advertises the address
	control   *control
	probing   bool // peerLinks.redial is running
	bulk      []*download
	dialStart time.Time // of the bulk connection that is being dialed, if any
	refusedAt time.Time // when the peer last refused an additional bulk connection
	rdma      linkRDMA
}

func newLink(address string) *link {
	return &link{address: address, controlDial: make(chan struct{}, 1)}
}

func newPeerLinks(p *remote) *peerLinks {
	ls := &peerLinks{t: p.t, remote: p, main: newLink("")}
	ls.mu.changed = make(chan struct{})
	return ls
}

// worksLocked reports whether a link may carry pages. An advertised address must prove itself first,
// because this node may have no route to it.
func (l *link) worksLocked() bool {
	return !l.health.Unhealthy() && (l.address == "" || l.control != nil)
}

// openBytesLocked returns the size of the link's unfinished requests.
func (l *link) openBytesLocked() (bytes int64) {
	for _, d := range l.bulk {
		bytes += d.openBytes.Load()
	}
	return bytes
}

// closeLocked closes the link's connections, which does not block.
func (l *link) closeLocked() {
	if l.control != nil {
		closeQuietly(l.control.conn)
		l.control = nil
	}
	l.closeBulkLocked()
}

func (l *link) closeBulkLocked() {
	for _, d := range l.bulk {
		d.abandoned.Store(true)
		closeQuietly(d.conn)
	}
	l.bulk = nil
}

// allLocked returns every link, the main one first.
func (ls *peerLinks) allLocked() []*link { return append([]*link{ls.main}, ls.mu.advertised...) }

func (ls *peerLinks) notifyLocked() {
	close(ls.mu.changed)
	ls.mu.changed = make(chan struct{})
}

// isUnhealthy implements carrier.
func (ls *peerLinks) isUnhealthy() bool {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	return ls.isUnhealthyLocked()
}

func (ls *peerLinks) isUnhealthyLocked() bool {
	return !ls.main.worksLocked() && !slices.ContainsFunc(ls.mu.advertised, (*link).worksLocked)
}

// close ends the peer's connections.
func (ls *peerLinks) close() {
	ls.setAdvertised(nil)
	ls.mu.Lock()
	defer ls.mu.Unlock()
	ls.main.closeLocked()
}

// setAdvertised records the addresses that the peer offers for pages, and reports whether any is new.
func (ls *peerLinks) setAdvertised(addresses []string) (added bool) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	ls.mu.advertised = slices.DeleteFunc(ls.mu.advertised, func(l *link) bool {
		if l.withdrawn = !slices.Contains(addresses, l.address); l.withdrawn {
			l.closeLocked()
		}
		return l.withdrawn
	})

	for _, address := range addresses {
		if !slices.ContainsFunc(ls.mu.advertised, func(l *link) bool { return l.address == address }) {
			ls.mu.advertised = append(ls.mu.advertised, newLink(address))
			added = true
		}
	}
	return added
}

// fail takes a link out of use until a probe succeeds, and closes its connections.
func (ls *peerLinks) fail(l *link, err error) {
	ls.mu.Lock()
	isRepeated, peerWasUnhealthy := l.health.Unhealthy(), ls.isUnhealthyLocked()
	l.health, l.lastErr = l.health.AfterFailure(time.Now()), err
	l.rdma = linkRDMA{} // the fault may explain an earlier failure of RDMA
	l.closeLocked()
	peerIsUnhealthy := ls.isUnhealthyLocked()
	ls.notifyLocked()
	ls.mu.Unlock()

	if peerIsUnhealthy {
		ls.t.metrics.peerFailures.Add(1)
	}

	switch node := ls.remote.id.Short(); {
	case peerIsUnhealthy && !peerWasUnhealthy:
		ls.t.log.Warn("peer marked unhealthy", "node", node, "error", err)
	case !peerIsUnhealthy && !isRepeated:
		ls.t.log.Warn("link to peer is down", "node", node, "link", l.name(), "error", err)
	}
}

func (l *link) name() string { return cmp.Or(l.address, "main") }

// recordSuccess records that a request over a link has completed.
func (ls *peerLinks) recordSuccess(l *link) {
	ls.mu.Lock()
	defer ls.mu.Unlock()
	l.health = l.health.AfterSuccess()
}

// observeIncarnation forgets the failures of all links if the peer has restarted.
func (ls *peerLinks) observeIncarnation(incarnation ids.Incarnation) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	hasRestarted := ls.mu.incarnation != 0 && incarnation > ls.mu.incarnation
	ls.mu.incarnation = max(ls.mu.incarnation, incarnation)
	if hasRestarted {
		for _, l := range ls.allLocked() {
			l.health = topology.Health{}
		}
	}
}

// onBulkClosed records the end of a bulk connection, and fails its link if failed is set. Losing an
// unused connection is not a failure: it timed out, or the peer restarted.
func (ls *peerLinks) onBulkClosed(d *download, err error, failed bool) {
	ls.mu.Lock()
	i := slices.Index(d.link.bulk, d)
	if i >= 0 {
		d.link.bulk = slices.Delete(d.link.bulk, i, i+1)
	}
	ls.mu.Unlock()

	// Only a connection that was still in use can report a failure, so that the connections that
	// fail closes do not report it again.
	if failed && i >= 0 && ls.t.ctx.Err() == nil {
		ls.t.metrics.recordClose(err)
		ls.fail(d.link, err)
	}
}

// reserve implements carrier.
func (ls *peerLinks) reserve(ctx context.Context, b *pageBatch) (stream, error) {
	d, err := ls.bulkConn(ctx, b)
	if err != nil {
		return nil, err
	}

	// The connection's permit keeps the open requests within the limit that the source enforces.
	if err := d.permits.acquire(ctx, 1); err != nil {
		d.openBytes.Add(-b.req.bytes)
		return nil, err
	}

	ls.mu.Lock()
	state := d.link.rdma
	ls.mu.Unlock()

	// After a failure d is closed, so sending fails and the pages are requested again.
	if state.mayTry(time.Now()) {
		if b.allowsRDMA, err = d.offerRDMA(b, state.port); err != nil {
			ls.failRDMA(d, err)
		}
	}
	return d, nil
}

// bulkConn chooses the connection for a batch, and adds the batch to its openBytes.
func (ls *peerLinks) bulkConn(ctx context.Context, b *pageBatch) (*download, error) {
	for ls.t.ctx.Err() == nil {
		ls.mu.Lock()
		links, changed := ls.preferNearLocked(ls.pageLinksLocked(), b), ls.mu.changed
		d := ls.chooseConnLocked(links, time.Now())
		if d != nil {
			d.openBytes.Add(b.req.bytes)
		}
		ls.mu.Unlock()

		switch {
		case d != nil:
			return d, nil
		case len(links) == 0:
			return nil, fmt.Errorf("node %s is marked unhealthy: %w", ls.remote.id.Short(), paging.ErrUnavailable)
		}

		select {
		case <-changed:
		case <-time.After(dialPatience):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return nil, fmt.Errorf("node %s: %w", ls.remote.id.Short(), paging.ErrClosed)
}

// pageLinksLocked returns the links that may carry pages.
func (ls *peerLinks) pageLinksLocked() (links []*link) {
	for _, l := range ls.mu.advertised {
		if l.worksLocked() {
			links = append(links, l)
		}
	}
	if len(links) == 0 && ls.main.worksLocked() {
		links = append(links, ls.main)
	}
	return links
}

// chooseConnLocked returns the least busy connection of the least busy link. A faster link empties
// sooner, and so gets more requests. It returns nil if the caller should wait for a dial.
func (ls *peerLinks) chooseConnLocked(links []*link, now time.Time) *download {
	slices.SortStableFunc(links, func(a, b *link) int { return cmp.Compare(a.openBytesLocked(), b.openBytesLocked()) })
	for _, l := range links {
		var best *download
		for _, d := range l.bulk {
			if best == nil || d.openBytes.Load() < best.openBytes.Load() {
				best = d
			}
		}
		if best != nil && best.openBytes.Load() == 0 {
			return best
		}

		// Every connection is busy, so add one if the link has not used up its share.
		mayGrow := len(l.bulk)*len(links) < ls.t.cfg.BulkConns && now.Sub(l.refusedAt) > ls.t.cfg.IdleTimeout
		if l.dialStart.IsZero() && (best == nil || mayGrow) {
			l.dialStart = now
			ls.t.running.Go(func() { ls.dialBulk(l) })
		}

		switch {
		case now.Sub(l.dialStart) < dialPatience:
			return nil
		case best != nil:
			return best
		}
	}
	return nil
}

// dialBulk adds a bulk connection to a link.
func (ls *peerLinks) dialBulk(l *link) {
	conn, err := ls.dial(ls.t.ctx, l, peer.Bulk)

	// A peer that has no room for another connection can still serve the existing ones.
	var refused *peer.RefusedError
	ls.mu.Lock()
	isFull := errors.As(err, &refused) && len(l.bulk) > 0
	ls.mu.Unlock()
	if err != nil && !isFull && ls.t.ctx.Err() == nil {
		ls.fail(l, err)
	}

	ls.mu.Lock()
	defer ls.mu.Unlock()
	defer ls.notifyLocked()

	l.dialStart = time.Time{}
	switch {
	case isFull:
		l.refusedAt = time.Now()
	case err != nil:
	case !l.worksLocked():
		closeQuietly(conn)
	default:
		l.rdma.port = ls.t.rdmaPortOf(conn)
		d := newDownload(ls, l, conn)
		if ls.t.startConn(conn, func() { _ = d.out.run(); closeQuietly(conn) }, d.run) {
			l.bulk = append(l.bulk, d)
		}
	}
}

// dial connects to the peer over a link.
func (ls *peerLinks) dial(ctx context.Context, l *link, kind peer.Kind) (*peer.Conn, error) {
	ctx, cancel := context.WithTimeout(ctx, ls.t.cfg.StallTimeout)
	defer cancel()
	if l == ls.main {
		return ls.t.cfg.Mux.DialKind(ctx, ls.remote.id, kind)
	}
	return ls.t.cfg.Mux.DialAddress(ctx, ls.remote.id, l.address, kind)
}

// LinkState is a Transport's view of one address of a peer.
type LinkState struct {
	Name        string // the address, or "main"
	Err         error  // why the link is down; nil if it has not been tried yet
	Connections int    // for pages
	RDMAErr     error  // why pages use TCP although both ends have RDMA
}

// describe fills in the health and the links of s.
func (ls *peerLinks) describe(s *PeerState) {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	s.Unhealthy, s.Failures = ls.isUnhealthyLocked(), ls.main.health.Failures
	for _, l := range ls.allLocked() {
		state := LinkState{Name: l.name(), Connections: len(l.bulk), RDMAErr: l.rdma.err}
		if l.health.Unhealthy() {
			state.Err = l.lastErr
		}
		s.Links = append(s.Links, state)
	}
}
