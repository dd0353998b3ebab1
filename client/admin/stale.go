package admin

import (
	"context"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/kvtier/kvtier/proto/wire"
)

// StaleReason returns why the node was cut off from its cluster, or behind it, when it answered the
// latest call. That answer, even an error such as ErrNotFound, may then be out of date. It returns ""
// if the node was current.
func (c *Client) StaleReason() string {
	reason, _ := c.stale.reason.Load().(string)
	return reason
}

// staleWatcher reads wire.StaleKey from the header of every response.
type staleWatcher struct {
	reason atomic.Value // a string
}

// record stores the reason in a header. A call that the node never answered has no header.
func (w *staleWatcher) record(header metadata.MD) {
	if header != nil {
		w.reason.Store(strings.Join(header.Get(wire.StaleKey), "; "))
	}
}

// watchUnary is a grpc.UnaryClientInterceptor.
func (w *staleWatcher) watchUnary(
	ctx context.Context,
	method string,
	req, reply any,
	cc *grpc.ClientConn,
	invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	var header metadata.MD
	err := invoke(ctx, method, req, reply, cc, append(opts, grpc.Header(&header))...)
	w.record(header)
	return err
}

// watchStream is a grpc.StreamClientInterceptor.
func (w *staleWatcher) watchStream(
	ctx context.Context,
	desc *grpc.StreamDesc,
	cc *grpc.ClientConn,
	method string,
	open grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, cc, method, opts...)
	if err != nil {
		return nil, err
	}
	return &watchedStream{ClientStream: stream, watcher: w}, nil
}

// watchedStream passes a stream's header to a staleWatcher.
type watchedStream struct {
	grpc.ClientStream
	watcher *staleWatcher
}

// RecvMsg implements grpc.ClientStream.
func (s *watchedStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	header, _ := s.Header() // does not block once RecvMsg has returned
	s.watcher.record(header)
	return err
}
