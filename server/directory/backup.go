package directory

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/paging"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
)

// maxBackupBytes limits a restored snapshot to about 300 million claims.
const maxBackupBytes = 8 << 30

// SaveSnapshot writes the local replica's state, which may lag behind the leader's. It does not
// block commands.
func (d *Directory) SaveSnapshot(w io.Writer) error {
	snap, index, term, err := d.current.Load().fsm.snapshot()
	if err != nil {
		return err
	}
	snap.SetLogPosition(index, term)
	buffered := bufio.NewWriterSize(w, snapshotBuffer)
	if err := snap.Write(buffered); err != nil {
		return err
	}
	return buffered.Flush()
}

// RestoreSnapshot replaces the whole cluster's state with a saved snapshot, after validating it. It
// must run on the leader. Raft membership is unchanged, pending proposals are retried, and nodes
// rejoin and repair their claims automatically.
//
// It returns paging.ErrCorrupt, paging.ErrIncompatible, paging.ErrNoSpace if the snapshot exceeds
// MaxClaims, or paging.ErrUnavailable without leadership and a quorum.
func (d *Directory) RestoreSnapshot(ctx context.Context, r io.Reader) error {
	if reason := d.Stalled(); reason != "" {
		return fmt.Errorf("%s: %w", reason, paging.ErrUnavailable)
	}

	current := d.current.Load()
	if reason := d.NoQuorum(); reason != "" {
		return fmt.Errorf("the directory has %s: %w", reason, paging.ErrUnavailable)
	}
	if current.raft.State() != raft.Leader {
		return fmt.Errorf("this node is not the directory leader: %w", paging.ErrUnavailable)
	}

	f, size, err := d.spool(ctx, r)
	if err != nil {
		return err
	}
	defer f.Close() // also aborts a restore that is still reading

	barrierCtx, cancel := withDeadline(ctx)
	defer cancel()

	// Raft refuses to restore until a new leader has applied its log.
	if err := d.barrier(barrierCtx, current); err != nil {
		return err
	}

	restored := d.awaitRaft(ctx, current, func() outcome {
		select {
		case current.restoring <- struct{}{}:
		default:
			return outcome{
				err: fmt.Errorf("another restore is running, or the node is shutting down: %w", paging.ErrUnavailable),
			}
		}
		defer func() { <-current.restoring }()

		// No timeout: awaitRaft applies ctx.
		return outcome{
			err: raftError(
				current.raft.Restore(&raft.SnapshotMeta{Version: raft.SnapshotVersionMax, Size: size}, f, 0),
			),
		}
	})

	if restored.err != nil {
		return restored.err
	}
	d.log.Warn("directory restored from a snapshot", "bytes", size)
	return nil
}

// spool copies a snapshot to an unlinked temporary file, validates it and rewinds. The caller
// closes the file.
func (d *Directory) spool(ctx context.Context, r io.Reader) (_ *os.File, size int64, err error) {
	f, err := os.CreateTemp(d.cfg.Dir, "restore-*")
	if err != nil {
		return nil, 0, fmt.Errorf("restore directory: %w", err)
	}
	defer func() {
		if err != nil {
			f.Close()
		}
	}()

	if err := os.Remove(f.Name()); err != nil {
		return nil, 0, fmt.Errorf("restore directory: %w", err)
	}

	size, err = io.Copy(f, io.LimitReader(contextReader{ctx, r}, maxBackupBytes+1))
	if err != nil {
		return nil, 0, fmt.Errorf("restore directory: %w", err)
	}
	if size > maxBackupBytes {
		return nil, 0, fmt.Errorf("directory snapshot of more than %d bytes: %w",
			int64(maxBackupBytes), paging.ErrInvalid)
	}

	if _, err := f.Seek(0, io.SeekStart); err != nil {
		return nil, 0, err
	}

	// Raft panics if a restore fails, so do a trial restore first.
	in := bufio.NewReaderSize(contextReader{ctx, f}, snapshotBuffer)
	s, err := dirstate.Restore(in, d.cfg.MaxClaims)
	if err != nil {
		return nil, 0, err
	}
	if s.Claims() > d.cfg.MaxClaims {
		return nil, 0, fmt.Errorf("directory snapshot with %d claims, the budget is %d: %w",
			s.Claims(), d.cfg.MaxClaims, paging.ErrNoSpace)
	}

	if _, err := in.ReadByte(); !errors.Is(err, io.EOF) {
		return nil, 0, fmt.Errorf("directory snapshot has trailing data: %w", paging.ErrCorrupt)
	}
	_, err = f.Seek(0, io.SeekStart)
	return f, size, err
}

// contextReader fails once its context ends.
type contextReader struct {
	ctx context.Context
	r   io.Reader
}

func (u contextReader) Read(p []byte) (int, error) {
	if err := u.ctx.Err(); err != nil {
		return 0, err
	}
	return u.r.Read(p)
}
