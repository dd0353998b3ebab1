package admin

import (
	"context"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/node/tracerecord"
)

// RecordTrace streams an anonymized trace of the prompts that engines look up on this node.
func (s *Service) RecordTrace(req *kvtierv1.RecordTraceRequest, stream kvtierv1.AdminService_RecordTraceServer) error {
	selection, err := s.decodeSelection(req.GetSelector())
	if err != nil {
		return err
	}

	opts := tracerecord.Options{
		Selection:   selection,
		Duration:    req.GetDuration().AsDuration(),
		MaxRequests: req.GetMaxRequests(),
	}
	if opts.Duration <= 0 || opts.Duration > tracerecord.MaxDuration || opts.MaxRequests == 0 {
		return invalid("a trace needs a duration of at most %v and a positive request limit", tracerecord.MaxDuration)
	}
	return s.Attachments.RunUntilShutdown(stream.Context(), func(ctx context.Context) error {
		return tracerecord.Record(ctx, s.Hierarchy, opts, stream.Send)
	})
}
