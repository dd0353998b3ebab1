package client

import (
	"slices"
	"sync/atomic"
)

// clientCounters accumulates a client's statistics across reconnects. Metrics documents each one.
type clientCounters struct {
	fetches, pages, streamedBytes, committedRows          atomic.Int64
	revokedLeases, renewedLeases, lostViews, corruptPages atomic.Int64
	reconnects, stalls, unavailableCalls                  atomic.Int64
}

// Metrics is a snapshot of a client's counters and resource usage.
type Metrics struct {
	Fetches          int64 // Fetch calls that reached a node
	Pages            int64 // page references granted, or pages received, by Fetch
	StreamedBytes    int64 // bytes of pages received and sent in streams
	CommittedRows    int64 // rows committed
	RevokedLeases    int64 // leases revoked by the node
	RenewedLeases    int64 // automatic lease renewals
	LostViews        int64 // views whose slot was reused while they were open
	CorruptPages     int64 // pages that a remote client received with a wrong checksum
	Reconnects       int64 // successful reconnects
	Stalls           int64 // times the circuit breaker opened
	UnavailableCalls int64 // calls that failed immediately because the node was unavailable
	Leases           int64 // shared-memory leases currently held
	Views            int64 // views currently open on those leases
	MappedBytes      int64 // bytes mapped by the current attachment
	ReadBufferBytes  int64 // bytes held by remote leases and reservations
}

// Metrics returns a snapshot. It may be called after Close.
func (c *Client) Metrics() Metrics {
	m := Metrics{
		Fetches:          c.counts.fetches.Load(),
		Pages:            c.counts.pages.Load(),
		StreamedBytes:    c.counts.streamedBytes.Load(),
		CommittedRows:    c.counts.committedRows.Load(),
		RevokedLeases:    c.counts.revokedLeases.Load(),
		RenewedLeases:    c.counts.renewedLeases.Load(),
		LostViews:        c.counts.lostViews.Load(),
		CorruptPages:     c.counts.corruptPages.Load(),
		Reconnects:       c.counts.reconnects.Load(),
		Stalls:           c.counts.stalls.Load(),
		UnavailableCalls: c.counts.unavailableCalls.Load(),
		ReadBufferBytes:  c.leasedBytes.Load() + c.stagedBytes.Load(),
	}

	// Leases with open views outlive their connection, so count those of closed links too.
	c.mu.Lock()
	links := slices.Clone(c.closedLinks)
	c.mu.Unlock()

	if l := c.link.Load(); l != nil && l.shm != nil {
		m.MappedBytes = l.shm.extents.MappedBytes()
		links = append(links, l)
	}

	for _, l := range links {
		_, views := l.shm.leases.openViews()
		m.Views += views
		m.Leases += int64(l.shm.leases.count())
	}
	return m
}
