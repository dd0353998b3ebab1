//go:build simulation

package simulation

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier"
)

// There are three kinds of checks: of an operation's result, of invariants, and of the healed cluster.

// All of these are fake time, so a slow machine cannot fail a check.
const (
	// recoveryTime is how long a repaired fault may still have effects, such as a peer that counts as unreachable.
	recoveryTime = 20 * time.Second
	// maxTimeToCommit is how long a connected majority may fail to commit.
	maxTimeToCommit = 20 * time.Second
	// maxReopenDelay is the longest backoff with which a replica reopens a log that has failed.
	maxReopenDelay = time.Minute
	// maxDrainTime outlasts all faults.
	maxDrainTime = 6 * time.Minute
	// maxStallsPerLoad is how many of a slow run's stalls may delay one load.
	maxStallsPerLoad = 4
	// clockPrecision covers the whole seconds in which nodes keep ages and deadlines.
	clockPrecision = 3 * time.Second
)

// Results of operations.

// load describes a fetch as it began.
type load struct {
	at           *process
	engine       *client.Client
	prompt       *prompt
	began        time.Time
	appliedPurge uint64
}

// checkLoad: a running node answers in time, and a hit has the right bytes, neither purged nor too old.
func (w *world) checkLoad(l load, lease *client.Lease, err error) {
	allowed := loadTimeout + time.Second
	if w.isSlow {
		allowed += maxStallsPerLoad * maxStall
	}
	isLate := time.Since(l.began) > allowed
	if l.at.isServing() && (err != nil || isLate) {
		w.fail("load-fails", "%s at %s, after %v: %v", l.prompt, l.at, time.Since(l.began), err)
	}

	// Only a remote client verifies pages. An engine that maps the node's memory would have used this one.
	if l.engine.Metrics().CorruptPages > 0 {
		w.fail("wrong-page", "%s has sent a page of %s that does not match its checksum", l.at, l.prompt)
	}
	if err != nil || lease.UsableBlocks == 0 {
		return
	}

	q, ns := l.prompt, l.prompt.ns
	if idle := l.began.Sub(q.lastUse); ns.Tenant == agedTenant && q.users == 1 && idle > maxAge+clockPrecision {
		w.fail("max-age", "%s serves %s, which was idle for %v", l.at, q, idle)
	}
	for row, hash := range q.hashes(lease.UsableBlocks) {
		for _, part := range ns.Layout.NeededParts(lease.UsableBlocks, row, lease.Parts).All() {
			view, exists := lease.Page(row, part)
			if !exists || !bytes.Equal(view.Bytes(), ns.page(hash, part, writeTime(view.Bytes()))) {
				w.fail("wrong-page", "%s serves block %d, part %d of %s", l.at, row, part, q)
			}
			w.checkNotPurged(l, writeTime(view.Bytes()))
			view.Close()
		}
	}
	w.count(fmt.Sprint("hit from ", slices.Max(lease.Tiers)), nil)
}

// checkNotPurged: a purge is final on a node that has applied it, and on every node once it is reported as done.
func (w *world) checkNotPurged(l load, written time.Time) {
	for _, p := range w.purges {
		// A page that was still on its way to the node counts as written after the purge.
		isCovered := p.tenant == l.prompt.ns.Tenant && written.Add(maxStall).Before(p.began)
		isApplied := p.generation != 0 && l.appliedPurge >= p.generation
		isDone := !p.done.IsZero() && p.done.Before(l.began)
		if isCovered && (isApplied || isDone) {
			w.fail("purge", "%s serves a page of %s from %v, despite purge %d",
				l.at, l.prompt, written.Sub(w.began), p.generation)
		}
	}
}

// checkSaveIsReadable: a save hits right afterwards, also if the node has skipped it because a peer has the blocks.
// holders are the machines that had some of them before the save.
func (w *world) checkSaveIsReadable(p *process, q *prompt, blocks int, began time.Time, holders []*machine) {
	err := p.load(q, blocks)
	hasChanged := q.isDisposable || q.blocks != blocks || w.mayBePurged(q.ns, began)
	if err == nil || hasChanged || !p.isServing() {
		return
	}

	// A full node may evict a prompt during its own write; see ADR 29. If it has spilled the blocks first, they miss
	// until the peer's claims reach the directory.
	removals, _, _ := p.inside.Hierarchy.History(q.ns.id, q.hashes(blocks))
	wasEvicted := slices.ContainsFunc(removals, func(removal tier.RemovalRecord) bool {
		isEviction := removal.Reason == tier.RemovalEvicted || removal.Reason == tier.RemovalKeptByPeer
		return isEviction && removal.At.After(began.Add(-time.Second))
	})
	if wasEvicted && p.isFullFor(q.ns.Tenant) {
		w.count("save that a full node evicted at once", nil)
		return
	}

	// A fault counts only where the blocks were. The network matters only if the node may have relied on other copies.
	holders = append(holders, w.holdersOf(q)...)
	reliesOnOthers := w.hasBucket || slices.ContainsFunc(holders, func(m *machine) bool { return m != p.machine })
	holders = append(holders, p.machine)
	recent := w.history.around(began)
	causes := slices.Concat(recent.with(failsDisk), w.history.since(q.created).with(damagesDisk)).on(holders...)
	if reliesOnOthers {
		causes = slices.Concat(causes, recent.outages().on(holders...), recent.with(failsBucket))
	}
	if len(causes) == 0 {
		w.fail("save-unreadable", "%v", err)
	}
	w.excuse("unreadable save", causes)
}

// holdersOf returns the machines that have any page of a prompt.
func (w *world) holdersOf(q *prompt) (holders []*machine) {
	for _, m := range w.fleet {
		// A node that is shutting down still serves its peers.
		if p := m.process; p != nil && p.phase != phaseExited {
			stored := p.storedParts(q.ns, q.hashes(q.blocks))
			if slices.ContainsFunc(stored, func(parts paging.PartSet) bool { return !parts.IsEmpty() }) {
				holders = append(holders, m)
			}
		}
	}
	return holders
}

// checkOwner: each epoch of a session has one owner, and no former owner appends.
func (w *world) checkOwner(s *session, p *process, epoch uint64) {
	if epoch < s.epoch || (epoch == s.epoch && p.machine != s.owner) {
		w.fail("two-owners", "%s appends to %s in epoch %d, after %s in epoch %d", p, s.name, epoch, s.owner, s.epoch)
	}
}

// checkSessionLength: a session keeps its acknowledged hashes, unless its owner has failed, and its backup has failed
// too or did not exist.
func (w *world) checkSessionLength(s *session, blocks int) {
	acknowledged := s.prompt.blocks
	s.prompt.blocks = min(blocks, acknowledged)
	if blocks >= acknowledged || w.mayBePurged(s.prompt.ns, s.appended) {
		return
	}

	failures := w.history.since(s.appended).with(stopsNode, cutsLinks)
	c := s.copies
	if !w.haveAllCopiesFailed(s) {
		w.fail("session-lost", "%s has %d of %d blocks, with %v; faults: %v", s.name, blocks, acknowledged, c, failures)
	}
	w.excuse("loss of a session's hashes", fmt.Sprint(s.name, " with ", c, ": ", failures.on(c.owner, c.backup)))
}

// haveAllCopiesFailed reports whether a session's owner has failed since the last append, and its backup too if it had
// one.
func (w *world) haveAllCopiesFailed(s *session) bool {
	// A node that is merely slow, or cannot write Raft's log, still has the hashes and hands them over. A partition
	// affects all nodes, but only those have failed that the cluster has given up on.
	failures := w.history.since(s.appended).with(stopsNode, cutsLinks)
	hasFailed := func(m *machine) bool {
		wasCutOff := len(failures.on(m)) > 0 && m.lastSeenDown.After(s.appended)
		return wasCutOff || len(failures.with(stopsNode).on(m)) > 0
	}
	c := s.copies
	if c == nil {
		return false
	}
	hadNoBackup := c.backup == nil || c.backup == s.unreplacedBackup
	return hasFailed(c.owner) && (hadNoBackup || hasFailed(c.backup))
}

// observeUnreplacedBackups notes the sessions that lose their backup when a drained node stops. A drain leaves a backup
// in place only if no node but the session's owner is in service, since a cluster of two could otherwise never drain.
func (w *world) observeUnreplacedBackups(drained *process) {
	node := drained.inside.Cluster.Node()
	if node == nil {
		return
	}

	var inService []*machine
	node.Directory().Read(func(state *dirstate.State) {
		for _, member := range state.Nodes() {
			if member.State == kvtierv1.NodeState_NODE_STATE_UP {
				inService = append(inService, w.machineOf[member.ID])
			}
		}
	})
	for _, s := range w.sessions {
		if s.copies == nil || s.copies.backup != drained.machine {
			continue
		}
		hasSuccessor := slices.ContainsFunc(inService, func(m *machine) bool { return m != s.copies.owner })
		if !hasSuccessor {
			s.unreplacedBackup = drained.machine
		}
	}
}

// observeCopies updates s.copies from one replica's record, which may be nil or out of date.
func (w *world) observeCopies(s *session, record *dirstate.Session) {
	hasAllHashes := record.GetEpoch() >= s.epoch && int(record.GetChain().GetBlocks()) >= s.prompt.blocks
	if record == nil || !hasAllHashes {
		return
	}
	owner, _ := dirstate.DecodeNodeID(record.GetOwner())
	backup, _ := dirstate.DecodeNodeID(record.GetBackup())
	seen := &hashCopies{record.GetEpoch(), record.GetSequence(), w.machineOf[owner], w.machineOf[backup]}
	if c := s.copies; c == nil || seen.epoch > c.epoch || (seen.epoch == c.epoch && seen.sequence >= c.sequence) {
		s.copies = seen
	}
}

// checkDrainEnded: a drain ends. It fails only for a fault that explains its reason, if no peer is in service, or if
// another drain has made its vote necessary. timeout is the operator's, or 0.
func (w *world) checkDrainEnded(m *machine, began time.Time, timeout time.Duration, status *kvtierv1.PlanStatus) {
	if time.Since(began) >= maxDrainTime {
		w.fail("drain-hangs", "%s: %s", m, status.GetLive().GetActivity())
	}
	record := status.GetRecord()
	if record.GetState() != kvtierv1.PlanState_PLAN_STATE_FAILED {
		return
	}

	causes := w.faultsThatExplain(record.GetReason(), m, began)
	wasInService := func(peer *process) bool {
		incidents := w.history.around(began).on(peer.machine)
		return len(incidents.outages()) == 0 && len(incidents.with(failsDisk)) == 0 &&
			len(incidents.since(began).with(drainsNode)) == 0
	}
	isOtherVoterDrained := slices.ContainsFunc(w.history.since(began).with(drainsNode),
		func(in *incident) bool { return in.victim != m && in.victim.isDirectoryOnly })
	isStoppedVoter := func(other *machine) bool {
		isStopped := other != m && other.isDrained && !other.process.isServing()
		return isStopped && slices.Contains(m.process.voters(), other.process.inside.NodeID)
	}
	hasTimedOut := timeout > 0 && time.Since(began) > timeout-clockPrecision
	switch {
	case len(causes) > 0:
		w.excuse("failed drain", causes)
	case hasTimedOut && strings.Contains(record.GetReason(), "Raft vote") &&
		slices.ContainsFunc(w.members(), isStoppedVoter):
		// The stopped node keeps its vote for 10 s. Until then, stopping this one would lose the quorum.
		w.count("drain that timed out beside a stopped voter", nil)
	case m.isDirectoryOnly && isOtherVoterDrained:
		// Dedicated voters never shrink to one, so stopping a second of three would lose the quorum.
		w.count("refused drain of a second dedicated voter", nil)
	case !slices.ContainsFunc(w.caching(), wasInService):
		w.count("drain without a peer in service", nil)
	default:
		w.fail("drain-fails", "%s: %s", m, record.GetReason())
	}
}

// faultsThatExplain returns the faults that can make the drain of m fail for the given reason.
func (w *world) faultsThatExplain(reason string, m *machine, began time.Time) history {
	mentions := func(texts ...string) bool {
		return slices.ContainsFunc(texts, func(text string) bool { return strings.Contains(reason, text) })
	}
	recent := w.history.around(began)

	switch {
	case mentions("the deadline has passed"): // anything that slows the drain down, or speeds its clock up
		return slices.Concat(recent.outages(), recent.with(failsDisk, failsBucket, skewsClock))
	case mentions("Raft vote"):
		mayVote := func(other *machine) bool { return other.isDirectoryOnly || !w.hasVoters }
		return recent.outages().on(w.machinesWhere(mayVote)...)
	case mentions("owners are down", "failed sources"):
		wasDown := func(other *machine) bool {
			return !other.isDirectoryOnly && (other.lastSeenDown.After(began) || !other.process.isServing())
		}
		return recent.outages().on(w.machinesWhere(wasDown)...)
	case mentions("backups of"): // any node may own those sessions or take their backups, and the move needs a commit
		return recent.outages()
	}

	// Blocks and sessions can go to any peer in service, so only the drained node's own faults count.
	return slices.Concat(recent.outages().on(m), recent.with(failsDisk).on(m), recent.with(failsBucket))
}

// machinesWhere selects from all the machines that the run has had.
func (w *world) machinesWhere(keep func(*machine) bool) []*machine {
	return slices.DeleteFunc(slices.Clone(w.fleet), func(m *machine) bool { return !keep(m) })
}

// checkQuorumAfterStop: the cluster commits without a node whose drain has just succeeded. The drain had to allow for
// the nodes that were down before it began, so those are no excuse.
func (w *world) checkQuorumAfterStop(m *machine, drainBegan time.Time) {
	for deadline := time.Now().Add(maxTimeToCommit); time.Now().Before(deadline); time.Sleep(pollInterval) {
		causes := w.history.since(drainBegan).outages().where(func(in *incident) bool {
			return in.began.After(drainBegan) || in.effect != stopsNode
		})
		if len(causes) > 0 || slices.ContainsFunc(w.serving(), (*process).commits) {
			return
		}
	}
	w.fail("unsafe-stop", "no quorum after the drain and stop of %s", m)
}

// checkOwnsNoSession: a drain moves all sessions, unless no other node is in service.
func (w *world) checkOwnsNoSession(drained *process) {
	mayBeLast := !slices.ContainsFunc(w.members(), func(m *machine) bool {
		return !m.isDirectoryOnly && len(w.history.around(time.Now()).on(m)) == 0
	})
	if w.hasBucket && mayBeLast {
		return
	}
	for _, s := range w.sessions {
		// Some replicas may lag, but not the one that has reported the drain's end.
		hasMoved := slices.ContainsFunc(w.serving(), func(p *process) bool {
			node := p.inside.Cluster.Node()
			return node != nil && node.CaughtUp() && !drained.isOwner(p.sessionRecord(s))
		})
		if !hasMoved {
			w.fail("drained-node", "%s still owns %s", drained, s.name)
		}
	}
}

// checkRemoved: the cluster removes a node that has stopped with remove-after-stop, and records that. Another incident
// may keep the node from announcing its stop or from transferring its vote; the result is then an error.
func (w *world) checkRemoved(m *machine, stopped time.Time) error {
	isRemoval := func(record *kvtierv1.AuditRecord) bool {
		return record.GetAction() == "node removed" && slices.Contains(strings.Fields(record.GetSubject()), m.name)
	}
	for deadline := time.Now().Add(m.removalDelay + 15*time.Second); time.Now().Before(deadline); time.Sleep(time.Second) {
		records, err := w.anyProcess().admin.Audit(w.ctx, stopped, 0)
		if err == nil && slices.ContainsFunc(records, isRemoval) {
			if time.Since(stopped) < w.shortestRemovalDelay(m, stopped) && len(w.history.with(skewsClock)) == 0 {
				w.fail("removal", "%s was removed after only %v", m, time.Since(stopped))
			}
			return nil
		}
	}

	// The stop itself is one incident.
	incidents := slices.Concat(w.history.around(stopped), w.history.with(skewsClock))
	if len(incidents) == 1 {
		w.fail("removal", "%s has announced its stop, but was not removed", m)
	}
	return fmt.Errorf("%s was not removed: %v", m, incidents)
}

// shortestRemovalDelay returns how soon after its stop the cluster may remove m. A leader that has received its last
// entries late starts with a directory time that lags, and its clock then catches up by running a quarter faster.
func (w *world) shortestRemovalDelay(m *machine, stopped time.Time) time.Duration {
	if hasOtherOutage := len(w.history.around(stopped).outages()) > 1; hasOtherOutage {
		return m.removalDelay * 4 / 5
	}
	return m.removalDelay
}

// commits reports whether the node gets an entry committed.
func (p *process) commits() bool {
	node := p.inside.Cluster.Node()
	return node != nil && node.Directory().Barrier(p.w.within(2*time.Second)) == nil
}

// checkExit: a server exits only when it is told to, and cleanly unless its disks fail.
func (w *world) checkExit(p *process, err error) {
	hasBadDisk := len(w.history.around(time.Now()).with(failsDisk, stallsLog, failsLog).on(p.machine)) > 0
	if p.phase == phaseServing || (p.phase == phaseStopping && err != nil && !hasBadDisk) {
		w.fail("exit", "%s: %v", p, err)
	}
}

// checkRaftRestart reads a line of a server's log. A restart of Raft takes minutes in a large cluster, and would hide
// a deadlock from the check no-commit. So it needs a fault of a log, or a candidate that follows a dead leader.
func (w *world) checkRaftRestart(p *process, line string) {
	if !strings.Contains(line, `msg="directory replica isolated"`) {
		return
	}

	// A leader cannot tell whether its own log keeps it from committing, or those of its followers.
	logFaults := w.history.around(time.Now()).with(stallsLog, failsLog)
	cannotCommit := strings.Contains(line, "the leader could not commit")
	blamesOwnDisk := strings.Contains(line, "stalled disk:") || strings.Contains(line, "failing disk:")
	switch {
	case strings.Contains(line, "a leader that has fallen silent"):
		w.count("restart of a candidate that followed a dead leader", nil)
	case blamesOwnDisk && len(logFaults.on(p.machine)) > 0, cannotCommit && len(logFaults) > 0:
		w.count(restartAfterLogFault, nil)
	default:
		w.fail("raft-restart", "%s: %s", p, line)
	}
}

// restartAfterLogFault must occur in a run of many seeds, which shows that checkRaftRestart still knows the line.
const restartAfterLogFault = "restart of Raft after a fault of a log"

// Invariants.

func (w *world) checkInvariants() {
	go w.checkMajorityCommits()
	for range time.Tick(time.Second) {
		w.observe()
		w.checkQuotas()
		w.checkVoterCount()
		w.checkRoles()
		w.checkReplicasRun()
		w.checkNoSilentNodeIsRemoved()
	}
}

// observe notes where the sessions are, so that a fault is blamed only for what was on its victim.
func (w *world) observe() {
	for _, s := range w.sessions {
		for _, p := range w.serving() {
			record := p.sessionRecord(s)
			if p.isOwner(record) {
				s.owners[p.machine] = true
			}
			w.observeCopies(s, record)
		}
	}
	for _, p := range w.serving() {
		if p.isLeader() {
			p.inside.Cluster.Node().Directory().Read(w.observeDownNodes)
		}
	}
}

func (w *world) observeDownNodes(state *dirstate.State) {
	for _, node := range state.Nodes() {
		if m := w.machineOf[node.ID]; m != nil && node.State == kvtierv1.NodeState_NODE_STATE_DOWN {
			m.lastSeenDown = time.Now()
		}
	}
}

// sessionRecord returns the session in the node's replica of the directory, or nil.
func (p *process) sessionRecord(s *session) (record *dirstate.Session) {
	if node := p.inside.Cluster.Node(); node != nil {
		node.Directory().Read(
			func(state *dirstate.State) { record, _ = state.Session(s.prompt.ns.Tenant + "/" + s.name) },
		)
	}
	return record
}

func (p *process) isOwner(record *dirstate.Session) bool {
	return record != nil && bytes.Equal(record.GetOwner(), p.inside.NodeID[:])
}

// usablePrefix returns the length of the hit that the union of several holders' pages allows.
func (ns *namespace) usablePrefix(blocks int, holders [][]paging.PartSet) int {
	return ns.Layout.UsablePrefix(0, blocks, ns.Layout.AllParts(), func(block int) (parts paging.PartSet) {
		for _, held := range holders {
			parts = parts.Union(held[block])
		}
		return parts
	})
}

// storedParts returns the pages that the node has of each block.
func (p *process) storedParts(ns *namespace, hashes []paging.BlockHash) []paging.PartSet {
	stored, _, err := p.inside.Hierarchy.StoredParts(ns.id, hashes, ns.Layout.AllParts())
	if err != nil { // the node does not know the namespace, or has stopped
		return make([]paging.PartSet, len(hashes))
	}
	return stored
}

// checkQuotas: no tenant exceeds its quota, and a RAM-only tenant has nothing on a disk or in the bucket.
func (w *world) checkQuotas() {
	for _, p := range w.serving() {
		for _, used := range p.inside.Hierarchy.Tenants() {
			if used.Tenant == ramOnlyTenant && used.DiskBytes > 0 {
				w.fail("ram-only", "%s has %d bytes on its disk", p, used.DiskBytes)
			}
			if used.RAMBytes > used.Quota.RAMBytes || used.DiskBytes > used.Quota.DiskBytes {
				w.fail("quota", "%s: %+v", p, used)
			}
		}
	}
	for _, ns := range w.namespaces {
		if ns.Tenant != ramOnlyTenant || w.bucket == nil {
			continue
		}
		id := hex.EncodeToString(ns.id[:]) // part of the name of each of its packs
		for name := range w.bucket.objects {
			if strings.Contains(name, id) {
				w.fail("ram-only", "%s is in the bucket", name)
			}
		}
	}
}

// checkNoSilentNodeIsRemoved: a node that was killed or is cut off stays a member.
func (w *world) checkNoSilentNodeIsRemoved() {
	for _, observer := range w.serving() {
		node := observer.inside.Cluster.Node()
		if node == nil {
			continue
		}
		var records []dirstate.Node
		node.Directory().Read(func(state *dirstate.State) { records = state.AllNodes() })
		for _, m := range w.members() {
			p := m.process
			if p == nil || p.isWiped || p.mayBeRemoved {
				continue
			}
			for _, record := range records {
				if record.ID == p.inside.NodeID && record.Incarnation == p.incarnation && record.Removed {
					w.fail("removal", "%s was removed without having asked for it", m)
				}
			}
		}
	}
}

// checkReplicasRun: no fault makes a replica stop for good or find its files damaged, unless volumes were restored.
func (w *world) checkReplicasRun() {
	for _, p := range w.serving() {
		node := p.inside.Cluster.Node()
		if node == nil || w.hasRestoredVolumes {
			continue
		}
		if dir := node.Directory(); dir.Err() != nil || dir.Rebuilding() {
			w.fail("replica-stops", "%s: %v %s", p, dir.Err(), dir.StallReason())
		}
	}
}

// checkRoles: directory-only nodes get no pages or sessions, and the nodes beside them no vote.
func (w *world) checkRoles() {
	for _, p := range w.serving() {
		if !p.isDirectoryOnly {
			if w.hasVoters && !w.hasRestoredVolumes && slices.Contains(p.voters(), p.inside.NodeID) {
				w.fail("roles", "%s votes", p)
			}
			continue
		}
		p.inside.Hierarchy.ScanBlocks(func(block tier.BlockState) { w.fail("roles", "%s has block %v", p, block.ID) })
		for _, s := range w.sessions {
			if s.owners[p.machine] {
				w.fail("roles", "%s owns %s", p, s.name)
			}
		}
	}
}

// checkVoterCount: draining and restarting one node at a time never leaves a single voter.
func (w *world) checkVoterCount() {
	isDisturbed := len(w.history.around(time.Now()).outages()) > 0
	drained := map[*machine]bool{}
	for _, in := range w.history.around(time.Now()).with(drainsNode) {
		drained[in.victim] = true
	}
	if isDisturbed || len(drained) > 1 || len(w.members()) < 3 {
		return
	}
	for _, p := range w.serving() {
		if p.isLeader() && len(p.voters()) == 1 {
			w.fail("voters", "%s is the only voter", p)
		}
	}
}

// checkMajorityCommits: a majority of the voters that stays connected commits, whatever happens to the other nodes.
func (w *world) checkMajorityCommits() {
	var group []*process
	var waitingSince time.Time
	for range time.Tick(2 * time.Second) {
		isUndisturbed := len(w.history.outages().where(func(in *incident) bool {
			return in.began.After(waitingSince)
		}).on(machinesOf(group)...)) == 0
		if !isUndisturbed || !w.isConnectedMajority(group) {
			group, waitingSince = w.findConnectedMajority(), time.Now()
		}
		if group == nil {
			continue
		}
		if time.Since(waitingSince) > maxTimeToCommit {
			w.fail("no-commit", "%v have been a connected majority for %v", group, time.Since(waitingSince))
		}

		if hasCommitted := slices.ContainsFunc(group, (*process).commits); hasCommitted {
			waitingSince = time.Now()
			if len(w.history.since(waitingSince).outages()) > 0 {
				w.count("commit during a fault", nil)
			}
		}
	}
}

func machinesOf(group []*process) (machines []*machine) {
	for _, p := range group {
		machines = append(machines, p.machine)
	}
	return machines
}

func (w *world) findConnectedMajority() []*process {
	serving := w.serving()
	for subset := 1<<len(serving) - 1; subset > 0; subset-- {
		var group []*process
		for i, p := range serving {
			if subset&(1<<i) != 0 {
				group = append(group, p)
			}
		}
		if w.isConnectedMajority(group) {
			return group
		}
	}
	return nil
}

// isConnectedMajority requires a majority in each member's configuration, because they differ while voters change.
func (w *world) isConnectedMajority(group []*process) bool {
	nodes := map[ids.NodeID]bool{}
	for _, p := range group {
		isCutOff := slices.ContainsFunc(
			group,
			func(other *process) bool { return !w.network.carriesRaft(p.index, other.index) },
		)
		if isCutOff || !p.isServing() || p.hasBadLog() {
			return false
		}
		nodes[p.inside.NodeID] = true
	}
	return len(group) > 0 &&
		!slices.ContainsFunc(group, func(p *process) bool { return !isMajority(nodes, p.voters()) })
}

// hasBadLog reports whether a fault of its log may keep the node from Raft.
func (p *process) hasBadLog() bool {
	node := p.inside.Cluster.Node()
	hasFailed := len(p.w.history.since(time.Now().Add(-maxReopenDelay)).with(failsLog).on(p.machine)) > 0
	awaitsReopen := hasFailed && node != nil && node.Directory().StallReason() != ""
	return p.logHangs > 0 || p.logDelay > 0 || p.logError != nil || awaitsReopen
}

// The healed cluster.

// checkHealed runs after the last repair. Each check must pass eventually, without an operator's help.
func (w *world) checkHealed() {
	w.logf("all faults are repaired")
	w.isSlow = false
	for _, m := range w.members() {
		w.await("ready", m.checkReady)
	}
	w.await("plans-end", w.checkNoPlans)

	// An append could prompt a repair that the cluster should have made by itself, so look before it.
	for _, s := range w.sessions {
		w.await("migration-ends", func() error { return w.checkSessionIsActive(s) })
		w.await("session-hashes", func() error { return w.checkIdleSession(s) })
	}
	w.await("health", w.checkHealthy)

	for _, s := range w.sessions {
		w.await("session-stuck", func() error { return w.appendTo(s) })
		w.await("migration-ends", func() error { return w.checkSessionIsActive(s) })
		w.await("session-hashes", func() error { return w.checkHashes(s) })
	}
	w.await("health", w.checkHealthy)
	for range 4 {
		p, q := w.anyCache(), w.knownPrompt()
		w.await("peer-misses", func() error { return w.checkHitsWhatPeersHold(p, q) })
	}
	w.await("ping-pong", w.checkPagesRest)
	for _, p := range w.serving() {
		w.await("claims", p.checkClaims)
		w.await("leak", p.checkNothingPinned)
	}
	w.checkHealedDrain()
}

// checkHealedDrain: the first drain of the healed cluster succeeds. Nothing excuses a failure.
func (w *world) checkHealedDrain() {
	drained := w.anyCache()

	// The last node drains into the bucket, which must not get the pages of a RAM-only tenant.
	hasRAMOnlyPages := slices.ContainsFunc(drained.inside.Hierarchy.Tenants(), func(used tier.TenantUsage) bool {
		return used.Tenant == ramOnlyTenant && used.RAMBytes > 0
	})
	bucketSuffices := w.hasBucket && !hasRAMOnlyPages
	if needsPeer := len(w.caching()) == 1 && !bucketSuffices; needsPeer {
		w.join(w.addMachine())
		w.await("health", w.checkHealthy)
	}

	w.logf("drain %s, now that the cluster has healed", drained)
	status, err := w.anyProcess().admin.Drain(
		w.within(maxDrainTime), drained.name, admin.PlanOptions{}, false /* dryRun */, ignoreProgress)
	if record := status.GetRecord(); err != nil || record.GetState() != kvtierv1.PlanState_PLAN_STATE_DONE {
		w.fail("healed-drain", "%s: %v %q, left %v, error %v",
			drained, record.GetState(), record.GetReason(), record.GetLeft(), err)
	}
	w.checkOwnsNoSession(drained)
}

func (m *machine) checkReady() error {
	if !m.process.isServing() {
		return fmt.Errorf("%s is down", m)
	}
	if reason := m.process.inside.NotReady(); reason != "" {
		return fmt.Errorf("%s: %s", m, reason)
	}
	return nil
}

func (w *world) checkHealthy() error {
	health, err := w.anyProcess().admin.Health(w.ctx)
	if err != nil {
		return err
	}

	if problems := health.GetProblems(); len(problems) > 0 {
		return errors.New(strings.Join(problems, "; "))
	}
	members := len(w.members())
	lacksTolerance := members >= 3 && health.GetFailureTolerance() == 0
	if int(health.GetReadyNodes()) != members || lacksTolerance {
		return fmt.Errorf("with %d members: %v", members, health)
	}
	return nil
}

func (w *world) checkNoPlans() error {
	plans, err := w.anyProcess().admin.Plans(w.ctx)
	if len(plans) > 0 {
		return fmt.Errorf("still running: %v", plans)
	}
	return err
}

func (w *world) checkSessionIsActive(s *session) error {
	for _, p := range w.serving() {
		// Whether the session must exist is for the checks of its hashes to say.
		record := p.sessionRecord(s)
		if record != nil && record.GetState() != kvtierv1.SessionState_SESSION_STATE_ACTIVE {
			return fmt.Errorf("%s is in %v on %s", s.name, record.GetState(), p)
		}
	}
	return nil
}

// checkIdleSession: without a call from its engine, a session has all its acknowledged hashes, unless their loss is
// excused. It may have more, because the answer to the last append may have been lost.
func (w *world) checkIdleSession(s *session) error {
	if s.prompt.blocks == 0 {
		return nil
	}
	err := w.checkHashes(s)
	if err == nil {
		w.count("session that was whole before its next append", nil)
		return nil
	}
	if w.mayBePurged(s.prompt.ns, s.appended) || w.haveAllCopiesFailed(s) {
		return nil // the append checks what is left
	}
	return err
}

// checkHashes: all nodes agree on the session's owner and hashes.
func (w *world) checkHashes(s *session) error {
	q := s.prompt
	owners := map[string]bool{}
	for _, p := range w.serving() {
		request := &kvtierv1.GetSessionRequest{Session: s.name, Tenant: q.ns.Tenant, ToBlock: uint64(q.blocks)}
		answer, err := p.inside.Sessions.Get(w.within(sessionTimeout), request)
		if err != nil {
			return err
		}
		owners[answer.GetSession().GetOwnerName()] = true
		if len(owners) > 1 || !bytes.Equal(answer.GetBlockHashes(), paging.PackHashes(q.hashes(q.blocks))) {
			return fmt.Errorf("%s reports other hashes or another owner: %v", p, answer.GetSession())
		}
	}
	return nil
}

// ownedParts returns the pages that the node has of each block, without borrowed copies, on which nothing may rely;
// see ADR 37.
func (p *process) ownedParts(q *prompt) []paging.PartSet {
	hashes := q.hashes(q.blocks)
	held := make([]paging.PartSet, q.blocks)
	p.inside.Hierarchy.ScanBlocks(func(block tier.BlockState) {
		if i := slices.Index(hashes, block.ID.Hash); i >= 0 && block.ID.Namespace == q.ns.id {
			held[i] = block.Parts
		}
	})
	return held
}

// isFullFor reports whether the tenant uses over three quarters of its RAM.
func (p *process) isFullFor(tenant string) bool {
	return slices.ContainsFunc(p.inside.Hierarchy.Tenants(), func(used tier.TenantUsage) bool {
		return used.Tenant == tenant && 4*used.RAMBytes > 3*used.Quota.RAMBytes
	})
}

// checkHitsWhatPeersHold: a node hits the longest prefix that the nodes in service hold together.
func (w *world) checkHitsWhatPeersHold(p *process, q *prompt) error {
	var holders [][]paging.PartSet
	for _, holder := range w.serving() {
		holders = append(holders, holder.ownedParts(q))
	}
	if usable := q.ns.usablePrefix(q.blocks, holders); usable > 0 {
		return p.load(q, usable)
	}
	return nil
}

// checkPagesRest: full nodes do not keep passing blocks to each other.
func (w *world) checkPagesRest() error {
	received := func() (pages int64) {
		for _, p := range w.serving() {
			pages += p.inside.Hierarchy.Metrics().RemotePages
		}
		return pages
	}
	before := received()
	time.Sleep(3 * time.Second)
	if moved := received() - before; moved > 0 {
		return fmt.Errorf("%d pages have moved in an idle cluster", moved)
	}
	return nil
}

// checkClaims: the directory lists what the node holds.
func (p *process) checkClaims() error {
	found, err := p.admin.Verify(p.w.ctx, nil, admin.VerifyOptions{}, func(admin.Verification) {})
	if found.Discrepancies() > 0 {
		return fmt.Errorf("%s: %+v", p, found)
	}
	return err
}

func (p *process) checkNothingPinned() error {
	if counts := p.inside.Hierarchy.Metrics(); counts.PinnedSets+counts.Reservations > 0 {
		return fmt.Errorf("%s has %d pinned sets and %d reservations", p, counts.PinnedSets, counts.Reservations)
	}
	return nil
}
