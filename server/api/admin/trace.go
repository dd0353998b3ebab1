package admin

import (
	"context"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/tracerecord"
)

// RecordTrace streams an anonymized trace of the requests that engines look up on all nodes.
func (s *Service) RecordTrace(req *kvtierv1.RecordTraceRequest, stream kvtierv1.AdminService_RecordTraceServer) error {
	opts := tracerecord.Options{
		Selector:    req.GetSelector(),
		Duration:    req.GetDuration().AsDuration(),
		MaxRequests: req.GetMaxRequests(),
		Self: tracerecord.Node{
			ID:              s.Identity.Node,
			Name:            s.Locator.Self().Name,
			IsDirectoryOnly: s.Config().DirectoryOnly,
			Poll:            s.PollTrace,
		},
		Peers: s.tracedPeers,
	}
	if opts.Duration <= 0 || opts.Duration > tracerecord.MaxDuration || opts.MaxRequests == 0 {
		return invalid("a trace needs a duration of at most %v and a positive request limit", tracerecord.MaxDuration)
	}
	return s.Attachments.RunUntilShutdown(stream.Context(), func(ctx context.Context) error {
		return tracerecord.Record(ctx, opts, stream.Send)
	})
}

// PollTrace returns this node's calls for a recording that any node runs.
func (s *Service) PollTrace(_ context.Context, req *kvtierv1.PollTraceRequest) (*kvtierv1.PollTraceResponse, error) {
	selection, err := s.decodeSelection(req.GetSelector())
	if err != nil {
		return nil, err
	}
	return s.Tap.Poll(req, selection)
}

// tracedPeers returns the other nodes of the cluster.
func (s *Service) tracedPeers() (peers []tracerecord.Node) {
	node := s.Cluster.Node()
	if node == nil {
		return nil
	}

	isDirectoryOnly := map[ids.NodeID]bool{}
	node.Directory().Read(func(state *dirstate.State) {
		for _, n := range state.AllNodes() {
			isDirectoryOnly[n.ID] = n.DirectoryOnly()
		}
	})

	for id, status := range s.knownNodes() {
		if status.GetSelf() {
			continue
		}
		poll := func(ctx context.Context, req *kvtierv1.PollTraceRequest) (*kvtierv1.PollTraceResponse, error) {
			if !status.GetInGossip() {
				return nil, errNodeDown // a call would only time out
			}
			return node.Peer(id).PollTrace(ctx, req)
		}
		peer := tracerecord.Node{ID: id, Name: status.GetName(), IsDirectoryOnly: isDirectoryOnly[id], Poll: poll}
		peers = append(peers, peer)
	}
	return peers
}
