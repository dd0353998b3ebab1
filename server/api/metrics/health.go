package metrics

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/storage"
)

// The states of a node, as reported by Health.
const (
	stateJoining  = "joining"
	stateDraining = "draining"
	stateDrained  = "drained"
	stateReady    = "ready"
	stateDegraded = "degraded"
	stateStopping = "stopping"
)

// certExpiryWarning is how long before its expiry a certificate is reported.
const certExpiryWarning = 14 * 24 * time.Hour

// Health returns the node's state, as in GetStatusResponse, and one line per problem for the
// operator.
func (m *Monitor) Health() (state string, problems []string) {
	problems = slices.Concat(
		m.configProblems(),
		m.tierProblems(),
		m.erasureProblems(),
		m.certificateProblems(),
		m.clusterProblems(),
		m.Attachments.Problems(),
	)
	if problem := m.SocketProblem(); problem != "" {
		problems = append(problems, problem)
	}

	var cordoned, drained, refused bool
	if node := m.Cluster.Node(); node != nil {
		refused = node.VersionConflict() != nil
		node.Directory().Read(func(s *dirstate.State) { cordoned, drained = s.NodeCordoned(m.NodeID) })
	}

	// The states are in order of precedence. For example, a draining node with problems reports
	// draining.
	switch {
	case m.Attachments.CheckServing() != nil:
		return stateStopping, problems
	case m.Cluster.WaitReason() != "" || refused:
		return stateJoining, problems
	case drained:
		return stateDrained, problems
	case cordoned:
		return stateDraining, problems
	case len(problems) > 0:
		return stateDegraded, problems
	}
	return stateReady, nil
}

// configProblems reports a failed reload, disabled credentials and settings that need a restart.
func (m *Monitor) configProblems() (out []string) {
	status := m.Config()
	if status.Error != "" {
		out = append(out, "config: reload failed, still using the previous configuration: "+status.Error)
	}
	for _, warning := range status.Warnings {
		out = append(out, "config: "+warning)
	}
	if len(status.NeedsRestart) > 0 {
		noun := "setting"
		if len(status.NeedsRestart) > 1 {
			noun = "settings"
		}
		out = append(out, "config: restart the node to apply the new "+strings.Join(status.NeedsRestart, ", ")+" "+noun)
	}
	return out
}

// tierProblems reports failed or impaired devices and disks, and blocks that are lost to a limit.
func (m *Monitor) tierProblems() (out []string) {
	addTierProblem := func(t paging.Tier, u storage.Usage) {
		if u.State == storage.Bypass {
			out = append(out, fmt.Sprintf("tier %v is bypassed: %s", t, u.Reason))
		} else if u.Degraded {
			out = append(out, fmt.Sprintf("tier %v: %s", t, u.Reason))
		}
	}

	for _, d := range m.Devices {
		if u := d.Usage(); u.State == storage.Bypass && u.Reason != "" {
			out = append(out, fmt.Sprintf("tier hbm is bypassed on device %v: %s", d, u.Reason))
		} else if u.Degraded {
			out = append(out, fmt.Sprintf("tier hbm on device %v: %s", d, u.Reason))
		}
		if d.HBM == nil {
			continue
		}
		if problem := m.Hierarchy.DeviceSpeedProblem(d.Index); problem != "" {
			out = append(out, fmt.Sprintf("device %v is degraded: %s", d, problem))
		}
	}

	addTierProblem(paging.TierRAM, m.RAM.Usage())
	for _, disk := range m.Disks.Statuses() {
		if problem := disk.Problem(); problem != "" {
			out = append(out, problem)
		}
	}

	for _, disk := range m.Hierarchy.Disks() {
		if disk.SpeedProblem != "" {
			out = append(out, fmt.Sprintf("disk %s is degraded: %s", disk.Name, disk.SpeedProblem))
		}
	}

	if problem := m.ObjectStore.Status().GetProblem(); problem != "" {
		out = append(out, "object store: "+problem)
	}

	// An exhausted write budget also makes write-back drop blocks, so report it as the cause in
	// preference to slow disks.
	stats := m.Hierarchy.Metrics()
	dropped := units.Count(int(stats.DroppedWritebacks), "write-back") + " dropped so far"
	switch {
	case stats.WriteBudgetExhausted:
		out = append(out,
			"the write budget keeps blocks off the disks ("+dropped+"); raise nvme-write-budget to store more")
	case stats.WritebackLagging && !stats.Bypassed:
		out = append(out, "blocks are evicted before they reach a disk ("+dropped+"); add disks to store more")
	}
	if stats.IndexEvictedBlocks > 0 {
		out = append(out, fmt.Sprintf("the index reached its memory limit and evicted %s; raise index-memory",
			units.Count(int(stats.IndexEvictedBlocks), "block")))
	}
	return out
}

// erasureLag is tier.Hierarchy.ErasureLag including the object store.
func (m *Monitor) erasureLag() (lag time.Duration, where string) {
	lag, where = m.Hierarchy.ErasureLag()
	if inStore, _ := m.ObjectStore.ErasureLag(); inStore > lag {
		return inStore, "the object store"
	}
	return lag, where
}

// erasureProblems reports expired pages that have missed their deadline.
func (m *Monitor) erasureProblems() (out []string) {
	if lag, where := m.erasureLag(); lag > tier.ErasureDeadline {
		out = append(out, fmt.Sprintf("erasure is overdue: %s may have held expired pages for %v; repair or wipe it",
			where, lag.Round(time.Minute)))
	}
	return out
}

// certificateProblems reports a failed certificate reload and an expired or expiring certificate or CA.
func (m *Monitor) certificateProblems() (out []string) {
	if m.Certs == nil {
		return nil
	}

	s := m.Certs.Status()
	if s.Reason != "" {
		out = append(out, "tls: reload failed, still using the previous certificate: "+s.Reason)
	}

	subject := "certificate"
	if s.CAExpiresFirst {
		subject = "CA"
	}
	if left := time.Until(s.NotAfter); left <= 0 {
		out = append(out,
			fmt.Sprintf("tls: the %s expired on %s; replace it", subject, s.NotAfter.Format(time.RFC3339)))
	} else if left < certExpiryWarning {
		out = append(out,
			fmt.Sprintf("tls: the %s expires on %s; replace it", subject, s.NotAfter.Format(time.RFC3339)))
	}
	return out
}

// clusterProblems reports problems with joining, the directory replica, its quorum, links and gossip.
func (m *Monitor) clusterProblems() (out []string) {
	// The other problems would be those of the former cluster, and their remedies wrong.
	if problem := m.MissedRecovery(); problem != "" {
		return []string{"cluster: " + problem}
	}

	// A wrong address comes first, because it causes most of the other problems.
	for _, line := range m.Addresses.Lines() {
		out = append(out, "network: "+line)
	}
	hasWrongAddress := len(out) > 0

	if problem := m.Disks.SpaceProblem(); problem != "" {
		out = append(out, "directory: "+problem)
	}
	if err := m.RemovalProblem(); err != nil {
		out = append(out, "cluster: "+err.Error())
	}
	if reason := m.Cluster.WaitReason(); reason != "" {
		return append(out, "cluster: "+reason)
	}
	if m.Cluster.Node() == nil {
		return nil
	}

	if err := m.Cluster.Node().VersionConflict(); err != nil {
		out = append(out, "cluster: this node cannot join: "+err.Error())
	}

	dir := m.Cluster.Node().Directory()
	status := dir.Status()
	if err := dir.Err(); err != nil {
		out = append(out, "directory: this replica stopped: "+err.Error())
		if errors.Is(err, directory.ErrDiverged) {
			return out // the rest would be its symptoms, and would say that reads continue
		}
	}
	if status.StallReason != "" {
		out = append(out, "directory: "+status.StallReason)
	} else if status.Rebuilding {
		out = append(out, "directory: this replica was damaged and is being rebuilt; sessions on this node wait for it")
	}
	if status.StateMismatch != "" {
		out = append(out, "directory: "+status.StateMismatch)
	}
	out = append(out, m.Sessions.Problems()...)

	// Report only the most serious problem with the quorum. A recovery would not cure a wrong address.
	if reason := dir.NoQuorumReason(); reason != "" && !hasWrongAddress {
		out = append(out, "directory: "+reason+"; reads continue, but session ownership cannot change")
	} else if !status.HasLeader && status.Replicas == 0 && status.StallReason == "" && !hasWrongAddress {
		out = append(out, "directory: no leader has reached this empty replica yet; check that its advertised address "+
			m.Cluster.Node().PeerAddress()+" leads to it (peer-advertise); "+
			"if the quorum is permanently lost, "+directory.RecoveryAdvice)
	} else if !status.HasLeader {
		out = append(out, "directory: no leader; reads continue, but session ownership cannot change")
	} else if down := m.unreachableVoters(status.VoterIDs); len(down) > 0 {
		failuresToLoseQuorum := (status.Voters+1)/2 - len(down)
		names, healthy := strings.Join(down, ", "), status.Voters-len(down)
		out = append(out, fmt.Sprintf("directory: unreachable voters: %s (%d of %d healthy); %s would lose quorum",
			names, healthy, status.Voters, units.Count(failuresToLoseQuorum, "more failure")))
	}

	if stale := dir.StaleReason(); stale != "" && status.HasLeader && status.StallReason == "" && !status.Rebuilding {
		out = append(out, "directory: this node is cut off or behind: "+stale)
	}

	for _, link := range append(m.Cluster.Node().BrokenLinks(), m.Cluster.Node().TransferProblems()...) {
		out = append(out, "network: "+link)
	}
	out = append(out, m.Cluster.Node().SlowPeers()...)
	out = append(out, m.Cluster.Node().LaxPeers()...)
	if report, isOutlier := m.Cluster.Node().ClockReport(); isOutlier {
		out = append(out, report)
	}
	if m.Cluster.Node().Members().GossipBlocked() {
		out = append(out, "gossip: peers are reachable but do not gossip; "+
			"check that gossip-key matches and that the gossip-listen port is open for UDP and TCP")
	}
	if m.Cluster.Node().ClaimMetrics().Refused > 0 {
		out = append(out, "directory: this node's claims are rejected; "+
			"another process uses its node ID, or its data directory was restored from an older copy")
	}
	return out
}

// unreachableVoters returns the names of the Raft voters that gossip does not consider live.
func (m *Monitor) unreachableVoters(voters []ids.NodeID) (names []string) {
	view := m.Cluster.Node().Members().View()
	for _, id := range voters {
		if info, known := view.Find(id); !known || !info.Seen {
			names = append(names, cmp.Or(info.Name, id.Short()))
		}
	}
	return names
}
