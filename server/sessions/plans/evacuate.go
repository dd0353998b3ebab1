package plans

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/tier"
)

// This file copies a draining node's blocks to other nodes. It finds the existing copies through
// claims, the directory's records that a node stores a block.

const (
	maxBatchBytes        = 64 << 20
	maxBatchAttempts     = 60 // per batch, while no target has room
	batchRetryDelay      = 250 * time.Millisecond
	claimTimeout         = 5 * time.Second // for the targets' claims to reach the local replica
	claimPollInterval    = 50 * time.Millisecond
	groupCapacityDivisor = 16              // a group may take this fraction of the largest target's capacity
	maxPasses            = 8               // scans of the local blocks per attempt
	quickPassDuration    = 2 * time.Second // a pass this short misses few new writes
)

// evacuation is one attempt by a draining node to copy its unreplicated blocks to other nodes.
//
// It works in passes. A pass scans the local tiers for blocks that no live peer claims in the
// directory, copies them hottest first, and asks the peers to confirm that they hold them. The
// leader's driver starts the attempt and polls its progress.
type evacuation struct {
	r       *Runner
	plan    []byte
	attempt uint32
	request *kvtierv1.EvacuateRequest
	limiter *cluster.RateLimiter
	cancel  context.CancelFunc
	ended   chan struct{}

	// Owned by run.
	capacityBytes map[ids.NodeID]int64 // bytes that each target can still accept
	failingDisks  map[ids.NodeID]bool  // targets that fail to flush
	refusals      map[refusal]bool
	groupTarget   ids.NodeID               // target of the current group of blocks, if chosen; see groupBlocks
	blockedReason string                   // why no target can accept more; empty until then
	unreadable    map[paging.BlockID]int64 // sizes of blocks that could not be read, across attempts

	mu       sync.Mutex
	progress *kvtierv1.EvacuateResponse
	sent     map[ids.NodeID]int64 // bytes copied to each target
}

// refusal is a namespace that a target does not register, for example because its pages are too large.
type refusal struct {
	ns     paging.NamespaceID
	target ids.NodeID
}

// evacuateLocal starts the requested attempt if necessary and returns its progress.
func (r *Runner) evacuateLocal(ctx context.Context, req *kvtierv1.EvacuateRequest) (*kvtierv1.EvacuateResponse, error) {
	if err := r.checkReady(); err != nil {
		return nil, err
	}
	job, err := r.ensureEvacuation(ctx, req)
	if err != nil {
		return nil, err
	}
	return job.snapshot(), nil
}

// ensureEvacuation returns the current attempt if it satisfies req. Otherwise it stops that attempt
// and starts a new one.
//
//nolint:contextcheck // the attempt outlives the call
func (r *Runner) ensureEvacuation(ctx context.Context, req *kvtierv1.EvacuateRequest) (*evacuation, error) {
	// Accept the request only for a drain of this node that the local replica reflects. The leader
	// retries if the replica lags.
	if p := r.plan(req.GetPlan()); p == nil || dirstate.PlanEnded(p) || toNodeID(p.GetNode()) != r.cfg.Self {
		return nil, fmt.Errorf("no active drain for this node in the local directory replica: %w",
			paging.ErrUnavailable)
	}

	r.mu.Lock()
	job := r.mu.job
	r.mu.Unlock()

	attempt := req.GetAttempt()
	earlierBytes := req.GetEvacuatedBytes()
	unreadable := map[paging.BlockID]int64{}
	if job != nil {
		// The driver polls with the same request, so usually the running attempt is the answer. A
		// replacement gets a higher number, by which the driver recognizes it.
		if bytes.Equal(job.plan, req.GetPlan()) {
			if job.attempt >= attempt && job.hasOptions(req) && !job.wasInterrupted() {
				return job, nil
			}
			attempt = max(attempt, job.attempt+1)
		}

		// Wait for the old attempt without r.mu. Its list of unreadable blocks belongs to its
		// goroutine until it has ended.
		job.cancel()
		select {
		case <-job.ended:
		case <-ctx.Done():
			return nil, ctx.Err()
		}

		if bytes.Equal(job.plan, req.GetPlan()) {
			unreadable = job.unreadable
			earlierBytes = max(earlierBytes, evacuatedBytes(job.snapshot()))
		}
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	if r.ctx.Err() != nil {
		return nil, fmt.Errorf("this node is shutting down: %w", paging.ErrClosed)
	}
	if r.mu.job != job { // a concurrent call started one
		return r.mu.job, nil
	}

	job = &evacuation{
		r:            r,
		plan:         req.GetPlan(),
		attempt:      attempt,
		request:      req,
		limiter:      cluster.NewRateLimiter(int64(req.GetBytesPerSecond())),
		ended:        make(chan struct{}),
		progress:     &kvtierv1.EvacuateResponse{Attempt: attempt, EarlierBytes: earlierBytes},
		sent:         map[ids.NodeID]int64{},
		failingDisks: map[ids.NodeID]bool{},
		refusals:     map[refusal]bool{},
		unreadable:   unreadable,
	}

	jobCtx, cancel := context.WithCancel(r.ctx)
	job.cancel = cancel
	r.mu.job = job
	r.loops.Go(func() {
		defer close(job.ended)
		defer cancel()
		job.run(jobCtx)
	})
	return job, nil
}

// evacuatedBytes returns the bytes that an attempt and all earlier ones have copied.
func evacuatedBytes(status *kvtierv1.EvacuateResponse) uint64 {
	return status.GetEarlierBytes() + status.GetCopiedBytes()
}

// hasOptions reports whether the attempt runs with the options in req.
func (e *evacuation) hasOptions(req *kvtierv1.EvacuateRequest) bool {
	return e.request.GetBytesPerSecond() == req.GetBytesPerSecond() && e.request.GetDropCold() == req.GetDropCold() &&
		e.request.GetHotWindowMs() == req.GetHotWindowMs()
}

// wasInterrupted reports whether the attempt stopped without a result, because its plan appeared to
// have ended.
func (e *evacuation) wasInterrupted() bool {
	select {
	case <-e.ended:
		return !e.snapshot().GetEnded()
	default:
		return false
	}
}

// snapshot returns a copy of the attempt's progress.
func (e *evacuation) snapshot() *kvtierv1.EvacuateResponse {
	e.mu.Lock()
	defer e.mu.Unlock()
	p := proto.CloneOf(e.progress)
	for id, n := range e.sent {
		p.Targets = append(p.Targets, &kvtierv1.EvacuateTarget{Node: bytes.Clone(id[:]), Bytes: uint64(n)})
	}
	slices.SortFunc(p.Targets,
		func(x, y *kvtierv1.EvacuateTarget) int { return bytes.Compare(x.GetNode(), y.GetNode()) })
	return p
}

// usedTargets returns the nodes that the attempt has copied blocks to.
func (e *evacuation) usedTargets() []ids.NodeID {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Collect(maps.Keys(e.sent))
}

// updateProgress calls f to modify the progress under the lock.
func (e *evacuation) updateProgress(f func(p *kvtierv1.EvacuateResponse)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	f(e.progress)
}

// isPlanActive reports whether the plan is still running. An unknown plan counts as running, because
// the replica may be replaying its log.
func (e *evacuation) isPlanActive() bool {
	p := e.r.plan(e.plan)
	return p == nil || !dirstate.PlanEnded(p)
}

// whileActive returns a context that also ends with the plan.
func (e *evacuation) whileActive(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		for sleep(ctx, driveInterval) {
			if !e.isPlanActive() {
				cancel()
			}
		}
	}()
	return ctx, cancel
}

// run copies blocks in passes until peers hold everything that the last pass saw, or a pass makes
// no progress. Engines may keep writing, so their last blocks can be lost.
func (e *evacuation) run(ctx context.Context) {
	// Granted blocks go first, and the passes leave them out.
	e.r.tier.SetDraining(true)
	granted, _ := e.scanGrants()
	e.reportRemaining(granted)
	e.placeGrants(ctx, granted)
	e.copyToDisks(ctx)

	reason, skipped := "", ""
	remaining := []unreplicatedBlock(nil)
	for range maxPasses {
		start := time.Now()
		finder := e.r.newReplicaFinder()
		backlog := e.scanBacklog(ctx, finder)
		if finder.misplaced > 0 {
			skipped = "skipped the pages of " + units.Count(finder.misplaced, "block") +
				" that an engine wrote at conflicting positions"
		}

		// The directory may list copies that the previous pass could not confirm, so add those
		// blocks back to the backlog.
		backlog = appendMissing(backlog, remaining)
		sortHottestFirst(backlog)

		// Ask the peers for their capacity only once per attempt. sendBatch then subtracts what it
		// sends.
		if e.capacityBytes == nil && len(backlog) > 0 {
			e.capacityBytes = e.queryCapacity(ctx, finder)
		}
		if len(backlog) > 0 && len(finder.up) == 0 {
			reason, remaining = "no other node is up", backlog
			break
		}

		copied, problem := e.copyPass(ctx, backlog, finder)
		if ctx.Err() != nil || !e.isPlanActive() {
			return
		}

		// Ask the peers what they really hold, and decide whether another pass can help.
		var newlyWritten int
		remaining, newlyWritten = e.verifyReplicated(ctx, finder.seen)
		e.reportRemaining(remaining)
		switch {
		case len(remaining) > 0:
			reason = cmp.Or(e.blockedReason, problem,
				"other nodes did not keep the copied blocks: they are full or went down")
		case newlyWritten > 0:
			reason = "engines are still writing to the node; their latest blocks were not copied"
		default:
			reason = ""
		}

		// New writes alone do not justify another pass if this one was quick, because a busy engine
		// would keep the drain going forever.
		complete := len(remaining) == 0 && (newlyWritten == 0 || time.Since(start) < quickPassDuration)
		stuck := len(remaining) > 0 && (e.blockedReason != "" || (len(backlog) > 0 && copied == 0))
		if complete || stuck {
			break
		}
	}

	if len(remaining) > 0 && e.r.cfg.ObjectStore != nil {
		// Why the other nodes did not take the blocks matters only if the store does not either.
		peersReason := reason
		if remaining, reason = e.upload(ctx, remaining); len(remaining) > 0 {
			reason += "; " + peersReason
		}
		e.reportRemaining(remaining)
	}

	var refused string
	if remaining, refused = e.skipRefused(remaining); refused != "" && len(remaining) == 0 {
		reason = ""
	}

	placed, unplaced, grantsNote := e.finishGrants(ctx)
	remaining = append(remaining, unplaced...)
	e.reportRemaining(remaining)

	// An interrupted attempt reports no result, so that ensureEvacuation starts a new one if needed.
	if ctx.Err() != nil || !e.isPlanActive() {
		return
	}

	// A node whose drain fails may return to service, so it keeps its grants.
	if len(remaining) == 0 {
		e.r.tier.EndGrants(placed)
	}

	// Pass on the block settings last, when the copies exist, and report anything that was lost.
	for _, note := range []string{e.copySettings(ctx), e.describeLost(remaining), skipped, refused, grantsNote} {
		if note != "" {
			reason = strings.TrimSuffix(note+"; "+reason, "; ")
		}
	}

	e.updateProgress(func(p *kvtierv1.EvacuateResponse) {
		p.Ended = true
		p.Reason = reason
	})
}

// copyToDisks offers the blocks of a node with disks to the peers that have disks too, so that they still survive
// a restart. It does nothing unless there are peers of both kinds. The passes take care of whatever is left.
func (e *evacuation) copyToDisks(ctx context.Context) {
	finder := e.r.newReplicaFinder()
	preferred, lessDurable := finder.peersByDurability()
	if len(preferred) == 0 || len(lessDurable) == 0 {
		return
	}

	e.capacityBytes = e.queryCapacity(ctx, finder)
	for _, id := range lessDurable {
		delete(finder.up, id)
	}
	finder.hasFallback = true

	copyBacklog := func() {
		backlog := slices.DeleteFunc(e.scanBacklog(ctx, finder), func(b unreplicatedBlock) bool {
			_, limits := e.r.tier.LimitsOf(b.id.Namespace)
			return limits.RAMOnly
		})
		sortHottestFirst(backlog)
		e.copyPass(ctx, backlog, finder)
	}

	// Blocks without any other copy get the room first, and then those whose other copies are all in RAM.
	copyBacklog()
	for _, id := range lessDurable {
		delete(finder.trusted, id)
	}
	copyBacklog()
	e.blockedReason = ""
}

// isRefusedByAll reports whether no target will ever take a namespace's blocks.
func (e *evacuation) isRefusedByAll(ns paging.NamespaceID, finder *replicaFinder) bool {
	for target := range finder.up {
		if !e.refusals[refusal{ns, target}] {
			return false
		}
	}
	return len(finder.up) > 0
}

// skipRefused gives up the blocks whose namespace every target refuses, so that one tenant cannot fail the
// drain. It returns the other blocks, and describes what it has skipped.
func (e *evacuation) skipRefused(blocks []unreplicatedBlock) (remaining []unreplicatedBlock, note string) {
	finder := e.r.newReplicaFinder()
	tenants := map[string]bool{}
	for _, b := range blocks {
		if ns := finder.namespaces[b.id.Namespace]; ns != nil && e.isRefusedByAll(b.id.Namespace, finder) {
			tenants[ns.Tenant] = true
		} else {
			remaining = append(remaining, b)
		}
	}
	if len(tenants) == 0 {
		return remaining, ""
	}

	e.reportRemaining(remaining)
	return remaining, fmt.Sprintf("skipped %s of tenant %s that no other node accepts: the pages are too large there, "+
		"or the tenant has too many namespaces, or a less strict max-age or ram-only",
		units.Count(len(blocks)-len(remaining), "block"),
		strings.Join(slices.Sorted(maps.Keys(tenants)), ", "))
}

// sortHottestFirst orders blocks as tier.SortForSaving does.
func sortHottestFirst(blocks []unreplicatedBlock) {
	tier.SortForSaving(blocks,
		func(b *unreplicatedBlock) *tier.Worth { return &b.Worth },
		func(b *unreplicatedBlock) (key, parent paging.BlockID) {
			return b.id, paging.BlockID{Namespace: b.id.Namespace, Hash: b.parent}
		})
}

// upload saves blocks in the object store. It returns those that the store does not keep, and describes the
// outcome.
func (e *evacuation) upload(
	ctx context.Context,
	blocks []unreplicatedBlock,
) (remaining []unreplicatedBlock, outcome string) {
	ctx, cancel := e.whileActive(ctx)
	defer cancel()

	var ramOnly []unreplicatedBlock
	blocks = slices.DeleteFunc(blocks, func(b unreplicatedBlock) bool {
		_, limits := e.r.tier.LimitsOf(b.id.Namespace)
		if limits.RAMOnly {
			ramOnly = append(ramOnly, b)
		}
		return limits.RAMOnly
	})
	defer func() {
		if remaining = append(remaining, ramOnly...); len(ramOnly) > 0 {
			outcome += "; " + units.Count(len(ramOnly), "block") + " of ram-only tenants cannot go there"
		}
	}()

	// Blocks beyond the store's capacity would only evict hotter ones.
	sortHottestFirst(blocks)
	var toSave []paging.BlockID
	room := e.r.cfg.ObjectStore.CapacityBytes()
	for i := range blocks {
		if room -= blocks[i].bytes; room >= 0 {
			toSave = append(toSave, blocks[i].id)
		}
	}

	isKept, err := e.r.cfg.ObjectStore.Save(ctx, toSave)
	if err != nil {
		return blocks, "object store: " + err.Error()
	}

	saved := 0
	for i, b := range blocks {
		if kept, isLocal := isKept[b.id]; kept {
			saved++
		} else if isLocal || i >= len(toSave) {
			remaining = append(remaining, b)
		}
	}

	outcome = units.Count(saved, "block") + " went to the object store"
	if len(remaining) > 0 {
		outcome += ", which is full; raise object-store-size, or use --drop-cold"
	}
	return remaining, outcome
}

// copySettings passes the priorities of local blocks on to a node that has a copy. It asks
// the nodes themselves, because a full directory does not list every copy. It describes what could
// not be passed on, or returns "".
func (e *evacuation) copySettings(ctx context.Context) string {
	peers := e.r.newReplicaFinder().up
	lost := 0
	for ns, settings := range e.r.tier.AllSettings() {
		settings = slices.DeleteFunc(settings, func(s tier.BlockSettings) bool { return s.Grant > 0 })

		// Each peer applies the settings of the blocks that it stores. The rest are offered to the
		// next peer.
		for peer := range peers {
			settings = e.r.cluster.CopySettings(ctx, peer, ns, settings)
		}
		lost += len(settings)
	}

	if lost == 0 {
		return ""
	}
	return fmt.Sprintf("the priority of %s was not preserved: no other node has a copy",
		units.Count(lost, "block"))
}

// describeLost summarizes the unreadable blocks, except those in remaining, which may still be
// read later.
func (e *evacuation) describeLost(remaining []unreplicatedBlock) string {
	stillStored := map[paging.BlockID]bool{}
	for i := range remaining {
		stillStored[remaining[i].id] = true
	}

	var blocks int
	var bytes int64
	for id, n := range e.unreadable {
		if !stillStored[id] {
			blocks++
			bytes += n
		}
	}

	if blocks == 0 {
		return ""
	}

	return fmt.Sprintf("%s (%s) could not be read from the node's disk and are lost: no other node has them",
		units.Count(blocks, "block"), units.FormatBytes(bytes))
}

// appendMissing appends the blocks of more that are not in backlog.
func appendMissing(backlog, more []unreplicatedBlock) []unreplicatedBlock {
	if len(more) == 0 {
		return backlog
	}

	known := make(map[paging.BlockID]bool, len(backlog))
	for i := range backlog {
		known[backlog[i].id] = true
	}

	for _, b := range more {
		if !known[b.id] {
			backlog = append(backlog, b)
		}
	}
	return backlog
}

// reportRemaining publishes the blocks that are still unreplicated.
func (e *evacuation) reportRemaining(remaining []unreplicatedBlock) {
	var bytes uint64
	for i := range remaining {
		bytes += uint64(remaining[i].bytes)
	}
	e.updateProgress(func(p *kvtierv1.EvacuateResponse) {
		p.RemainingBlocks = uint64(len(remaining))
		p.RemainingBytes = bytes
	})
}

// scanBacklog returns the blocks to copy, according to the local tiers and the directory.
func (e *evacuation) scanBacklog(ctx context.Context, finder *replicaFinder) []unreplicatedBlock {
	finder.dropUnresponsive(ctx)

	// Record every block that the scan visits, so that verifyReplicated can tell a failed copy from
	// a block that was written later.
	finder.seen = &blockSet{}
	var backlog []unreplicatedBlock
	var remaining, remainingBytes, dropped, droppedBytes uint64
	coldCutoff := e.coldBefore()
	finder.eachUnreplicated(func(b unreplicatedBlock) {
		if b.Rank == tier.RankGranted {
			return
		}

		// With drop-cold, a block that was last used before the cutoff is given up instead of copied.
		if b.LastUsed < coldCutoff {
			dropped++
			droppedBytes += uint64(b.bytes)
			return
		}
		remaining++
		remainingBytes += uint64(b.bytes)
		backlog = append(backlog, b)
	})

	e.updateProgress(func(p *kvtierv1.EvacuateResponse) {
		p.RemainingBlocks = remaining
		p.RemainingBytes = remainingBytes
		p.DroppedBlocks = dropped
		p.DroppedBytes = droppedBytes
	})
	return backlog
}

// coldBefore returns the Unix time before which a block's last use makes it droppable. The cutoff
// is fixed when the drain starts.
func (e *evacuation) coldBefore() int64 {
	if !e.request.GetDropCold() {
		return 0
	}
	return time.Now().Add(-e.maxHotAge()).Unix()
}

// maxHotAge returns the current maximum age of a hot block.
func (e *evacuation) maxHotAge() time.Duration {
	var now int64
	e.r.directory().Read(func(s *dirstate.State) { now = s.NowMillis() })
	elapsed := time.Duration(now-e.r.plan(e.plan).GetStartedUnixMs()) * time.Millisecond
	return elapsed + hotWindowOf(e.request.GetHotWindowMs())
}

// batch is the blocks that go to one target, with the same parts.
type batch struct {
	ns          *paging.Namespace
	parts       paging.PartSet
	startsGroup bool // may go to a different target than the previous batch
	blocks      []unreplicatedBlock
	bytes       int64
}

// groupBlocks splits blocks, sorted hottest first, into groups that each go to one node.
//
// A prompt's blocks are most useful together, and they have the same last-use time, which is kept
// in whole seconds. A group therefore ends where that time changes, at about batchLimit bytes.
// Blocks with the same time are split only if they exceed groupLimit.
func groupBlocks(backlog []unreplicatedBlock, batchLimit, groupLimit int64) (out [][]unreplicatedBlock) {
	groupStart, secondStart := 0, 0   // where the open group and its latest last-use second begin
	var groupBytes, secondBytes int64 // bytes since each of those indexes
	for i, b := range backlog {
		if i > groupStart && b.LastUsed != backlog[i-1].LastUsed {
			secondStart = i
			secondBytes = 0
		}

		// Over batchLimit, end the group at the latest change of the last-use time.
		if groupBytes+b.bytes > batchLimit && secondStart > groupStart {
			out = append(out, backlog[groupStart:secondStart])
			groupStart = secondStart
			groupBytes = secondBytes
		}

		// Over groupLimit, end the group here, even among blocks with the same time.
		if groupBytes+b.bytes > groupLimit && i > groupStart {
			out = append(out, backlog[groupStart:i])
			groupStart = i
			secondStart = i
			groupBytes = 0
			secondBytes = 0
		}
		groupBytes, secondBytes = groupBytes+b.bytes, secondBytes+b.bytes
	}
	return append(out, backlog[groupStart:])
}

// makeBatches splits each group into batches with one namespace and part set.
func makeBatches(finder *replicaFinder, backlog []unreplicatedBlock, batchLimit, groupLimit int64) (out []batch) {
	type batchKey struct {
		ns    paging.NamespaceID
		parts paging.PartSet
	}

	for _, blocks := range groupBlocks(backlog, batchLimit, groupLimit) {
		// openBatches holds the index of the batch that is being filled for each key. A batch never
		// spans groups.
		openBatches := map[batchKey]int{}
		for _, b := range blocks {
			k := batchKey{b.id.Namespace, b.parts}
			i, ok := openBatches[k]
			if !ok || out[i].bytes+b.bytes > batchLimit || len(out[i].blocks) == cluster.MaxCallBlocks {
				i = len(out)
				out = append(out,
					batch{ns: finder.namespaces[b.id.Namespace], parts: b.parts, startsGroup: len(openBatches) == 0})
				openBatches[k] = i
			}
			out[i].blocks = append(out[i].blocks, b)
			out[i].bytes += b.bytes
		}
	}
	return out
}

// copyPass copies the blocks and returns how many arrived and the last failure.
func (e *evacuation) copyPass(
	ctx context.Context,
	backlog []unreplicatedBlock,
	finder *replicaFinder,
) (copied int, reason string) {
	var arrived []unreplicatedBlock
	nodeLimiter := e.r.cluster.RateLimiter()

	// Keep groups small relative to the targets, so that the blocks can be spread over several of
	// them. Batches must also suit both rate limits.
	groupLimit := int64(maxBatchBytes)
	if capacities := slices.Collect(maps.Values(e.capacityBytes)); len(capacities) > 0 {
		groupLimit = slices.Max(capacities)/groupCapacityDivisor + 1
	}

	batchLimit := min(groupLimit, e.limiter.ChunkBytes(maxBatchBytes), nodeLimiter.ChunkBytes(maxBatchBytes))
	for _, next := range makeBatches(finder, backlog, batchLimit, groupLimit) {
		// Once blocked, do not let colder blocks take the remaining space.
		if ctx.Err() != nil || !e.isPlanActive() || e.blockedReason != "" {
			break
		}
		if next.startsGroup {
			e.groupTarget = ids.NodeID{}
		}

		delivered, problem := e.sendBatch(ctx, next, finder)
		arrived = append(arrived, delivered...)
		reason = cmp.Or(problem, reason)

		// Do not wait for failing targets batch after batch if others can take the blocks.
		if finder.hasFallback && len(delivered) == 0 {
			break
		}
	}
	e.awaitClaims(ctx, arrived)
	return len(arrived), reason
}

// sendBatch copies a batch to the best target, trying others if it fails or is full.
func (e *evacuation) sendBatch(
	ctx context.Context,
	work batch,
	finder *replicaFinder,
) (arrived []unreplicatedBlock, lastFailure string) {
	// skippedTargets holds the targets that failed or had no space for this batch. They are skipped
	// until every target has been tried.
	skippedTargets, ns := map[ids.NodeID]bool{}, work.ns.ID()
	for range maxBatchAttempts {
		if ctx.Err() != nil || !e.isPlanActive() || e.isRefusedByAll(ns, finder) {
			return arrived, ""
		}

		to, ok := e.chooseTarget(finder, skippedTargets, ns, work.bytes)
		if e.blockedReason != "" {
			return arrived, e.blockedReason
		}
		if !ok { // all targets are full; wait for them to flush
			clear(skippedTargets)
			if !sleep(ctx, batchRetryDelay) {
				return arrived, lastFailure
			}
			continue
		}

		delivered, failure, tryAnother := e.copyTo(ctx, to, work)
		arrived, lastFailure = delivered, cmp.Or(failure, lastFailure)
		if !tryAnother {
			break
		}
		skippedTargets[to] = true
	}
	return arrived, lastFailure
}

// copyTo copies a batch to one target. Another target is only worth trying if this one accepted nothing, because
// it failed or lacks space. Other blocks that fail are left to the next pass.
func (e *evacuation) copyTo(
	ctx context.Context,
	to ids.NodeID,
	work batch,
) (arrived []unreplicatedBlock, lastFailure string, tryAnother bool) {
	blocks := make([]cluster.Block, len(work.blocks))
	for i, b := range work.blocks {
		blocks[i] = cluster.Block{Namespace: work.ns, Hash: b.id.Hash, Parts: work.parts, Position: b.Position}
	}

	hasRoom := true
	onBatch := func(first int, bytes int64, reasons []paging.Reason) error {
		arrivedBefore := len(arrived)
		for i, reason := range reasons {
			switch b := work.blocks[first+i]; reason {
			case paging.ReasonNone:
				arrived = append(arrived, b)
				delete(e.unreadable, b.id)
			case paging.ReasonCorrupt, paging.ReasonWrongPage, paging.ReasonIO:
				e.unreadable[b.id] = b.bytes
				fallthrough
			default:
				lastFailure = fmt.Sprintf("node %s: %s", to.Short(), reason)
				hasRoom = hasRoom && reason != paging.ReasonNoSpace
			}
		}

		e.groupTarget = to // the rest of the group goes there too
		if _, known := e.capacityBytes[to]; known {
			e.capacityBytes[to] -= bytes
		}

		e.mu.Lock()
		defer e.mu.Unlock()
		e.sent[to] += bytes
		e.progress.CopiedBytes += uint64(bytes)
		e.progress.RemainingBlocks -= min(e.progress.RemainingBlocks, uint64(len(arrived)-arrivedBefore))
		e.progress.RemainingBytes -= min(e.progress.RemainingBytes, uint64(bytes))
		if !hasRoom {
			return fmt.Errorf("node %s: %s", to.Short(), paging.ReasonNoSpace)
		}
		return nil
	}

	err := e.r.cluster.Copy(ctx, blocks, cluster.CopyOptions{
		To:      to,
		Purpose: kvtierv1.CopyPurpose_COPY_PURPOSE_DRAIN,
		Tier:    paging.TierNVMe,
		Owner:   fairslots.Operator,
		Limiter: e.limiter,
		OnBatch: onBatch,
	})
	if errors.Is(err, paging.ErrBadLayout) {
		e.refusals[refusal{work.ns.ID(), to}] = true
	}
	if err != nil {
		return arrived, err.Error(), len(arrived) == 0
	}
	return arrived, lastFailure, false
}

// sleep waits for d. It returns false if ctx ends first.
func sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// chooseTarget returns the current group's target if it is usable, and otherwise the node furthest
// below its planned share. If no reachable node can ever accept the batch, it sets e.blockedReason.
func (e *evacuation) chooseTarget(
	finder *replicaFinder,
	skippedTargets map[ids.NodeID]bool,
	ns paging.NamespaceID,
	size int64,
) (best ids.NodeID, ok bool) {
	// The planner's shares are only a guide. Any reachable node with room can be a target.
	planned := map[ids.NodeID]int64{}
	for _, t := range e.request.GetTargets() {
		planned[toNodeID(t.GetNode())] += int64(t.GetBytes())
	}

	e.mu.Lock()
	defer e.mu.Unlock()

	var maxDeficit int64
	reachableTargets := 0
	eligibleTargets := 0
	blockedReason := reasonNoRoom
	for id := range finder.up {
		if !e.r.cluster.Reachable(id) || e.refusals[refusal{ns, id}] {
			continue
		}

		reachableTargets++
		if e.failingDisks[id] {
			blockedReason = reasonFailingDisks
			continue
		}
		if room, known := e.capacityBytes[id]; known && room < size {
			continue
		}

		eligibleTargets++

		// The group's target beats every other node. Ties go to the lowest ID, because map order is
		// random.
		deficit := planned[id] - e.sent[id]
		if id == e.groupTarget {
			deficit = math.MaxInt64
		}
		if !skippedTargets[id] &&
			(!ok || deficit > maxDeficit || (deficit == maxDeficit && bytes.Compare(id[:], best[:]) < 0)) {
			best = id
			maxDeficit = deficit
			ok = true
		}
	}

	// If no node is reachable, that may be temporary, so it does not block the evacuation.
	if reachableTargets > 0 && eligibleTargets == 0 {
		e.blockedReason = blockedReason
	}
	return best, ok
}

// Reasons why no target can accept more blocks.
const (
	reasonNoRoom       = "the other nodes have no room; add a node, or discard cold blocks with --drop-cold"
	reasonFailingDisks = "the other nodes cannot write to their disks (see kvtier tiers); fix the disks or add a node"
)

// awaitClaims waits until the local replica reflects the targets' claims, so that the next pass does
// not copy the blocks again.
func (e *evacuation) awaitClaims(ctx context.Context, arrived []unreplicatedBlock) {
	unclaimed := make([]tier.BlockState, len(arrived))
	for i, b := range arrived {
		unclaimed[i] = tier.BlockState{ID: b.id, Parts: b.parts, LastUsed: uint32(b.LastUsed), Position: b.Position}
	}

	for deadline := time.Now().Add(claimTimeout); len(unclaimed) > 0 && time.Now().Before(deadline); {
		finder, stillUnclaimed := e.r.newReplicaFinder(), unclaimed[:0]
		for chunk := range slices.Chunk(unclaimed, lookupChunkBlocks) {
			for _, b := range finder.filterUnreplicated(chunk) {
				stillUnclaimed = append(stillUnclaimed,
					tier.BlockState{ID: b.id, Parts: b.parts, LastUsed: uint32(b.LastUsed), Position: b.Position})
			}
		}

		// A target that has evicted its copy already will never claim it.
		held := make([]paging.PartSet, len(stillUnclaimed))
		for _, node := range e.usedTargets() {
			finder.findUnlisted(ctx, node, stillUnclaimed, held)
		}
		var expected []tier.BlockState
		for i := range stillUnclaimed {
			if !held[i].IsEmpty() {
				expected = append(expected, stillUnclaimed[i])
			}
		}
		unclaimed = expected

		if len(unclaimed) > 0 && !sleep(ctx, claimPollInterval) {
			return
		}
	}
}
