package wire

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/test/bufconn"
)

// countingListener counts accepted connections.
type countingListener struct {
	net.Listener
	accepted atomic.Int32
}

func (l *countingListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil {
		l.accepted.Add(1)
	}
	return conn, err
}

// A connection that is idle for 15 minutes, with or without a stream, is not closed for pinging too
// often.
func TestIdleChannelStaysUp(t *testing.T) {
	for name, streaming := range map[string]bool{"channel": false, "stream": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { checkIdleConnection(t, streaming) })
		})
	}
}

// checkIdleConnection leaves a connection idle for 15 minutes of fake time, with an open stream if
// streaming is set, and checks that the connection survives.
func checkIdleConnection(t *testing.T, streaming bool) {
	pipes := bufconn.Listen(64 << 10)
	listener := &countingListener{Listener: pipes}
	server := grpc.NewServer(grpc.KeepaliveParams(ServerKeepalive()),
		grpc.KeepaliveEnforcementPolicy(ServerEnforcement()))
	healthv1.RegisterHealthServer(server, health.NewServer())
	go server.Serve(listener)
	defer server.Stop()

	conn, err := grpc.NewClient("passthrough:///pipe", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithKeepaliveParams(ClientKeepalive()), grpc.WithIdleTimeout(0),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return pipes.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()

	client := healthv1.NewHealthClient(conn)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	mustCall := func(when string) {
		if _, err := client.Check(ctx, &healthv1.HealthCheckRequest{}); err != nil {
			t.Fatalf("%s: %v", when, err)
		}
	}

	mustCall("first call")
	ended := make(chan error, 1)
	if streaming {
		stream, err := client.Watch(ctx, &healthv1.HealthCheckRequest{})
		if err == nil {
			_, err = stream.Recv()
		}
		if err != nil {
			t.Fatal(err)
		}
		go func() {
			_, err := stream.Recv()
			ended <- err
		}()
	}

	time.Sleep(15 * time.Minute)
	synctest.Wait()
	select {
	case err := <-ended:
		t.Errorf("the stream ended while it was idle: %v", err)
	default:
	}

	mustCall("after 15 minutes")
	if n := listener.accepted.Load(); n != 1 {
		t.Errorf("%d connections, want the first one only", n)
	}

	cancel()
	if streaming {
		<-ended
	}
}

func TestServerAllowsClientPingRate(t *testing.T) {
	if ServerEnforcement().MinTime >= ClientKeepalive().Time {
		t.Error("clients ping more often than the server allows, so it would disconnect them")
	}
}
