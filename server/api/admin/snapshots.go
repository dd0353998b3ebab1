package admin

import (
	"bytes"
	"context"
	"fmt"
	"time"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/cluster/directory"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// snapshotChunkBytes is the payload size of one snapshot message.
const snapshotChunkBytes = 256 << 10

// SaveSnapshot streams this node's replica of the cluster directory.
func (s *Service) SaveSnapshot(_ *kvtierv1.SaveSnapshotRequest, stream kvtierv1.AdminService_SaveSnapshotServer) error {
	if _, err := s.Cluster.Require(); err != nil {
		return err
	}
	return s.Cluster.Node().Directory().SaveSnapshot(stream.Context(), snapshotWriter{stream})
}

// snapshotWriter adapts a SaveSnapshot stream to io.Writer.
type snapshotWriter struct {
	stream kvtierv1.AdminService_SaveSnapshotServer
}

// Write implements io.Writer.
func (p snapshotWriter) Write(b []byte) (n int, err error) {
	for n < len(b) {
		// gRPC may use a message after Send has returned, but the caller may then reuse b.
		chunk := bytes.Clone(b[n:min(len(b), n+snapshotChunkBytes)])
		if err := p.stream.Send(&kvtierv1.SaveSnapshotResponse{Data: chunk}); err != nil {
			return n, err
		}
		n += len(chunk)
	}
	return n, nil
}

// RestoreSnapshot replaces the cluster directory. This node must be the only member of its cluster.
func (s *Service) RestoreSnapshot(stream kvtierv1.AdminService_RestoreSnapshotServer) error {
	if _, err := s.Cluster.Require(); err != nil {
		return err
	}

	dir := s.Cluster.Node().Directory()
	awaitLeader(stream.Context(), dir)
	if err := dir.RestoreSnapshot(stream.Context(), &snapshotReader{stream: stream}); err != nil {
		return err
	}

	// Write the audit record only now, because the restore replaces the audit log too.
	caller := auth.CallerFrom(stream.Context()).String()
	err := dir.Audit(stream.Context(), caller, "directory restored", s.Config().Name, "from a saved snapshot")
	if err != nil {
		return fmt.Errorf("the directory was restored, but writing the audit record failed: %w", err)
	}

	out := &kvtierv1.RestoreSnapshotResponse{}
	dir.Read(func(state *dirstate.State) {
		out.Nodes = uint32(len(state.Nodes()))
		out.Claims = uint64(state.Claims())
	})
	return stream.SendAndClose(out)
}

// Timing of awaitLeader. A cluster that has just started needs time to elect a leader.
const (
	leaderTimeout      = 5 * time.Second
	leaderPollInterval = 50 * time.Millisecond
)

// awaitLeader waits up to leaderTimeout for a leader to be known.
func awaitLeader(ctx context.Context, d *directory.Directory) {
	ctx, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()

	tick := time.NewTicker(leaderPollInterval)
	defer tick.Stop()

	for {
		if _, hasLeader := d.Leader(); hasLeader {
			return
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}

// snapshotReader adapts a RestoreSnapshot stream to io.Reader.
type snapshotReader struct {
	stream kvtierv1.AdminService_RestoreSnapshotServer
	rest   []byte // unread part of the last message
}

// Read implements io.Reader.
func (r *snapshotReader) Read(b []byte) (int, error) {
	for len(r.rest) == 0 {
		chunk, err := r.stream.Recv()
		if err != nil {
			return 0, err
		}
		r.rest = chunk.GetData()
	}
	n := copy(b, r.rest)
	r.rest = r.rest[n:]
	return n, nil
}
