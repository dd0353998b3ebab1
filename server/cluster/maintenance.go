package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// This file holds a Node's periodic work: every node announces its namespaces to the directory, and
// the leader updates the records of failed nodes and removes expired namespaces. The leader also
// drops a failed node's claims, the directory's records of the blocks that the node stores.

const (
	maintenanceInterval   = time.Second
	proposeTimeout        = 5 * time.Second
	announceInterval      = 6 * time.Hour
	announceRetryDelay    = 10 * time.Second
	namespaceScanInterval = time.Minute
	namespaceTTL          = 24 * time.Hour // since the last announcement by any node
	shardsPerDrop         = 2              // claim shards per DropClaims command, to keep each Apply short
	maxPendingNamespaces  = 1024
	maxRemovalsPerScan    = 1024

	// cutOffTimeout is how long a node's link to the leader must fail before the node is marked down. It
	// leaves the leader time to transfer the leadership to a voter that the node can reach.
	cutOffTimeout = 15 * time.Second
)

// announcer schedules namespace announcements. Every node periodically renews its namespaces in the
// directory, and the leader removes those that are no longer renewed.
type announcer struct {
	pending     chan *paging.Namespace
	nextRenewal time.Time // when to renew all namespaces

	lastCheck   time.Time // last check for namespaces missing from the directory
	lastWarning time.Time
}

// scheduleRetry ensures that the next full announcement happens no later than now+delay.
func (a *announcer) scheduleRetry(now time.Time, delay time.Duration) {
	if next := now.Add(delay); next.Before(a.nextRenewal) {
		a.nextRenewal = next
	}
}

// Announce queues a namespace for publication in the directory. It never blocks: if the queue is
// full, the periodic check picks the namespace up.
func (n *Node) Announce(ns *paging.Namespace) {
	select {
	case n.announcer.pending <- ns:
	default:
	}
}

// Siblings returns the siblings of ns that the directory lists.
func (n *Node) Siblings(ns *paging.Namespace) []*paging.Namespace {
	if ns.Layout.ReshardFormat == "" {
		return nil
	}

	var encoded [][]byte
	family := ns.Family()
	n.Directory().Read(func(s *dirstate.State) { encoded = s.Family(family) })

	var candidates []*paging.Namespace
	for _, b := range encoded {
		if other, err := paging.DecodeNamespace(b); err == nil {
			candidates = append(candidates, other)
		}
	}
	return ns.Siblings(candidates)
}

// announceLoop announces namespaces until Close. There may be tens of thousands, so it is separate
// from the leader's tasks.
func (n *Node) announceLoop() {
	tick := time.NewTicker(maintenanceInterval)
	defer tick.Stop()

	for {
		select {
		case <-n.ctx.Done():
			return
		case ns := <-n.announcer.pending:
			if n.announce(ns) != nil {
				n.announcer.scheduleRetry(time.Now(), announceRetryDelay)
			}
		case now := <-tick.C:
			// All namespaces are renewed once per announceInterval. In between, a more frequent
			// check announces only those that the directory lacks.
			renew := !now.Before(n.announcer.nextRenewal)
			if renew {
				n.announcer.nextRenewal = now.Add(announceInterval)
			}
			checkDue := now.Sub(n.announcer.lastCheck) >= namespaceScanInterval
			if (renew || checkDue) && n.announceAll(renew) != nil {
				n.announcer.scheduleRetry(time.Now(), announceRetryDelay)
			}
		}
	}
}

// maintenanceLoop runs until Close. It rejoins the cluster if this node was removed, follows the
// cluster version, and runs the leader's periodic work while this node is the leader.
func (n *Node) maintenanceLoop() {
	tick := time.NewTicker(maintenanceInterval)
	defer tick.Stop()

	var versionErr error
	for {
		select {
		case <-n.ctx.Done():
			return
		case now := <-tick.C:
			n.rejoinIfRemoved()

			err := n.FollowVersion()
			if err != nil && versionErr == nil {
				n.log.Warn("this node keeps writing the formats of its previous version; retrying", "error", err)
			}
			versionErr = err

			if leader, ok := n.Directory().Leader(); ok && leader == n.cfg.ID {
				n.runLeaderTasks(now)
			}
		}
	}
}

// propose commits a directory command, waiting at most proposeTimeout.
func (n *Node) propose(c *kvtierv1.DirectoryCommand) (dirstate.Result, error) {
	ctx, cancel := context.WithTimeout(n.ctx, proposeTimeout)
	defer cancel()
	return n.Directory().Propose(ctx, c)
}

// CheckTag returns paging.ErrDenied if the directory could not tell a tenant's blocks from those of another. A
// node's configuration rules that out only among its own tenants.
func (n *Node) CheckTag(tenant string) (err error) {
	n.Directory().Read(func(s *dirstate.State) {
		if s.SharesTag(tenant, paging.TagOfTenant(tenant)) {
			err = fmt.Errorf("tenant %q has the same 32-bit hash as another one in the cluster; rename it: %w",
				tenant, paging.ErrDenied)
		}
	})
	return err
}

// announce publishes a namespace. It returns an error only if trying again could help: a refusal is
// logged instead, and must not hold up other namespaces.
func (n *Node) announce(ns *paging.Namespace) (err error) {
	// Check the local replica first, so that a namespace that would be refused costs no Raft entry.
	var admitted bool
	n.Directory().Read(func(s *dirstate.State) { admitted = s.AdmitsNamespace(ns) })

	result := dirstate.Full
	if admitted {
		result, err = n.propose(dirstate.PutNamespaceCommand(ns, n.cfg.Aliases.Of(ns)...))
	}
	if errors.Is(err, paging.ErrUnavailable) || errors.Is(err, paging.ErrClosed) {
		return err
	}

	if now := time.Now(); result != dirstate.OK && now.Sub(n.announcer.lastWarning) >= namespaceScanInterval {
		n.announcer.lastWarning = now
		n.log.Warn("the directory rejected a namespace, so it cannot hold sessions; its tenant may be at the limit",
			"namespace", ns.ID().Short(), "tenant", ns.Tenant, "result", result.String(), "error", err)
	}
	return nil
}

// announceAll announces the local namespaces that are missing from the directory, for example after
// a clock jump expired them. With renew, it announces the others too.
func (n *Node) announceAll(renew bool) error {
	n.announcer.lastCheck = time.Now()
	for _, ns := range n.tier.Load().Namespaces() {
		id, known := ns.ID(), false
		n.Directory().Read(func(s *dirstate.State) { _, known = s.Namespace(id) })
		if known && !renew {
			continue
		}
		if err := n.announce(ns); err != nil {
			return err
		}
	}
	return nil
}

// runLeaderTasks updates node states and removes expired namespaces.
func (n *Node) runLeaderTasks(now time.Time) {
	// Collect the node records and the expired namespaces under one read lock.
	var records []topology.NodeRecord
	var expiredNamespaces []paging.NamespaceID
	var expiredBefore int64
	voters := n.Directory().Status().VoterIDs
	n.Directory().Read(func(s *dirstate.State) {
		directoryNowMillis := s.NowMillis()
		for _, node := range s.AllNodes() {
			records = append(records, topology.NodeRecord{
				ID: node.ID, Incarnation: node.Incarnation, Status: topology.NodeStatus(node.State),
				StatusAge:  time.Duration(directoryNowMillis-node.SinceMillis) * time.Millisecond,
				Claims:     node.Claims,
				Drained:    node.Drained(),
				Cordoned:   node.Cordoned() && !node.Removed,
				Removed:    node.Removed,
				Responsive: now.Sub(n.Directory().LastContact(node.ID)) < n.cfg.DownAfter,
				Voter:      slices.Contains(voters, node.ID),
				RemovalDue: node.RemoveAtMillis != 0 && directoryNowMillis >= node.RemoveAtMillis,
			})
		}

		if now.Sub(n.lastNamespaceScan) < namespaceScanInterval {
			return // too expensive for every tick
		}

		n.lastNamespaceScan = now
		expiredBefore = directoryNowMillis - namespaceTTL.Milliseconds()
		s.Namespaces(func(id paging.NamespaceID, _ []byte, announcedAt int64) {
			if announcedAt < expiredBefore && len(expiredNamespaces) < maxRemovalsPerScan {
				expiredNamespaces = append(expiredNamespaces, id)
			}
		})
	})

	// Stop at the first failed proposal. The remaining work is found again on a later tick.
	timeouts := topology.NodeTimeouts{
		DownAfter:   n.cfg.DownAfter,
		GracePeriod: n.cfg.GracePeriod,
		ForgetAfter: topology.AbandonedAfter,
	}

	// If most voters cannot talk to this leader, the fault is its own, and the others stay up.
	if !n.Directory().CutOffFromMostVoters() {
		timeouts.CutOffAfter = cutOffTimeout
	}
	members, uptime := n.membersWithLinks(), now.Sub(n.opened)
	for _, action := range topology.NextNodeActions(records, members, n.cfg.ID, uptime, timeouts) {
		if !n.applyNodeAction(action) {
			return
		}
	}

	for _, id := range expiredNamespaces {
		// The command carries the cutoff, so that the directory keeps a namespace that was
		// announced after this scan.
		_, err := n.propose(&kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_RemoveNamespace{
			RemoveNamespace: &kvtierv1.RemoveNamespace{NamespaceId: id[:], PutBeforeUnixMs: expiredBefore}}})
		if err != nil {
			return
		}
	}
}

// applyNodeAction proposes the commands for an action and reports whether they were committed.
func (n *Node) applyNodeAction(action topology.NodeAction) bool {
	id := action.Node.ID
	name := n.Directory().NodeName(id)
	incarnation := uint64(action.Node.Incarnation)

	// The commands name the incarnation, so that they have no effect if the node has restarted since.
	setState := func(s kvtierv1.NodeState) []*kvtierv1.DirectoryCommand {
		return []*kvtierv1.DirectoryCommand{{Command: &kvtierv1.DirectoryCommand_SetNodeState{
			SetNodeState: &kvtierv1.SetNodeState{Node: id[:], Incarnation: incarnation, State: s}}}}
	}

	var commands []*kvtierv1.DirectoryCommand
	switch action.Kind {
	case topology.MarkUp:
		commands = setState(kvtierv1.NodeState_NODE_STATE_UP)
	case topology.MarkDown:
		commands = setState(kvtierv1.NodeState_NODE_STATE_DOWN)
	case topology.MarkDeparted:
		commands = setState(kvtierv1.NodeState_NODE_STATE_LEFT)
	case topology.Remove:
		commands = append(commands, dirstate.ScheduledRemovalCommand(id, action.Node.Incarnation))
	case topology.DropClaims:
		for from := uint32(0); from < dirstate.Shards; from += shardsPerDrop {
			commands = append(commands, &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_DropClaims{
				DropClaims: &kvtierv1.DropClaims{
					Node:        id[:],
					Incarnation: incarnation,
					FromShard:   from,
					ToShard:     from + shardsPerDrop,
				},
			}})
		}
	case topology.Forget:
		commands = []*kvtierv1.DirectoryCommand{
			{Command: &kvtierv1.DirectoryCommand_RemoveNode{RemoveNode: &kvtierv1.RemoveNode{Node: id[:]}}},
		}
	}

	for _, c := range commands {
		if _, err := n.propose(c); err != nil {
			return false
		}
	}
	n.log.Info("node record changed", "name", name, "node", id.Short(), "action", action.Kind.String())
	return true
}
