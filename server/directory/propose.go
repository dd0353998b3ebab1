package directory

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/check/failpoint"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Bounds of proposing.
const (
	maxProposals     = 1024      // that wait at the same time; beyond it ErrUnavailable
	maxCommandBytes  = 512 << 10 // of one command
	retryFirst       = 10 * time.Millisecond
	retryMost        = 200 * time.Millisecond
	defaultProposing = 10 * time.Second // without a deadline of the caller
	hopelessAfter    = time.Second      // without a quorum: gossip may be late, and a voter back already
)

// Propose commits a command and returns what it did, wherever the leader is.
// While its fate is not known it is proposed again; it carries a request id or a
// sequence, so it applies once. ErrUnavailable: no quorum answered before ctx
// ended, or there is none (see NoQuorum); the command may still take effect later. The command
// is modified: its request id is set if it has none.
func (d *Directory) Propose(ctx context.Context, c *kvtierv1.DirectoryCommand) (Result, error) {
	if !sequenced(c) && len(c.GetRequestId()) == 0 {
		c.RequestId = make([]byte, len(requestID{}))
		_, _ = rand.Read(c.RequestId) // never fails
	}
	b, err := proto.Marshal(c)
	if err != nil {
		return Invalid, fmt.Errorf("directory command: %w", err)
	}
	ctx, cancel := withDeadline(ctx)
	defer cancel()
	began := time.Now()
	wait := retryFirst
	for {
		r, err := d.try(ctx, b)
		if err == nil || !errors.Is(err, paging.ErrUnavailable) {
			return r, err
		}
		if time.Since(began) >= hopelessAfter {
			if why := d.NoQuorum(); why != "" {
				return Invalid, fmt.Errorf("the directory has %s: %w", why, paging.ErrUnavailable)
			}
		}
		timer := time.NewTimer(wait)
		select {
		case <-ctx.Done():
			timer.Stop()
			return Invalid, fmt.Errorf("no quorum of the directory answered in time: %w", err)
		case <-d.ctx.Done():
			timer.Stop()
			return Invalid, fmt.Errorf("directory: %w", paging.ErrClosed)
		case <-timer.C:
		}
		wait = min(2*wait, retryMost)
	}
}

// try bounds one try: a leader that hangs must not use up the caller's deadline
// while another is elected.
func (d *Directory) try(ctx context.Context, command []byte) (Result, error) {
	ctx, cancel := context.WithTimeout(ctx, d.cfg.StallAfter/2)
	defer cancel()
	return d.propose(ctx, command)
}

// sequenced reports whether the command is idempotent by its sequence or nature.
func sequenced(c *kvtierv1.DirectoryCommand) bool {
	switch c.GetCommand().(type) {
	case *kvtierv1.DirectoryCommand_ClaimBatch, *kvtierv1.DirectoryCommand_ClaimRepair, *kvtierv1.DirectoryCommand_Tick:
		return true
	}
	return false
}

// propose tries once, here if this node leads, else at the leader.
func (d *Directory) propose(ctx context.Context, command []byte) (Result, error) {
	if err := d.Err(); err != nil {
		return Invalid, fmt.Errorf("this replica stopped: %w: %w", err, paging.ErrUnavailable)
	}
	leader, known := d.Leader()
	if !known {
		return Invalid, fmt.Errorf("the directory has no leader: %w", paging.ErrUnavailable)
	}
	if leader != d.cfg.ID {
		r, err := d.cfg.Peers.Forward(ctx, leader, command)
		if err != nil {
			return Invalid, fmt.Errorf("forward to leader %s: %w: %w", leader.Short(), err, paging.ErrUnavailable)
		}
		return r, nil
	}
	return d.ProposeHere(ctx, command)
}

// ProposeHere commits a command that was forwarded to this node: it is refused
// with ErrUnavailable if the node does not lead. It gives the command its time.
func (d *Directory) ProposeHere(ctx context.Context, command []byte) (Result, error) {
	if len(command) > maxCommandBytes {
		return Invalid, fmt.Errorf("directory command of %d bytes, more than %d: %w", len(command), maxCommandBytes, paging.ErrInvalid)
	}
	if why := d.Stalled(); why != "" {
		return Invalid, fmt.Errorf("%s: %w", why, paging.ErrUnavailable)
	}
	var c kvtierv1.DirectoryCommand
	if err := proto.Unmarshal(command, &c); err != nil || c.GetCommand() == nil {
		return Invalid, fmt.Errorf("directory command cannot be read: %w", paging.ErrInvalid)
	}
	r := d.now.Load()
	if r.raft.State() != raft.Leader { // which alone says what time it is
		return Invalid, raftError(raft.ErrNotLeader)
	}
	d.seeTime(r)
	c.NowUnixMs, c.MaxClaims = d.clock.next(d.cfg.Clock()), d.cfg.MaxClaims
	entries, err := entriesOf(&c)
	if err != nil {
		return Invalid, fmt.Errorf("directory command: %w", err)
	}
	return d.commit(ctx, entries)
}

// entriesOf encodes a command as entries of the log: one, but for claims of which a batch
// of that size would hold too many. Those are as many batches with the sequences that
// follow, so that no entry takes long to apply although a node proposes much at once. The
// command is used up.
func entriesOf(c *kvtierv1.DirectoryCommand) ([][]byte, error) {
	batch := c.GetClaimBatch()
	var entries [][]byte
	for {
		var rest []byte
		if batch != nil && len(batch.Changes) > MaxBatchChanges*changeBytes {
			batch.Changes, rest = batch.Changes[:MaxBatchChanges*changeBytes], batch.Changes[MaxBatchChanges*changeBytes:]
		}
		b, err := proto.Marshal(c)
		if err != nil {
			return nil, err
		}
		if entries = append(entries, b); rest == nil {
			return entries, nil
		}
		batch.Changes, batch.Sequence = rest, batch.Sequence+1
	}
}

type outcome struct {
	result Result
	err    error
}

// and is the outcome of two entries: what an owner has to do something about goes first.
func (o outcome) and(next outcome) outcome {
	if o.err != nil || next.err == nil && (next.result == OK || o.result != OK && o.result != Full) {
		return o
	}
	return next
}

// commit gives entries to Raft and waits until they are applied.
func (d *Directory) commit(ctx context.Context, entries [][]byte) (Result, error) {
	r := d.now.Load()
	o := d.ask(ctx, r, func() outcome { return r.apply(entries, d.cfg.StallAfter) })
	return o.result, o.err
}

// ask waits for Raft in a goroutine of its own: a future has no context, and
// a leader whose disk hangs answers none. call may go on after it has returned.
func (d *Directory) ask(ctx context.Context, r *replica, call func() outcome) outcome {
	select {
	case d.slots <- struct{}{}:
	default:
		return outcome{err: fmt.Errorf("%d directory commands wait already: %w", maxProposals, paging.ErrUnavailable)}
	}
	done := make(chan outcome, 1)
	if !r.begin() {
		<-d.slots
		return outcome{err: fmt.Errorf("the replica stops: %w", paging.ErrUnavailable)}
	}
	go func() { // owner: the replica, whose close waits for it; exits with the future; bound: maxProposals
		defer func() { <-d.slots }()
		defer r.end()
		done <- call()
	}()
	select {
	case o := <-done:
		return o
	case <-ctx.Done():
		return outcome{err: fmt.Errorf("the directory did not answer in time: %w", paging.ErrUnavailable)}
	}
}

// apply hands entries to Raft, which keeps their order, and waits for all: a Raft that is
// shut down answers nothing that is still queued.
func (r *replica) apply(entries [][]byte, within time.Duration) outcome {
	all := outcome{result: OK}
	futures := make([]raft.ApplyFuture, 0, len(entries))
	for deadline := time.Now().Add(within); len(futures) < len(entries); {
		left := time.Until(deadline)
		if left <= 0 { // the one before was not taken: none that follows may be
			all.err = fmt.Errorf("directory: %w: %w", raft.ErrEnqueueTimeout, paging.ErrUnavailable)
			break
		}
		futures = append(futures, r.raft.Apply(entries[len(futures)], left))
	}
	for _, f := range futures {
		all = all.and(outcomeOf(f))
	}
	return all
}

func outcomeOf(f raft.ApplyFuture) outcome {
	if err := f.Error(); err != nil {
		return outcome{err: raftError(err)}
	}
	switch resp := f.Response().(type) {
	case Result:
		return outcome{result: resp}
	case error:
		return outcome{err: raftError(resp)}
	default:
		return outcome{err: fmt.Errorf("directory answered %T: %w", resp, paging.ErrIncompatible)}
	}
}

// raftError makes every error after which a command may be proposed again, its
// fate being open, ErrUnavailable. nil stays nil.
func raftError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, paging.ErrIO): // of this node's disk: another will lead
		return fmt.Errorf("directory: %w: %w", err, paging.ErrUnavailable)
	case errors.Is(err, raft.ErrNotLeader), errors.Is(err, raft.ErrLeadershipLost), errors.Is(err, raft.ErrAbortedByRestore),
		errors.Is(err, raft.ErrRaftShutdown), errors.Is(err, raft.ErrEnqueueTimeout), errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return fmt.Errorf("directory: %w: %w", err, paging.ErrUnavailable)
	}
	return fmt.Errorf("directory: %w", err)
}

// ReadLatest calls see with a state that holds everything that was committed
// before the call. ErrUnavailable unless this node leads and a quorum confirms
// it afterwards: reading first and confirming then leaves no moment in which
// another leader had already changed what was read.
func (d *Directory) ReadLatest(ctx context.Context, see func(*State)) error {
	if failpoint.On("read-cut-off") && d.now.Load().raft.State() == raft.Leader {
		d.Read(see)
		return nil
	}
	if why := d.Stalled(); why != "" {
		return fmt.Errorf("%s: %w", why, paging.ErrUnavailable)
	}
	r := d.now.Load()
	if r.raft.State() != raft.Leader {
		return fmt.Errorf("this node does not lead the directory: %w", paging.ErrUnavailable)
	}
	ctx, cancel := withDeadline(ctx)
	defer cancel()
	if err := d.barrier(ctx, r); err != nil {
		return err
	}
	r.fsm.read(see)
	if err := r.fsm.stopped(); err != nil { // what was committed is not in what was read
		return fmt.Errorf("%w: %w", err, paging.ErrUnavailable)
	}
	return d.ask(ctx, r, func() outcome { return outcome{err: raftError(r.raft.VerifyLeader().Error())} }).err
}

// barrier waits until this leader has applied all that was committed before.
func (d *Directory) barrier(ctx context.Context, r *replica) error {
	deadline, _ := ctx.Deadline()
	within := max(time.Until(deadline), time.Millisecond) // to the library 0 is no bound
	return d.ask(ctx, r, func() outcome { return outcome{err: raftError(r.raft.Barrier(within).Error())} }).err
}

// withDeadline is ctx, with a deadline if it has none.
func withDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, has := ctx.Deadline(); has {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, defaultProposing)
}
