package directory

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/hashicorp/raft"
	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

const (
	maxProposals          = 1024 // concurrent proposals; further ones get ErrUnavailable
	maxCommandBytes       = 512 << 10
	minRetryDelay         = 10 * time.Millisecond
	maxRetryDelay         = 200 * time.Millisecond
	defaultProposeTimeout = 10 * time.Second // if the caller has no deadline
	noQuorumGrace         = time.Second      // gossip may lag behind a voter that is already back
)

// Propose commits a command through the leader and returns its result. It retries while the outcome
// is unknown. To make that safe, it sets a request ID on c unless c has one or is idempotent.
//
// It returns paging.ErrUnavailable if there is no quorum or ctx ends. The command may then still
// take effect. A command that the leader can never accept fails at once, with paging.ErrInvalid or
// paging.ErrIncompatible.
func (d *Directory) Propose(ctx context.Context, c *kvtierv1.DirectoryCommand) (dirstate.Result, error) {
	if !isIdempotent(c) && len(c.GetRequestId()) == 0 {
		c.RequestId = make([]byte, len(dirstate.RequestID{}))
		_, _ = rand.Read(c.RequestId) // never fails
	}

	b, err := proto.Marshal(c)
	if err != nil {
		return dirstate.Invalid, fmt.Errorf("directory command: %w", err)
	}

	if err := checkCommandSize(b); err != nil {
		return dirstate.Invalid, err
	}

	ctx, cancel := withDefaultTimeout(ctx)
	defer cancel()

	// Wait until the tenant may start another proposal. The proposal counts towards the tenant's
	// limit until its last retry has ended.
	leave, err := enterGate(ctx, &d.nodeGate, tenantOf(c))
	if err != nil {
		return dirstate.Invalid, err
	}
	defer leave()

	// Retry the same bytes, and so the same request ID, until the outcome is known.
	start := time.Now()
	delays := backoff.ExponentialBackOff{InitialInterval: minRetryDelay, Multiplier: 2, MaxInterval: maxRetryDelay}
	for {
		r, err := d.proposeWithTimeout(ctx, b)
		if err == nil || !errors.Is(err, paging.ErrUnavailable) {
			return r, err
		}

		// If gossip shows that no quorum is possible, fail early and name the missing voters.
		if time.Since(start) >= noQuorumGrace {
			if reason := d.NoQuorumReason(); reason != "" {
				return dirstate.Invalid, fmt.Errorf("the directory has %s: %w", reason, paging.ErrUnavailable)
			}
		}

		timer := time.NewTimer(delays.NextBackOff())
		select {
		case <-ctx.Done():
			timer.Stop()
			return dirstate.Invalid, fmt.Errorf("timed out waiting for a directory quorum: %w", err)
		case <-d.ctx.Done():
			timer.Stop()
			return dirstate.Invalid, fmt.Errorf("directory: %w", paging.ErrClosed)
		case <-timer.C:
		}
	}
}

// Audit appends a record to the cluster's audit log. It fails like Propose.
func (d *Directory) Audit(ctx context.Context, requester, what, subject, outcome string) error {
	_, err := d.Propose(ctx, dirstate.AuditCommand(requester, what, subject, outcome))
	return err
}

// proposeWithTimeout makes one attempt with its own timeout, so that a hung leader cannot use up
// the caller's deadline.
func (d *Directory) proposeWithTimeout(ctx context.Context, command []byte) (dirstate.Result, error) {
	ctx, cancel := context.WithTimeout(ctx, d.cfg.StallTimeout/2)
	defer cancel()
	return d.proposeOnce(ctx, command)
}

// isIdempotent reports whether a command is safe to retry without a request ID: it is a tick, or it
// has a sequence number.
func isIdempotent(c *kvtierv1.DirectoryCommand) bool {
	switch c.GetCommand().(type) {
	case *kvtierv1.DirectoryCommand_ClaimBatch, *kvtierv1.DirectoryCommand_ClaimRepair, *kvtierv1.DirectoryCommand_Tick:
		return true
	}
	return false
}

// proposeOnce makes one attempt, locally or through the leader.
func (d *Directory) proposeOnce(ctx context.Context, command []byte) (dirstate.Result, error) {
	if err := d.Err(); err != nil {
		return dirstate.Invalid, fmt.Errorf("this replica stopped: %w: %w", err, paging.ErrUnavailable)
	}

	leader, known := d.Leader()
	if !known {
		return dirstate.Invalid, fmt.Errorf("the directory has no leader: %w", paging.ErrUnavailable)
	}

	// On a follower, forward the command. Unless the leader rejects it as invalid or incompatible,
	// any failure leaves the outcome unknown and can be retried.
	if leader != d.cfg.ID {
		r, err := d.cfg.Peers.Forward(ctx, leader, command)
		if errors.Is(err, paging.ErrInvalid) || errors.Is(err, paging.ErrIncompatible) {
			return dirstate.Invalid, fmt.Errorf("leader %s refused the command: %w", leader.Short(), err)
		}
		if err != nil {
			return dirstate.Invalid, fmt.Errorf("forward to leader %s: %w: %w",
				leader.Short(), err, paging.ErrUnavailable)
		}
		return r, nil
	}
	return d.ProposeAsLeader(ctx, command)
}

// checkCommandSize returns paging.ErrInvalid if an encoded command is too large.
func checkCommandSize(command []byte) error {
	if len(command) > maxCommandBytes {
		return fmt.Errorf("directory command of %d bytes, more than %d: %w",
			len(command), maxCommandBytes, paging.ErrInvalid)
	}
	return nil
}

// ProposeAsLeader timestamps and commits an encoded command. It returns paging.ErrUnavailable unless
// this node is the leader.
func (d *Directory) ProposeAsLeader(ctx context.Context, command []byte) (dirstate.Result, error) {
	if err := checkCommandSize(command); err != nil {
		return dirstate.Invalid, err
	}

	if reason := d.StallReason(); reason != "" {
		return dirstate.Invalid, fmt.Errorf("%s: %w", reason, paging.ErrUnavailable)
	}

	var c kvtierv1.DirectoryCommand
	err := proto.Unmarshal(command, &c)
	isEmpty := c.GetCommand() == nil && len(c.ProtoReflect().GetUnknown()) == 0 // admit refuses an unknown one
	if err != nil || isEmpty {
		return dirstate.Invalid, fmt.Errorf("malformed directory command: %w", paging.ErrInvalid)
	}

	// The leader receives the proposals of all nodes, so the tenants' shares are enforced again for
	// the whole cluster.
	leave, err := enterGate(ctx, &d.leaderGate, tenantOf(&c))
	if err != nil {
		return dirstate.Invalid, err
	}
	defer leave()

	r := d.current.Load()
	if r.raft.State() != raft.Leader { // only the leader may advance the clock
		return dirstate.Invalid, raftError(raft.ErrNotLeader)
	}

	if err := d.admit(ctx, r, &c); err != nil {
		return dirstate.Invalid, err
	}

	// The state machine must be deterministic, so it reads neither a clock nor local
	// settings. The leader writes the current time and its limit on claims into the command.
	d.syncClock(r)
	c.NowUnixMs = d.clock.next(d.cfg.Clock())
	c.MaxClaims = d.cfg.MaxClaims
	entries, err := encodeEntries(&c)
	if err != nil {
		return dirstate.Invalid, fmt.Errorf("directory command: %w", err)
	}
	if c.GetSetNodeState().GetStopPhase() == dirstate.StopRequested {
		defer d.requestReview() // the node is waiting to exit
	}
	return d.commit(ctx, entries)
}

// admit checks a command against the cluster version. Callers do not retry a refusal, so it is confirmed on the
// latest state: a new leader may not have applied a finalization yet.
func (d *Directory) admit(ctx context.Context, r *replica, c *kvtierv1.DirectoryCommand) (refusal error) {
	check := func(s *dirstate.State) { refusal = s.Admit(c) }
	r.fsm.read(check)
	if refusal == nil {
		return nil
	}
	if err := d.ReadLatest(ctx, check); err != nil {
		return err
	}
	return refusal
}

// encodeEntries encodes a command as log entries. A large claim batch is split into entries with
// consecutive sequence numbers, so that each is quick to apply. c is modified.
func encodeEntries(c *kvtierv1.DirectoryCommand) ([][]byte, error) {
	batch := c.GetClaimBatch()
	var entries [][]byte
	for {
		var rest []byte
		if batch != nil {
			batch.Changes, rest = dirstate.CutChanges(batch.Changes, dirstate.MaxBatchChanges)
		}

		b, err := proto.Marshal(c)
		if err != nil {
			return nil, err
		}

		entries = append(entries, b)
		if rest == nil {
			return entries, nil
		}
		batch.Changes = rest
		batch.Sequence++
	}
}

// outcome is the result of a Raft call.
type outcome struct {
	result dirstate.Result
	err    error
}

// combine merges the outcomes of two consecutive entries. It prefers the first error, then the
// first result that rejects an entry, then Full, then OK.
func (o outcome) combine(next outcome) outcome {
	rejected := o.result != dirstate.OK && o.result != dirstate.Full
	nextIsWorse := next.err != nil || (!rejected && next.result != dirstate.OK)
	if o.err != nil || !nextIsWorse {
		return o
	}
	return next
}

// commit submits entries to Raft and waits until they are applied.
func (d *Directory) commit(ctx context.Context, entries [][]byte) (dirstate.Result, error) {
	r := d.current.Load()
	o := d.awaitRaft(ctx, r, func() outcome { return r.apply(entries, d.cfg.StallTimeout) })
	return o.result, o.err
}

// awaitRaft runs call in a goroutine and waits for it or for ctx. Raft futures cannot be cancelled
// and never complete on a hung disk, so call may outlive awaitRaft.
func (d *Directory) awaitRaft(ctx context.Context, r *replica, call func() outcome) outcome {
	// The goroutine keeps its permit until call returns, even if the caller has left. A hung disk
	// therefore cannot accumulate goroutines.
	select {
	case d.raftCallPermits <- struct{}{}:
	default:
		return outcome{
			err: fmt.Errorf("%d directory commands are already pending: %w", maxProposals, paging.ErrUnavailable),
		}
	}

	done := make(chan outcome, 1)
	if !r.beginCall() {
		<-d.raftCallPermits
		return outcome{err: fmt.Errorf("the replica is shutting down: %w", paging.ErrUnavailable)}
	}

	go func() {
		defer func() { <-d.raftCallPermits }()
		defer r.endCall()
		done <- call()
	}()

	select {
	case o := <-done:
		return o
	case <-ctx.Done():
		return outcome{err: fmt.Errorf("the directory did not answer in time: %w", paging.ErrUnavailable)}
	}
}

// apply submits entries in order and waits for all of them.
func (r *replica) apply(entries [][]byte, timeout time.Duration) outcome {
	combined := outcome{result: dirstate.OK}
	futures := make([]raft.ApplyFuture, 0, len(entries))

	// Enqueue all entries before waiting for any, so that Raft can commit them in one batch.
	for deadline := time.Now().Add(timeout); len(futures) < len(entries); {
		remaining := time.Until(deadline)
		if remaining <= 0 { // the previous entry was not enqueued, so later ones must not be
			combined.err = fmt.Errorf("directory: %w: %w", raft.ErrEnqueueTimeout, paging.ErrUnavailable)
			break
		}
		futures = append(futures, r.raft.Apply(entries[len(futures)], remaining))
	}

	for _, f := range futures {
		combined = combined.combine(outcomeOf(f))
	}
	return combined
}

// outcomeOf waits until an entry is applied and returns its outcome.
func outcomeOf(f raft.ApplyFuture) outcome {
	if err := f.Error(); err != nil {
		return outcome{err: raftError(err)}
	}
	switch resp := f.Response().(type) {
	case dirstate.Result:
		return outcome{result: resp}
	case error:
		return outcome{err: raftError(resp)}
	default:
		return outcome{err: fmt.Errorf("directory: unexpected result of type %T: %w", resp, paging.ErrIncompatible)}
	}
}

// raftError wraps retryable errors, after which a command's outcome is unknown, in
// paging.ErrUnavailable.
func raftError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, paging.ErrIO): // a local disk failure; another node will take over
		return fmt.Errorf("directory: %w: %w", err, paging.ErrUnavailable)
	case errors.Is(err, raft.ErrNotLeader),
		errors.Is(err, raft.ErrLeadershipLost),
		errors.Is(err, raft.ErrAbortedByRestore),
		errors.Is(err, raft.ErrRaftShutdown),
		errors.Is(err, raft.ErrEnqueueTimeout),
		errors.Is(err, raft.ErrLeadershipTransferInProgress):
		return fmt.Errorf("directory: %w: %w", err, paging.ErrUnavailable)
	}
	return fmt.Errorf("directory: %w", err)
}

// ReadLatest calls fn with a state that includes everything committed before the call. The result
// is valid only if it returns nil: leadership is confirmed after the read. On a follower it returns
// paging.ErrUnavailable.
func (d *Directory) ReadLatest(ctx context.Context, fn func(*dirstate.State)) error {
	if reason := d.StallReason(); reason != "" {
		return fmt.Errorf("%s: %w", reason, paging.ErrUnavailable)
	}

	r := d.current.Load()
	if r.raft.State() != raft.Leader {
		return fmt.Errorf("this node is not the directory leader: %w", paging.ErrUnavailable)
	}

	ctx, cancel := withDefaultTimeout(ctx)
	defer cancel()

	// The barrier applies everything in the log. Checking leadership after the read proves that no
	// other leader has committed anything newer in the meantime.
	if err := d.barrier(ctx, r); err != nil {
		return err
	}

	r.fsm.read(fn)
	if err := r.fsm.stopped(); err != nil { // the state may lack committed entries
		return fmt.Errorf("%w: %w", err, paging.ErrUnavailable)
	}
	return d.awaitRaft(ctx, r, func() outcome { return outcome{err: raftError(r.raft.VerifyLeader().Error())} }).err
}

// barrier waits until the leader has applied all earlier entries.
func (d *Directory) barrier(ctx context.Context, r *replica) error {
	deadline, _ := ctx.Deadline()
	timeout := max(time.Until(deadline), time.Millisecond) // Raft treats 0 as no timeout
	return d.awaitRaft(ctx, r, func() outcome { return outcome{err: raftError(r.raft.Barrier(timeout).Error())} }).err
}

// withDefaultTimeout applies the default timeout if ctx has no deadline.
func withDefaultTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, has := ctx.Deadline(); has {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, defaultProposeTimeout)
}
