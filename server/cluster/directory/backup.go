package directory

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// maxBackupBytes limits a restored snapshot to about 300 million claims.
const maxBackupBytes = 8 << 30

// SaveSnapshot writes a snapshot that includes everything committed before the call. It does not
// block commands. It returns paging.ErrUnavailable, before writing anything, if no quorum confirms
// what has been committed or if this replica does not catch up.
func (d *Directory) SaveSnapshot(ctx context.Context, w io.Writer) error {
	f, err := d.awaitCommitted(ctx)
	if err != nil {
		return err
	}
	snap, index, term, err := f.snapshot()
	if err != nil {
		return err
	}
	snap.SetLogPosition(index, term)
	buffered := bufio.NewWriterSize(w, snapshotBufferBytes)
	if err := snap.Write(buffered); err != nil {
		return err
	}
	return buffered.Flush()
}

// SaveSnapshot polls for up to saveTimeout (or StallTimeout, if that is longer), because it may
// have to wait for an election and for the replica to catch up.
const (
	saveTimeout      = 5 * time.Second
	savePollInterval = 20 * time.Millisecond
)

// awaitCommitted returns the state machine once it has applied everything committed before the call.
func (d *Directory) awaitCommitted(ctx context.Context) (*fsm, error) {
	ctx, cancel := context.WithTimeout(ctx, max(saveTimeout, d.cfg.StallTimeout))
	defer cancel()

	poll := time.NewTicker(savePollInterval)
	defer poll.Stop()

	var committed uint64
	for {
		// A stopped or isolated replica cannot catch up, so fail without waiting.
		if err := d.Err(); err != nil {
			return nil, fmt.Errorf("this replica stopped: %w; save on another node: %w", err, paging.ErrUnavailable)
		}
		if reason := d.StallReason(); reason != "" {
			return nil, fmt.Errorf("%s; save on another node: %w", reason, paging.ErrUnavailable)
		}

		// Keep the first index that the leader confirms. Asking again would raise the target with
		// every later commit.
		if committed == 0 {
			committed = d.committedIndex(ctx)
		}
		f := d.current.Load().fsm
		if committed != 0 && f.index.Load() >= committed {
			return f, nil
		}

		select {
		case <-poll.C:
			continue
		case <-ctx.Done():
		}

		// The wait has ended. Report whether this replica is behind or no leader confirmed an index.
		if committed != 0 {
			return nil, fmt.Errorf("a snapshot would omit committed changes: this replica has applied the log up to "+
				"index %d of %d; try again, or save on the leader: %w",
				f.reachedIndex.Load(), committed, paging.ErrUnavailable)
		}
		reason := cmp.Or(d.NoQuorumReason(), "no leader confirmed a quorum; if it is permanently lost, "+RecoveryAdvice)
		return nil, fmt.Errorf("cannot tell whether a snapshot would omit committed changes: %s: %w",
			reason, paging.ErrUnavailable)
	}
}

// committedIndex asks the leader for an index that covers everything committed before the call. It
// returns 0 on failure.
func (d *Directory) committedIndex(ctx context.Context) uint64 {
	leader, known := d.Leader()
	if !known {
		return 0
	}
	if leader == d.cfg.ID {
		return d.ReplicaStatus(ctx, true).GetConfirmedIndex()
	}

	ctx, cancel := context.WithTimeout(ctx, d.cfg.StallTimeout)
	defer cancel()
	status, _ := d.cfg.Peers.ReplicaStatus(ctx, leader, true) // the caller retries
	return status.GetConfirmedIndex()
}

// RestoreSnapshot replaces the state of a cluster of one member with a saved snapshot, after
// validating it. Pending proposals are retried, and nodes rejoin and repair their claims
// automatically. Purges stay in force, and every session moves to an epoch that was never used.
//
// It returns paging.ErrInvalid if the cluster has other members, paging.ErrCorrupt,
// paging.ErrIncompatible, paging.ErrNoSpace if the snapshot exceeds MaxClaims, or
// paging.ErrUnavailable if the replica does not lead yet.
func (d *Directory) RestoreSnapshot(ctx context.Context, r io.Reader) error {
	// Fail before reading the snapshot, which may be large, if the restore cannot succeed here.
	current := d.current.Load()
	if err := current.checkOnlyMember(); err != nil {
		return err
	}
	if reason := d.StallReason(); reason != "" {
		return fmt.Errorf("%s: %w", reason, paging.ErrUnavailable)
	}
	if current.raft.State() != raft.Leader {
		return fmt.Errorf("this node is not the directory leader: %w", paging.ErrUnavailable)
	}

	// Raft panics if a restore fails, so the snapshot must be validated before Raft sees it.
	state, err := d.readSnapshot(ctx, r)
	if err != nil {
		return err
	}

	barrierCtx, cancel := withDefaultTimeout(ctx)
	defer cancel()

	// Raft refuses to restore until a new leader has applied its log.
	if err := d.barrier(barrierCtx, current); err != nil {
		return err
	}

	// A purge that commits after this point is reinstated by the nodes that have applied it.
	var purges paging.PurgeList
	var highestEpoch uint64
	current.fsm.read(func(s *dirstate.State) {
		purges, highestEpoch = s.Purges(), s.HighestEpoch()
		err = state.AdoptVersion(s.Version())
	})
	if err != nil {
		return err
	}
	state.ReinstatePurges(purges)
	state.FenceSessions(highestEpoch, d.cfg.Clock())
	state.CancelScheduledRemovals()

	// Raft needs the size in advance.
	f, size, err := d.spool(state)
	if err != nil {
		return fmt.Errorf("restore directory: %w", err)
	}
	defer f.Close() // also aborts a restore that is still reading

	// Hold current.restoring during the restore, so that Raft is not shut down in the middle of it.
	restored := d.awaitRaft(ctx, current, func() outcome {
		select {
		case current.restoring <- struct{}{}:
		default:
			return outcome{
				err: fmt.Errorf("another restore is running, or the node is shutting down: %w", paging.ErrUnavailable),
			}
		}
		defer func() { <-current.restoring }()

		// A node may have joined while the snapshot was read. From here on, applyChange gives none a vote.
		if err := current.checkOnlyMember(); err != nil {
			return outcome{err: err}
		}

		// No timeout: awaitRaft applies ctx.
		meta := &raft.SnapshotMeta{Version: raft.SnapshotVersionMax, Size: size}
		return outcome{err: raftError(current.raft.Restore(meta, f, 0))}
	})

	if restored.err != nil {
		return restored.err
	}
	d.log.Warn("directory restored from a snapshot", "bytes", size)
	return nil
}

// checkOnlyMember returns paging.ErrInvalid if the cluster has other members than this replica.
//
// Raft stores and loads a restored snapshot on the leader before any follower has it. If the others elected a new
// leader in between, this replica would keep a state that was never committed, and could not follow them.
func (r *replica) checkOnlyMember() error {
	servers, _ := r.configuration()
	if len(servers) <= 1 {
		return nil
	}
	return fmt.Errorf("restore directory: the cluster has %d members, but a snapshot can be restored only in a new "+
		`cluster of one; stop all nodes, and follow "If no replica is intact" in docs/reference/cluster.md: %w`,
		len(servers), paging.ErrInvalid)
}

// readSnapshot decodes and validates a saved snapshot.
func (d *Directory) readSnapshot(ctx context.Context, r io.Reader) (*dirstate.State, error) {
	limited := &io.LimitedReader{R: contextReader{ctx, r}, N: maxBackupBytes}
	in := bufio.NewReaderSize(limited, snapshotBufferBytes)
	s, err := dirstate.Restore(in, d.cfg.MaxClaims)
	switch {
	case ctx.Err() != nil:
		return nil, fmt.Errorf("restore directory: %w", ctx.Err())
	case limited.N == 0:
		return nil, fmt.Errorf("directory snapshot of more than %d bytes: %w", int64(maxBackupBytes), paging.ErrInvalid)
	case err != nil:
		return nil, err
	case s.Claims() > d.cfg.MaxClaims:
		return nil, fmt.Errorf("directory snapshot with %d claims, the budget is %d: %w",
			s.Claims(), d.cfg.MaxClaims, paging.ErrNoSpace)
	}

	if _, err := in.ReadByte(); !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("directory snapshot has trailing data: %w", paging.ErrCorrupt)
	}
	return s, nil
}

// spool writes a snapshot of s to an unlinked temporary file and rewinds it. The caller closes the
// file.
func (d *Directory) spool(s *dirstate.State) (_ *os.File, size int64, err error) {
	f, err := os.CreateTemp(d.cfg.Dir, "restore-*")
	if err != nil {
		return nil, 0, err
	}
	defer func() {
		if err != nil {
			f.Close()
		}
	}()

	// Unlink the file at once, so that a crash does not leave it behind.
	if err := os.Remove(f.Name()); err != nil {
		return nil, 0, err
	}

	buffered := bufio.NewWriterSize(f, snapshotBufferBytes)
	if err := errors.Join(s.Snapshot().Write(buffered), buffered.Flush()); err != nil {
		return nil, 0, err
	}
	if size, err = f.Seek(0, io.SeekCurrent); err != nil {
		return nil, 0, err
	}
	_, err = f.Seek(0, io.SeekStart)
	return f, size, err
}

// contextReader is a reader that fails once its context ends.
type contextReader struct {
	ctx context.Context
	r   io.Reader
}

func (c contextReader) Read(p []byte) (int, error) {
	if err := c.ctx.Err(); err != nil {
		return 0, err
	}
	return c.r.Read(p)
}
