package server_test

import (
	"net"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/servertest"
)

// Spans reach the collector by the time the node has shut down.
func TestTracesReachTheCollector(t *testing.T) {
	var exports atomic.Int64
	collector := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(s)
		if method == "/opentelemetry.proto.collector.trace.v1.TraceService/Export" {
			exports.Add(1)
		}
		var m emptypb.Empty // retains the payload as unknown fields
		if err := s.RecvMsg(&m); err != nil {
			return err
		}
		return s.SendMsg(&emptypb.Empty{})
	}))

	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	served := make(chan error, 1)
	go func() { served <- collector.Serve(l) }()
	t.Cleanup(func() {
		collector.Stop()
		<-served
	})

	cfg := servertest.Config(t)
	cfg.OTLPEndpoint = l.Addr().String()
	n := startNode(t, cfg)
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	e.put(e.register(4096, onePart), blockHashes(0, 1))
	if err := n.Stop(); err != nil {
		t.Fatal(err)
	}

	if exports.Load() == 0 {
		t.Error("no span reached the collector")
	}
}

// An unreachable collector blocks neither startup nor shutdown.
func TestNoCollector(t *testing.T) {
	cfg := servertest.Config(t)
	cfg.OTLPEndpoint = "127.0.0.1:1"
	cfg.ShutdownTimeout = longTimeout
	n := startNode(t, cfg)
	e := n.attachRaw(t, noToken, &kvtierv1.Hello{})
	e.put(e.register(4096, onePart), blockHashes(0, 1))
	if err := runWithoutBlocking(t, n.Stop); err != nil {
		t.Errorf("stop: %v", err)
	}
}
