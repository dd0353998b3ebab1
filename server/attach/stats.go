package attach

import (
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// orphanThreshold is how long a process may keep its fd socket open after its Attach stream has
// ended before it is reported as an orphan. Its leased pages stay pinned all that time.
const orphanThreshold = time.Minute

// counters holds the totals since startup that Stats reports.
type counters struct {
	leasesLost          atomic.Uint64
	reservationsExpired atomic.Uint64
}

// Stats summarizes all attachments of a node.
type Stats struct {
	Attachments     int // with an open stream
	OrphanedClients int // with an open fd socket but no stream
	Leases          int // including overdue ones
	OverdueLeases   int
	LeasedBytes     int64 // shared pages count once per lease
	Reservations    int
	StagingBytes    int64
	Prefetches      int

	// Totals since startup.
	LeasesLost          uint64 // slots were reused while leased
	ReservationsExpired uint64
	FDConnsRefused      uint64
}

// Stats returns the current statistics.
func (m *Manager) Stats() Stats {
	s := Stats{
		LeasesLost:          m.counters.leasesLost.Load(),
		ReservationsExpired: m.counters.reservationsExpired.Load(),
		FDConnsRefused:      m.fdServer.refused.Load(),
	}

	for _, a := range m.attachments.all() {
		a.addStats(&s)
	}
	return s
}

// addStats adds the attachment's resources to s.
func (a *Attachment) addStats(s *Stats) {
	s.Prefetches += a.prefetches.len()
	a.mu.Lock()
	defer a.mu.Unlock()

	switch {
	case a.state == attached:
		s.Attachments++
	case a.hasFDConnLocked():
		s.OrphanedClients++
	}

	s.Leases += len(a.leases.held)
	s.OverdueLeases += a.leases.overdue
	s.LeasedBytes += a.leases.bytes
	s.Reservations += len(a.reservations.byToken)
	s.StagingBytes += a.staging.bytes
}

// List describes all attachments, oldest first.
func (m *Manager) List() (out []*kvtierv1.AttachmentInfo) {
	all := m.attachments.all()
	slices.SortFunc(all, func(a, b *Attachment) int { return a.attachedAt.Compare(b.attachedAt) })
	now := time.Now()
	for _, a := range all {
		out = append(out, a.describe(now))
	}
	return out
}

// describe returns the attachment's entry for List.
func (a *Attachment) describe(now time.Time) *kvtierv1.AttachmentInfo {
	a.mu.Lock()
	defer a.mu.Unlock()

	info := &kvtierv1.AttachmentInfo{
		Id:           a.id.Short(),
		Engine:       a.engine,
		Tenant:       a.caller.Tenant,
		Pid:          uint32(a.caller.PID),
		State:        a.state.String(),
		Leases:       uint64(len(a.leases.held)),
		LeasedBytes:  uint64(a.leases.bytes),
		StagingBytes: uint64(a.staging.bytes),
		Age:          durationpb.New(now.Sub(a.attachedAt)),
	}

	if a.version != "" {
		info.Engine += " " + a.version
	}
	if a.group != nil {
		info.Group = a.group.key.name
	}
	if a.state != attached {
		info.OrphanedFor = durationpb.New(now.Sub(a.streamEnded))
		if a.hasFDConnLocked() && now.Sub(a.streamEnded) >= orphanThreshold {
			info.State = "orphan"
		}
	}
	return info
}

// Problems returns a line for each orphaned process that keeps pages pinned.
func (m *Manager) Problems() (out []string) {
	for _, a := range m.attachments.all() {
		a.mu.Lock()
		orphaned := a.state == quarantined && a.hasFDConnLocked()
		age := time.Since(a.streamEnded)
		a.mu.Unlock()

		if orphaned && age >= orphanThreshold {
			problem := fmt.Sprintf(
				"process %d (%s) detached %v ago but keeps its fd socket open; stop it to unpin its pages",
				a.caller.PID, a.engine, age.Round(time.Second))
			out = append(out, problem)
		}
	}
	return out
}
