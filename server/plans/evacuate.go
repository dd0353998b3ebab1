package plans

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check/failpoint"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/directory"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/tier"
)

// Bounds of an evacuation.
const (
	maxPushBytes  = 64 << 20 // of one call
	pushWithin    = 20 * time.Second
	pushTries     = 60 // of a call, while no target has room
	pushPause     = 250 * time.Millisecond
	claimedWithin = 5 * time.Second // for the targets' claims to be seen here
	claimedEvery  = 50 * time.Millisecond
	roomShare     = 16              // of the room of a node, one part in so many goes to one node whatever the others lack
	maxPasses     = 8               // over what is held
	passSoon      = 2 * time.Second // engines write little in a pass that is shorter
)

// evacuation is one try of this node to copy what no other node holds.
type evacuation struct {
	r       *Runner
	plan    []byte
	attempt uint32
	query   *kvtierv1.EvacuateRequest
	pace    *cluster.RateLimiter
	cancel  context.CancelFunc
	ended   chan struct{}

	// Owned by run.
	room    map[placement.NodeID]int64 // bytes that others may still be sent
	noDisk  map[placement.NodeID]bool  // others whose disk does not take what they have
	to      placement.NodeID           // who took what the next call goes together with; zero: nobody
	refused string                     // why nobody takes more
	unread  map[paging.BlockID]int64   // bytes of what could not be read here, of earlier tries too

	mu     sync.Mutex
	answer *kvtierv1.EvacuateResponse
	sent   map[placement.NodeID]int64
}

// evacuateLocal starts the requested attempt if necessary and returns its progress.
func (r *Runner) evacuateLocal(ctx context.Context, q *kvtierv1.EvacuateRequest) (*kvtierv1.EvacuateResponse, error) {
	if err := r.ready(); err != nil {
		return nil, err
	}
	job, err := r.evacuation(ctx, q)
	if err != nil {
		return nil, err
	}
	return job.told(), nil
}

// evacuation is the try that is asked for: the one that is known, if it goes on or has an
// end, or a new one, after the one before has ended.
func (r *Runner) evacuation(ctx context.Context, q *kvtierv1.EvacuateRequest) (*evacuation, error) { //nolint:contextcheck // the try outlives the call
	if p := r.plan(q.GetPlan()); p == nil || directory.PlanEnded(p) || idOf(p.GetNode()) != r.cfg.Self {
		return nil, fmt.Errorf("this node's replica knows of no drain of it that runs: %w", paging.ErrUnavailable)
	}
	r.mu.Lock()
	job := r.mu.job
	r.mu.Unlock()
	attempt, unread := q.GetAttempt(), map[paging.BlockID]int64{}
	if job != nil {
		if bytes.Equal(job.plan, q.GetPlan()) {
			if job.attempt >= attempt && job.keeps(q) && !job.broken() {
				return job, nil
			}
			attempt = max(attempt, job.attempt+1)
		}
		job.cancel()
		select {
		case <-job.ended:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
		if bytes.Equal(job.plan, q.GetPlan()) {
			unread = job.unread
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ctx.Err() != nil {
		return nil, fmt.Errorf("this node stops: %w", paging.ErrClosed)
	}
	if r.mu.job != job { // another call was faster
		return r.mu.job, nil
	}
	job = &evacuation{
		r: r, plan: q.GetPlan(), attempt: attempt, query: q, pace: cluster.NewRateLimiter(int64(q.GetBytesPerSecond())), ended: make(chan struct{}),
		answer: &kvtierv1.EvacuateResponse{Attempt: attempt}, sent: map[placement.NodeID]int64{}, noDisk: map[placement.NodeID]bool{}, unread: unread,
	}
	run, cancel := context.WithCancel(r.ctx)
	job.cancel = cancel
	r.mu.job = job
	r.loops.Go(func() { // owner: the Runner; exit: its end, that of its plan, or Close; bound: one
		defer close(job.ended)
		defer cancel()
		job.run(run)
	})
	return job, nil
}

// keeps reports whether a try has the bounds that are asked for: a leader that is new does
// not know which it had.
func (e *evacuation) keeps(q *kvtierv1.EvacuateRequest) bool {
	return e.query.GetBytesPerSecond() == q.GetBytesPerSecond() && e.query.GetDropCold() == q.GetDropCold() && e.query.GetHotWithinMs() == q.GetHotWithinMs()
}

// broken reports whether a try is over without an end: its plan seemed to have ended.
func (e *evacuation) broken() bool {
	select {
	case <-e.ended:
		return !e.told().GetEnded()
	default:
		return false
	}
}

func (e *evacuation) told() *kvtierv1.EvacuateResponse {
	e.mu.Lock()
	defer e.mu.Unlock()
	a := proto.CloneOf(e.answer)
	for id, n := range e.sent {
		a.Targets = append(a.Targets, &kvtierv1.EvacuateTarget{Node: bytes.Clone(id[:]), Bytes: uint64(n)})
	}
	slices.SortFunc(a.Targets, func(x, y *kvtierv1.EvacuateTarget) int { return bytes.Compare(x.GetNode(), y.GetNode()) })
	return a
}

func (e *evacuation) change(f func(a *kvtierv1.EvacuateResponse)) {
	e.mu.Lock()
	defer e.mu.Unlock()
	f(e.answer)
}

// wanted reports whether the plan runs still. One that this node's replica does not know is
// one that it does not know yet, as it was opened anew.
func (e *evacuation) wanted() bool {
	p := e.r.plan(e.plan)
	return p == nil || !directory.PlanEnded(p)
}

// run copies until other nodes have all that this one had when it looked last, or a pass
// gets nowhere. What engines write meanwhile is theirs to lose: there is always a last block.
func (e *evacuation) run(ctx context.Context) {
	if failpoint.On("drain-copies-nothing") {
		e.change(func(a *kvtierv1.EvacuateResponse) { a.Ended = true })
		return
	}
	why, left := "", []soleBlock(nil)
	for range maxPasses {
		began := time.Now()
		todo, h := e.inventory(ctx)
		todo = merge(todo, left)
		slices.SortFunc(todo, func(a, b soleBlock) int {
			return cmp.Or(cmp.Compare(b.used, a.used), cmp.Compare(a.at, b.at), bytes.Compare(a.id.Hash[:], b.id.Hash[:]))
		})
		if e.room == nil && len(todo) > 0 {
			e.room = e.rooms(ctx, h)
		}
		if len(todo) > 0 && len(h.up) == 0 {
			why = "no other node is up"
			break
		}
		copied, problem := e.pass(ctx, todo, h)
		if ctx.Err() != nil || !e.wanted() {
			return
		}
		var fresh int
		left, fresh = e.check(ctx, h.seen)
		e.leave(left)
		switch {
		case len(left) > 0:
			why = cmp.Or(e.refused, problem, "other nodes do not keep what was copied to them: they have no room, or went down")
		case fresh > 0:
			why = "engines of the node go on writing: what they wrote last it has alone"
		default:
			why = ""
		}
		if len(left) == 0 && (fresh == 0 || time.Since(began) < passSoon) || len(left) > 0 && (e.refused != "" || len(todo) > 0 && copied == 0) {
			break
		}
	}
	if ctx.Err() != nil || !e.wanted() {
		return
	}
	if lost := e.lost(left); lost != "" {
		why = strings.TrimSuffix(lost+"; "+why, "; ")
	}
	e.change(func(a *kvtierv1.EvacuateResponse) { a.Ended, a.Why = true, why })
}

// lost tells of blocks that could not be read here, but for those that are left: these may be
// read yet.
func (e *evacuation) lost(left []soleBlock) string {
	here := map[paging.BlockID]bool{}
	for i := range left {
		here[left[i].id] = true
	}
	var blocks int
	var bytes int64
	for id, n := range e.unread {
		if !here[id] {
			blocks++
			bytes += n
		}
	}
	if blocks == 0 {
		return ""
	}
	return fmt.Sprintf("%s (%s) could not be read from the node's disk and are lost: no other node has them", placement.CountText(blocks, "block"), placement.SizeText(bytes))
}

// merge adds blocks that are not among those of todo.
func merge(todo, more []soleBlock) []soleBlock {
	if len(more) == 0 {
		return todo
	}
	known := make(map[paging.BlockID]bool, len(todo))
	for i := range todo {
		known[todo[i].id] = true
	}
	for _, b := range more {
		if !known[b.id] {
			todo = append(todo, b)
		}
	}
	return todo
}

// leave tells what is left.
func (e *evacuation) leave(left []soleBlock) {
	var bytes uint64
	for i := range left {
		bytes += uint64(left[i].bytes) //nolint:gosec // lengths
	}
	e.change(func(a *kvtierv1.EvacuateResponse) { a.LeftBlocks, a.LeftBytes = uint64(len(left)), bytes })
}

// inventory is what is to be copied, as the tiers of this node and the directory have it now.
func (e *evacuation) inventory(ctx context.Context) ([]soleBlock, *holdings) {
	h := e.r.holdings()
	h.doubt(ctx)
	h.seen = &blockSet{}
	var todo []soleBlock
	var left, leftBytes, dropped, droppedBytes uint64
	cold := e.coldBefore()
	h.sole(func(b soleBlock) {
		if int64(b.used) < cold {
			dropped++
			droppedBytes += uint64(b.bytes)
			return
		}
		left++
		leftBytes += uint64(b.bytes)
		todo = append(todo, b)
	})
	e.change(func(a *kvtierv1.EvacuateResponse) {
		a.LeftBlocks, a.LeftBytes, a.DroppedBlocks, a.DroppedBytes = left, leftBytes, dropped, droppedBytes
	})
	return todo, h
}

// coldBefore is when a block was used last that is given up, in Unix seconds: what was hot
// when the drain began stays so, however long that takes.
func (e *evacuation) coldBefore() int64 {
	if !e.query.GetDropCold() {
		return 0
	}
	return time.Now().Add(-e.hotFor()).Unix()
}

// hotFor is how long ago a hot block was used last, at most.
func (e *evacuation) hotFor() time.Duration {
	var now int64
	e.r.directory().Read(func(s *directory.State) { now = s.NowMillis() })
	return time.Duration(now-e.r.plan(e.plan).GetStartedUnixMs())*time.Millisecond + hotWithin(e.query.GetHotWithinMs())
}

// call is blocks of which the same parts are copied at once.
type call struct {
	ns     *paging.Namespace
	parts  paging.PartSet
	anew   bool // it goes together with nothing before it
	blocks []soleBlock
	bytes  int64
}

// together cuts blocks, the hottest first, into what goes to one node. The blocks of a prompt
// were used in the same second, and a node with a few of them is of little use: what was used
// in one second is cut only where it has more than part bytes. Else there are up to most
// bytes, which are no more than part.
func together(todo []soleBlock, most, part int64) (out [][]soleBlock) {
	first, second := 0, 0  // where what is open begins, and the last second in it
	var bytes, later int64 // from there on
	for i, b := range todo {
		if i > first && b.used != todo[i-1].used {
			second, later = i, 0
		}
		if bytes+b.bytes > most && second > first {
			out = append(out, todo[first:second])
			first, bytes = second, later
		}
		if bytes+b.bytes > part && i > first {
			out = append(out, todo[first:i])
			first, second, bytes, later = i, i, 0, 0
		}
		bytes, later = bytes+b.bytes, later+b.bytes
	}
	return append(out, todo[first:])
}

// calls cuts blocks, the hottest first, into calls.
func calls(h *holdings, todo []soleBlock, most, part int64) (out []call) {
	type kind struct {
		ns    paging.NamespaceID
		parts paging.PartSet
	}
	for _, blocks := range together(todo, most, part) {
		open := map[kind]int{}
		for _, b := range blocks {
			k := kind{b.id.Namespace, b.parts}
			i, some := open[k]
			if !some || out[i].bytes+b.bytes > most || len(out[i].blocks) == cluster.MaxCallBlocks {
				i = len(out)
				out = append(out, call{ns: h.spaces[b.id.Namespace], parts: b.parts, anew: len(open) == 0})
				open[k] = i
			}
			out[i].blocks = append(out[i].blocks, b)
			out[i].bytes += b.bytes
		}
	}
	return out
}

// pass copies blocks, and returns how many arrived and why others did not.
func (e *evacuation) pass(ctx context.Context, todo []soleBlock, h *holdings) (copied int, why string) {
	var arrived []soleBlock
	all := e.r.cluster.RateLimiter()
	part := int64(maxPushBytes)
	if rooms := slices.Collect(maps.Values(e.room)); len(rooms) > 0 {
		part = slices.Max(rooms)/roomShare + 1
	}
	most := min(part, e.pace.ChunkBytes(maxPushBytes), all.ChunkBytes(maxPushBytes))
	for _, c := range calls(h, todo, most, part) {
		if !e.wanted() || e.refused != "" { // what comes next is less hot
			break
		}
		if c.anew {
			e.to = placement.NodeID{}
		}
		got, sent, problem := e.push(ctx, c, h)
		if problem != "" {
			why = problem
		}
		arrived = append(arrived, got...)
		if e.pace.Wait(ctx, sent) != nil || all.Wait(ctx, sent) != nil {
			break
		}
	}
	e.confirm(ctx, arrived)
	return len(arrived), why
}

// push has the target that is best now copy the blocks of a call, and another one where
// it has no room. sent is what travelled: others may have brought some meanwhile.
func (e *evacuation) push(ctx context.Context, c call, h *holdings) (got []soleBlock, sent int64, why string) {
	blocks := make([]cluster.Block, len(c.blocks))
	for i, b := range c.blocks {
		blocks[i] = cluster.Block{Hash: b.id.Hash, Parts: c.parts, Position: b.at}
	}
	full := map[placement.NodeID]bool{}
	for range pushTries {
		if ctx.Err() != nil || !e.wanted() {
			return got, sent, ""
		}
		to, some := e.target(h, full, c.bytes)
		if e.refused != "" {
			return got, sent, e.refused
		}
		if !some { // all are full: their disks take up what is written down
			clear(full)
			if !pause(ctx, pushPause) {
				return got, sent, why
			}
			continue
		}
		within, cancel := context.WithTimeout(ctx, pushWithin)
		n, reasons, err := e.r.cluster.ReplicateTo(within, to, c.ns, blocks, c.parts, paging.TierNVMe)
		cancel()
		if err != nil {
			full[to], why = true, err.Error()
			continue
		}
		e.to = to
		sent += n
		room := true
		for i, reason := range reasons {
			switch reason {
			case paging.ReasonNone:
				got = append(got, c.blocks[i])
				delete(e.unread, c.blocks[i].id)
			case paging.ReasonCorrupt, paging.ReasonIdentity, paging.ReasonIO:
				e.unread[c.blocks[i].id] = c.blocks[i].bytes
				fallthrough
			default:
				why = fmt.Sprintf("node %s: %s", to.Short(), reason)
				room = room && reason != paging.ReasonNoSpace
			}
		}
		if _, known := e.room[to]; known {
			e.room[to] -= n
		}
		e.mu.Lock()
		e.sent[to] += n
		e.answer.CopiedBytes += uint64(n)
		e.answer.LeftBlocks -= min(e.answer.LeftBlocks, uint64(len(got)))
		e.answer.LeftBytes -= min(e.answer.LeftBytes, uint64(n))
		e.mu.Unlock()
		if len(got) > 0 || room {
			return got, sent, why
		}
		full[to] = true
	}
	return got, sent, why
}

func pause(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// target is e.to, else the node that lacks most of what it is to take; where all have theirs,
// the one that took least. Where none is to take so many bytes more it says so in e.refused.
func (e *evacuation) target(h *holdings, full map[placement.NodeID]bool, bytesMore int64) (best placement.NodeID, some bool) {
	wish := map[placement.NodeID]int64{}
	for _, t := range e.query.GetTargets() {
		wish[idOf(t.GetNode())] += int64(t.GetBytes())
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	var most int64
	reached, takes, refused := 0, 0, noRoom
	for id := range h.up {
		if !e.r.cluster.Reachable(id) {
			continue
		}
		reached++
		if e.noDisk[id] {
			refused = noDisks
			continue
		}
		if room, known := e.room[id]; known && room < bytesMore {
			continue
		}
		takes++
		lacks := wish[id] - e.sent[id]
		if id == e.to {
			lacks = math.MaxInt64
		}
		if !full[id] && (!some || lacks > most || lacks == most && bytes.Compare(id[:], best[:]) < 0) {
			best, most, some = id, lacks, true
		}
	}
	if reached > 0 && takes == 0 {
		e.refused = refused
	}
	return best, some
}

// Why nobody takes more.
const (
	noRoom  = "the other nodes have no room for it: have another node take part, or give up what was not used lately (--drop-cold)"
	noDisks = "the disks of other nodes do not take what they are sent (kvtier tiers): mend them, or have another node take part"
)

// confirm waits until the directory shows that blocks are elsewhere: only that makes
// this node's copy one of several.
func (e *evacuation) confirm(ctx context.Context, arrived []soleBlock) {
	held := make([]tier.HeldBlock, len(arrived))
	for i, b := range arrived {
		held[i] = tier.HeldBlock{ID: b.id, Parts: b.parts, Used: b.used, Position: b.at}
	}
	for until := time.Now().Add(claimedWithin); len(held) > 0 && time.Now().Before(until); {
		h, rest := e.r.holdings(), held[:0]
		for step := range slices.Chunk(held, soleStep) {
			for _, b := range h.lacking(step) {
				rest = append(rest, tier.HeldBlock{ID: b.id, Parts: b.parts, Used: b.used, Position: b.at})
			}
		}
		held = rest
		if len(held) > 0 && !pause(ctx, claimedEvery) {
			return
		}
	}
}
