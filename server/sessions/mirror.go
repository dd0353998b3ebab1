package sessions

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/server/internal/loglimit"
	"github.com/kvtier/kvtier/tier"
)

// This file copies the pages of mirrored sessions to their backup nodes, so that an engine there can
// continue a reply if the owner fails. No append waits for the copy.
//
// A block counts as copied only if the owner has it too, since the backup may be the one that fails.

const (
	maxRunningMirrors = 4
	mirrorStepBlocks  = 512 // copied before the next session gets a turn
	mirrorStepTimeout = 2 * time.Minute
	maxMirrorAttempts = 8 // in a row; after that, only a change of the session starts another
	mirrorRetryDelay  = time.Second

	// mirrorRecheckInterval is how often a session in use is compared in full, which replaces evicted pages.
	mirrorRecheckInterval = 10 * time.Minute

	// mirrorProbeInterval is the pause between the rounds that ask the backups what they have evicted.
	mirrorProbeInterval = 30 * time.Second

	engineListLifetime = 5 * time.Second
)

// unusedFor returns the time since a session's last use. It goes by the directory's clock, which recorded that use
// and does not follow a step of the wall clock.
func (e *env) unusedFor(rec *dirstate.Session) time.Duration {
	return time.Duration(e.directory().NowMillis()-rec.GetUsedUnixMs()) * time.Millisecond
}

// isIdle reports whether a session has been unused for so long that its copy is no longer maintained.
func (e *env) isIdle(rec *dirstate.Session) bool { return e.unusedFor(rec) > tier.MirrorLifetime }

// mirrorer runs the copies of the mirrored sessions that this node owns.
type mirrorer struct {
	*env
	records  *recordView
	hashes   *hashStore
	migrator *migrator
	engines  engineFinder
	permits  fairslots.Pool
	spawn    func(func()) // runs a function in the background

	mu       sync.Mutex
	sessions map[string]*mirror
	warnings loglimit.Limiter
}

// mirror is the state of one session's copy. Guarded by mirrorer.mu.
type mirror struct {
	running, changed bool
	progress         mirrorProgress
	gap              mirrorGap
}

// mirrorGap is the first block that either copy had lost at the latest probe. The zero value means none.
type mirrorGap struct {
	target mirrorTarget
	block  uint64
}

// mirrorProgress describes what one backup process has of a session.
type mirrorProgress struct {
	target    mirrorTarget
	copied    uint64    // leading blocks that both the owner and the backup had
	next      uint64    // first block of the next step; below copied during a recheck
	passBegan time.Time // when next was last 0
}

// mirrorTarget identifies a copy. Progress starts over if any of this changes.
type mirrorTarget struct {
	epoch       uint64
	node        ids.NodeID
	incarnation ids.Incarnation
}

// notify starts a copy after a session's record has changed. rec is nil if the session is closed.
func (m *mirrorer) notify(fullName string, rec *dirstate.Session) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if !rec.GetMirror() || ownerOf(rec) != m.cfg.Self {
		delete(m.sessions, fullName)
		return
	}

	state := m.sessions[fullName]
	if state == nil {
		state = new(mirror)
		m.sessions[fullName] = state
	}
	state.changed = true
	if !state.running {
		state.running = true
		m.spawn(func() { m.run(fullName, state) })
	}
}

// trackedSessions returns the sessions that have a mirror.
func (m *mirrorer) trackedSessions() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Collect(maps.Keys(m.sessions))
}

// lag returns how many of a session's blocks may lack one of their two copies. The session must be mirrored,
// and owned by this node.
func (m *mirrorer) lag(rec *dirstate.Session, blocks uint64) uint64 {
	target := m.targetOf(rec)

	m.mu.Lock()
	defer m.mu.Unlock()
	state := m.sessions[rec.GetSession()]
	if state == nil || state.progress.target != target {
		return blocks
	}

	// All blocks from the first missing one count, because a failover would recompute them.
	intact := state.progress.copied
	if state.gap.target == target {
		intact = min(intact, state.gap.block)
	}
	return blocks - min(blocks, intact)
}

// probe checks that this node and the backup still have the blocks that were copied, and updates the lag.
func (m *mirrorer) probe(ctx context.Context, rec *dirstate.Session, hashes []paging.BlockHash) {
	target := m.targetOf(rec)
	var copied uint64
	m.mu.Lock()
	state := m.sessions[rec.GetSession()]
	if state != nil && state.progress.target == target {
		copied = min(state.progress.copied, uint64(len(hashes)))
	}
	m.mu.Unlock()
	if copied == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, backupTimeout)
	defer cancel()
	missing, err := m.migrator.findMissing(ctx, rec, 0, hashes[:copied], target.node, true /* skipUnreadable */)
	if err != nil {
		return
	}
	intact, err := m.countLocalBlocks(rec, 0, hashes[:copied])
	if err != nil {
		return
	}
	if len(missing.rows) > 0 {
		intact = min(intact, slices.Min(missing.rows))
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	state.gap = mirrorGap{}
	if uint64(intact) < copied {
		state.gap = mirrorGap{target, uint64(intact)}
	}
}

// probeLoop probes the sessions in use, one at a time.
func (m *mirrorer) probeLoop() {
	for {
		select {
		case <-time.After(mirrorProbeInterval):
		case <-m.ctx.Done():
			return
		}

		for _, fullName := range m.trackedSessions() {
			rec := m.records.get(fullName)
			if ownerOf(rec) != m.cfg.Self || m.isIdle(rec) {
				continue
			}

			ctx, cancel := context.WithTimeout(m.ctx, mirrorStepTimeout)
			if hashes, err := m.hashes.readAll(ctx, rec); err == nil {
				m.probe(ctx, rec, hashes)
			}
			cancel()
		}
	}
}

// targetOf returns the copy that a session should have, or the zero value if its backup is unreachable or
// stores no pages.
func (m *mirrorer) targetOf(rec *dirstate.Session) mirrorTarget {
	info, ok := m.cluster.Members().View().Find(backupOf(rec))
	backup, _ := m.nodeRecord(info.ID)
	if !ok || !m.cluster.Reachable(info.ID) || backup.DirectoryOnly() {
		return mirrorTarget{}
	}
	return mirrorTarget{epoch: rec.GetEpoch(), node: info.ID, incarnation: info.Incarnation}
}

// run takes steps until the copy has caught up with the session.
func (m *mirrorer) run(fullName string, state *mirror) {
	var progress mirrorProgress
	for failures := 0; ; {
		m.mu.Lock()
		state.running = state.changed && m.sessions[fullName] == state && m.ctx.Err() == nil
		if !state.running {
			m.mu.Unlock()
			return
		}
		state.changed, progress = false, state.progress
		m.mu.Unlock()

		more, err := m.step(fullName, &progress, false /* hasGathered */)
		if errors.Is(err, errNeedsGather) {
			more, err = m.gatherAndStep(fullName, &progress)
		}
		if err == nil {
			failures = 0
		} else {
			failures++
			m.pauseAfterFailure(fullName, err)
		}

		m.mu.Lock()
		state.progress = progress
		state.changed = state.changed || more || (err != nil && failures < maxMirrorAttempts)
		m.mu.Unlock()
	}
}

// pauseAfterFailure logs a failed step and waits for mirrorRetryDelay.
func (m *mirrorer) pauseAfterFailure(fullName string, err error) {
	if m.ctx.Err() != nil || errors.Is(err, paging.ErrMoved) || errors.Is(err, paging.ErrNotFound) {
		return
	}

	m.mu.Lock()
	suppressed, allowed := m.warnings.Allow("mirror", time.Now())
	m.mu.Unlock()
	if allowed {
		m.log.Warn("cannot copy a mirrored session's pages to its backup node; a failover would recompute them",
			"session", fullName, "error", err, "suppressed", suppressed)
	}

	select {
	case <-time.After(mirrorRetryDelay):
	case <-m.ctx.Done():
	}
}

// errNeedsGather means that a step must be repeated after a gather, which may take too long to hold a permit.
var errNeedsGather = errors.New("the owner must gather the session's blocks")

// gatherAndStep copies a session's blocks to this node, and then takes a step.
func (m *mirrorer) gatherAndStep(fullName string, p *mirrorProgress) (more bool, err error) {
	ctx, cancel := context.WithTimeout(m.ctx, mirrorStepTimeout)
	defer cancel()

	rec := m.records.get(fullName)
	if rec == nil {
		return false, notFound(fullName)
	}
	chain, err := m.hashes.readAll(ctx, rec)
	if err != nil {
		return false, err
	}
	gatherErr := m.gather(rec, chain)(ctx)

	// A step finds any missing block by itself, but not a window or state, without which no block may be usable.
	if gatherErr != nil {
		if local, _ := m.countLocalBlocks(rec, 0, chain); local == len(chain) {
			p.next, p.copied = 0, 0
			return false, fmt.Errorf("read the last window or state: %w", gatherErr)
		}
	}
	return m.step(fullName, p, true /* hasGathered */)
}

// step copies the next blocks of a session, and reports whether more are left.
func (m *mirrorer) step(fullName string, p *mirrorProgress, hasGathered bool) (more bool, err error) {
	ctx, cancel := context.WithTimeout(m.ctx, mirrorStepTimeout)
	defer cancel()
	release, err := m.permits.Acquire(ctx, dirstate.TenantOf(fullName))
	if err != nil {
		return false, err
	}
	defer release()

	// A migration copies the pages itself, and its end changes the record again.
	rec := m.records.get(fullName)
	isActive := rec.GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE
	if ownerOf(rec) != m.cfg.Self || !isActive || m.isIdle(rec) || rec.GetChain().GetBlocks() == 0 {
		return false, nil
	}

	// Choosing another backup changes the record too, which starts the next step.
	if better, ok := m.betterBackup(ctx, rec); ok {
		return false, m.hashes.refresh(ctx, fullName, better)
	}

	target := m.targetOf(rec)
	switch {
	case target == mirrorTarget{}:
		return false, fmt.Errorf("no backup node that stores pages is reachable: %w", paging.ErrUnavailable)
	case target != p.target:
		*p = mirrorProgress{target: target, passBegan: time.Now()}
	case p.next == p.copied && time.Since(p.passBegan) > mirrorRecheckInterval:
		p.next, p.passBegan = 0, time.Now()
	}

	end := min(p.next+mirrorStepBlocks, rec.GetChain().GetBlocks())
	if p.next >= end {
		return false, nil
	}
	hashes, err := m.readRange(ctx, rec, p.next, end)
	if err != nil {
		return false, err
	}
	local, err := m.countLocalBlocks(rec, int(p.next), hashes)
	if err != nil {
		return false, err
	}

	if err := m.copyRange(ctx, rec, target.node, p.next, hashes[:local]); err != nil {
		return false, err
	}

	// Every pass begins with a gather, because the count says nothing about the last window or state.
	if !hasGathered && (p.next == 0 || local < len(hashes)) {
		return false, errNeedsGather
	}
	p.next += uint64(local)

	// No hit reaches beyond a missing block. The copy continues once an engine has saved it again.
	if p.next < end {
		p.copied = p.next
		return false, fmt.Errorf("no reachable node has block %d: %w", p.next, paging.ErrUnavailable)
	}
	p.copied = max(p.copied, end)
	return end < rec.GetChain().GetBlocks(), nil
}

// betterBackup returns a node with an engine for the session, or else one that stores pages, unless its backup is
// such a node or there is none.
func (m *mirrorer) betterBackup(ctx context.Context, rec *dirstate.Session) (ids.NodeID, bool) {
	family, err := m.family(rec)
	if err != nil {
		return ids.NodeID{}, false
	}

	withEngine := m.engines.find(ctx, family)
	best := m.hashes.chooseBackupAmong(
		rec.GetSession(),
		backupOf(rec),
		func(id ids.NodeID) bool { return withEngine[id] },
	)
	if backup, _ := m.nodeRecord(backupOf(rec)); best == (ids.NodeID{}) && backup.DirectoryOnly() {
		best = m.hashes.chooseBackupAmong(rec.GetSession(), backup.ID, m.nodeSnapshot().mayOwn)
	}
	return best, best != ids.NodeID{} && best != backupOf(rec)
}

// readRange returns a copy of a session's hashes in [from, to).
func (m *mirrorer) readRange(ctx context.Context, rec *dirstate.Session, from, to uint64) ([]paging.BlockHash, error) {
	_, state, release, err := m.hashes.lockOwned(ctx, rec.GetSession())
	if err != nil {
		return nil, err
	}
	defer release()

	hashes, err := state.chain.Hashes(from, to)
	return slices.Clone(hashes), err
}

// copyRange gives a node the session's blocks that start at position from, and protects both copies.
func (m *mirrorer) copyRange(
	ctx context.Context,
	rec *dirstate.Session,
	node ids.NodeID,
	from uint64,
	hashes []paging.BlockHash,
) error {
	if len(hashes) == 0 {
		return nil
	}

	missing, err := m.migrator.findMissing(ctx, rec, int(from), hashes, node, true /* skipUnreadable */)
	if err != nil {
		return err
	}
	_, _, err = m.copyBlocks(ctx, &missing, new(atomic.Int64), cluster.CopyOptions{
		To:      node,
		Purpose: kvtierv1.CopyPurpose_COPY_PURPOSE_MIRROR,
		Tier:    paging.TierRAM,
		Owner:   dirstate.TenantOf(rec.GetSession()),
	})
	if err != nil {
		return err
	}

	// This also renews the blocks that the backup had already.
	settings := tier.MirrorSettings(hashes)
	for _, ns := range m.familyIDs(rec) {
		_, _ = m.tier.MergeSettings(ns, settings) // fails only if no block is here
		m.cluster.CopySettings(ctx, node, ns, settings)
	}

	// A block whose holder may return must not count as copied, or only the next recheck would deliver it.
	if len(missing.unavailable) > 0 {
		if b := missing.blocks[missing.unavailable[0]]; m.cluster.HasUnreachableHolder(b.Namespace.ID(), b.Hash) {
			return fmt.Errorf("the node that holds block %d is unreachable: %w", b.Position, paging.ErrUnavailable)
		}
	}
	return nil
}

// engineFinder finds the peers that have an engine for a model. It is safe for concurrent use.
type engineFinder struct {
	*env
	mu    sync.Mutex
	lists map[paging.NamespaceID]engineList
}

// engineList is the result of one search. It is immutable.
type engineList struct {
	nodes map[ids.NodeID]bool
	at    time.Time
}

// maxEngineLists bounds engineFinder.lists.
const maxEngineLists = 1024

// find returns the peers with an engine that uses one of the namespaces, or that has registered their model.
// A peer that does not respond keeps its previous result.
func (f *engineFinder) find(ctx context.Context, family []*paging.Namespace) map[ids.NodeID]bool {
	f.mu.Lock()
	previous := f.lists[family[0].ID()]
	f.mu.Unlock()
	if time.Since(previous.at) < engineListLifetime {
		return previous.nodes
	}

	isInFamily := func(id []byte) bool {
		nsID, err := namespaceID(id)
		return err == nil && slices.ContainsFunc(family, func(ns *paging.Namespace) bool { return ns.ID() == nsID })
	}
	ctx, cancel := context.WithTimeout(ctx, backupTimeout)
	defer cancel()

	peers := slices.DeleteFunc(f.nodeSnapshot().owners, func(id ids.NodeID) bool { return id == f.cfg.Self })
	hasEngine := make([]bool, len(peers))
	req := &kvtierv1.ListInstancesRequest{Tenant: family[0].Tenant, Model: family[0].Layout.Model}
	var calls sync.WaitGroup
	for i, id := range peers {
		calls.Go(func() {
			hasEngine[i] = previous.nodes[id]
			if resp, err := f.cluster.Peer(id).ListInstances(ctx, req); err == nil {
				hasEngine[i] = len(resp.GetInstances()) > 0 || slices.ContainsFunc(resp.GetNamespaceIds(), isInFamily)
			}
		})
	}
	calls.Wait()

	list := engineList{nodes: map[ids.NodeID]bool{}, at: time.Now()}
	for i, id := range peers {
		list.nodes[id] = hasEngine[i]
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	if f.lists == nil || len(f.lists) >= maxEngineLists {
		f.lists = map[paging.NamespaceID]engineList{}
	}
	f.lists[family[0].ID()] = list
	return list.nodes
}
