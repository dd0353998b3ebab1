package server

import (
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/server/rpc"
	"github.com/kvtier/kvtier/server/trust"
	"github.com/kvtier/kvtier/tier"
)

// counters count events since the start.
type counters struct {
	leasesOverdue, leasesLost          atomic.Uint64
	reservationsExpired, tokensExpired atomic.Uint64
	tethersRefused, httpRefused        atomic.Uint64
	fencesExpired                      atomic.Uint64
	readPageBytes, writtenPageBytes    atomic.Uint64
	corruptUploads                     atomic.Uint64
	diskEmptied                        atomic.Uint64
}

// Metrics is the state of a node and what it has counted since its start.
type Metrics struct {
	Uptime           time.Duration
	Attachments      int   // whose stream is held
	OrphanedClients  int   // tethers open without a stream
	Leases           int   // held, overdue ones included
	OverdueLeases    int   // past their deadline
	FencedLeases     int   // released, and kept until a fence is reached
	LeasedBytes      int64 // of the pages of all leases, counted once per lease
	Reservations     int   // write reservations open
	StagingBytes     int64
	AdoptTokens      int
	Prefetches       int    // tickets running
	LeasesOverdue    uint64 // leases that became overdue
	LeasesLost       uint64 // leases whose slots were reused
	FencesExpired    uint64 // fences that a call waited for in vain
	ReservationsLate uint64 // reservations that expired
	TokensExpired    uint64 // adopt tokens that nobody wanted in time
	FDConnsRefused   uint64
	HTTPRefused      uint64 // connections to the HTTP port that sent something, and no request
	// Bytes streamed to and from clients that are not co-located.
	ReadPageBytes, WrittenPageBytes uint64
	CorruptUploads                  uint64 // pages that did not match their sender's checksum
	DiskEmptied                     uint64 // times that the index of the disk tier was damaged, and all of it given up

	RPC       rpc.Metrics
	TLS       trust.State // zero: no certificate is configured
	Hierarchy tier.Metrics
	RAM       tier.Usage
	NVMe      *tier.Usage // nil: no such tier
	HBM       *tier.Usage // nil: no such tier
	NVMeIO    tier.IO     // zero: no such tier, or it does not tell
	Cluster   ClusterMetrics
}

// metered is a tier that tells what it does on its medium.
type metered interface{ IO() tier.IO }

func (n *node) metrics() Metrics {
	c := &n.counters
	m := Metrics{
		Uptime:        time.Since(n.started),
		LeasesOverdue: c.leasesOverdue.Load(), LeasesLost: c.leasesLost.Load(),
		ReservationsLate: c.reservationsExpired.Load(), TokensExpired: c.tokensExpired.Load(),
		FDConnsRefused: c.tethersRefused.Load(), HTTPRefused: c.httpRefused.Load(), FencesExpired: c.fencesExpired.Load(),
		ReadPageBytes: c.readPageBytes.Load(), WrittenPageBytes: c.writtenPageBytes.Load(),
		CorruptUploads: c.corruptUploads.Load(), DiskEmptied: c.diskEmptied.Load(),
		RPC: n.rpcMetrics(), Hierarchy: n.hier.Metrics(), RAM: n.ram.Usage(),
	}
	if n.trust != nil {
		m.TLS = n.trust.State()
	}
	if n.hbm != nil {
		u := n.hbm.Usage()
		m.HBM = &u
	}
	if n.nvme != nil {
		u := n.nvme.Usage()
		m.NVMe = &u
		if disk, ok := n.nvme.(metered); ok {
			m.NVMeIO = disk.IO()
		}
	} else if n.diskOff != "" {
		m.NVMe = &tier.Usage{State: tier.Bypass, Reason: n.diskOff}
	}
	for _, a := range n.attachments.all() {
		a.addTo(&m)
	}
	for _, g := range n.groups.all() {
		m.AdoptTokens += g.tokens()
	}
	m.Cluster = n.clusterMetrics()
	return m
}

// addTo adds an attachment's share.
func (a *attachment) addTo(m *Metrics) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch {
	case a.state == attached:
		m.Attachments++
	case a.tethers > 0:
		m.OrphanedClients++
	}
	m.Leases += len(a.leases.held)
	m.OverdueLeases += a.leases.overdue
	m.FencedLeases += len(a.leases.fenced)
	m.LeasedBytes += a.leases.bytes
	m.Reservations += len(a.reservations)
	m.StagingBytes += a.staging.bytes
	m.Prefetches += len(a.prefetches)
}
