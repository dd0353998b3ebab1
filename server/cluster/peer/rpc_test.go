package peer

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// handlerFunc is the simplest form of an RPC: it takes and returns opaque bytes.
type handlerFunc func(ctx context.Context, payload []byte) ([]byte, error)

// stubService exposes a handlerFunc as PullBlocks, whose request and response each have a bytes
// field that can carry the payload.
type stubService struct {
	kvtierv1.UnimplementedPeerServiceServer
	handle handlerFunc
}

func (s stubService) PullBlocks(
	ctx context.Context,
	req *kvtierv1.PullBlocksRequest,
) (*kvtierv1.PullBlocksResponse, error) {
	out, err := s.handle(ctx, req.GetNamespace())
	return &kvtierv1.PullBlocksResponse{Reasons: out}, err
}

// serveRPC serves handle on node 1 and returns a function that calls it from node 2.
func (c *cluster) serveRPC(handle handlerFunc) (*Server, handlerFunc) {
	server := Serve(c.addNode(1, nil).mux, stubService{handle: handle})
	c.t.Cleanup(server.Close)
	clients := NewClients(c.addNode(2, nil).mux, nil)
	c.t.Cleanup(clients.Close)

	return server, func(ctx context.Context, payload []byte) ([]byte, error) {
		resp, err := clients.For(ids.NodeID{1}).PullBlocks(ctx, &kvtierv1.PullBlocksRequest{Namespace: payload})
		return resp.GetReasons(), err
	}
}

// TestCallKeepsSentinel checks that a handler's error reaches the caller with its text and its
// sentinel, and matches no other sentinel.
func TestCallKeepsSentinel(t *testing.T) {
	sentinels := []error{
		paging.ErrNotFound, paging.ErrNoSpace, paging.ErrOverQuota, paging.ErrCorrupt, paging.ErrWrongPage,
		paging.ErrClosed, paging.ErrExpired, paging.ErrUnknownNamespace, paging.ErrBadLayout, paging.ErrInvalid,
		paging.ErrUnknownAttachment, paging.ErrDenied, paging.ErrIncompatible, paging.ErrUnavailable,
		paging.ErrLost, paging.ErrIO, paging.ErrFrozen, paging.ErrMoved,
	}

	forEachNetwork(t, func(t *testing.T, c *cluster) {
		// The payload selects the sentinel that the handler returns.
		_, call := c.serveRPC(func(_ context.Context, index []byte) ([]byte, error) {
			if len(index) == 0 {
				return nil, errors.New("no sentinel")
			}
			return nil, fmt.Errorf("handler: %w", sentinels[index[0]])
		})

		for i, want := range sentinels {
			_, err := call(t.Context(), []byte{byte(i)})
			if err == nil || err.Error() != "handler: "+want.Error() {
				t.Errorf("handler returned %q, caller got %v", want, err)
			}
			for _, other := range sentinels {
				if got := errors.Is(err, other); got != errors.Is(want, other) {
					t.Errorf("handler returned %q: errors.Is(err, %q) = %v", want, other, got)
				}
			}
		}

		if _, err := call(t.Context(), nil); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("error without a sentinel: got %v, want ErrUnavailable", err)
		}
	})
}

// TestCallIdentifiesCallerAndLimitsSize checks that a handler learns which node called, and that
// oversized requests and responses fail with ErrInvalid.
func TestCallIdentifiesCallerAndLimitsSize(t *testing.T) {
	forEachNetwork(t, func(t *testing.T, c *cluster) {
		server, call := c.serveRPC(func(ctx context.Context, payload []byte) ([]byte, error) {
			if Caller(ctx) != (ids.NodeID{2}) {
				return nil, paging.ErrDenied
			}
			return append([]byte("re: "), payload...), nil
		})

		for _, size := range []int{0, 1, 5000, maxMessageBytes - 8} {
			payload := strings.Repeat("x", size)
			if got, err := call(t.Context(), []byte(payload)); err != nil || string(got) != "re: "+payload {
				t.Errorf("echo of %d bytes: got %d bytes, %v", size, len(got), err)
			}
		}

		// In the second case the request fits, but the "re: " prefix makes the response too large.
		for name, size := range map[string]int{"request": maxMessageBytes, "response": maxMessageBytes - 5} {
			if _, err := call(t.Context(), make([]byte, size)); !errors.Is(err, paging.ErrInvalid) {
				t.Errorf("oversized %s: got %v, want ErrInvalid", name, err)
			}
		}

		server.Close()
		if _, err := call(t.Context(), nil); !errors.Is(err, paging.ErrUnavailable) {
			t.Errorf("node without a server: got %v, want ErrUnavailable", err)
		}
	})
}

// TestShortAndLongCallsHaveSeparateLimits fills the concurrency limit of one class of call, short
// or long, and checks that a call of the other class still runs.
func TestShortAndLongCallsHaveSeparateLimits(t *testing.T) {
	for _, timeouts := range []struct{ saturated, other time.Duration }{
		{saturated: shortCallTimeout, other: time.Minute},
		{saturated: time.Minute, other: time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			// A call with a payload blocks until its deadline. One without returns at once.
			c := newCluster(t, new(peertest.Pipes))
			server, call := c.serveRPC(func(ctx context.Context, payload []byte) ([]byte, error) {
				if len(payload) > 0 {
					<-ctx.Done()
				}
				return nil, ctx.Err()
			})

			saturated, cancel := context.WithTimeout(t.Context(), timeouts.saturated)
			defer cancel()

			var calls sync.WaitGroup
			for range maxCalls {
				calls.Go(func() {
					_, err := call(saturated, []byte{1})
					if !errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, paging.ErrExpired) {
						t.Errorf("blocked call: got %v, want a timeout", err)
					}
				})
			}

			synctest.Wait()

			start := time.Now()
			if _, err := call(saturated, nil); !errors.Is(err, paging.ErrUnavailable) || time.Since(start) > 0 {
				t.Errorf("call over the limit: got %v after %v, want ErrUnavailable at once", err, time.Since(start))
			}

			other, cancel := context.WithTimeout(t.Context(), timeouts.other)
			defer cancel()

			if _, err := call(other, nil); err != nil {
				t.Errorf("call of the other class: %v", err)
			}

			calls.Wait()
			synctest.Wait()
			if n := len(server.shortCalls) + len(server.longCalls); n != 0 {
				t.Errorf("%d handlers are still running after their callers timed out", n)
			}
		})
	}
}
