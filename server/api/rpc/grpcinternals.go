package rpc

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"time"

	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	"github.com/kvtier/kvtier/proto/wire"
	"github.com/kvtier/kvtier/server/auth"
)

// This file holds the code that depends on behaviour which grpc-go does not document. It exists
// because gRPC's API cannot bound the memory of a hostile caller: gRPC buffers as much of a request as
// its sender declares, keeps a response until the client reads it, and reports neither.
//
// Each assumption has a test in grpcinternals_test.go, which must pass after an upgrade:
//
//  1. Without a read buffer, gRPC reads a frame's header apart from its payload, and calls the tap
//     handle before it reads past a HEADERS frame. The tap's context has the peer. So delaying a header
//     applies backpressure, and the latest HEADERS frame belongs to the call that is being admitted.
//  2. A handler's transport stream implements serverStream. Writing its status ends the handler's
//     receive, and gRPC discards the stream's later DATA frames.
//  3. A send blocks once about 64 KiB of the stream's responses are queued, which bounds those that
//     are too small to be charged (see call.queueResponse).
//  4. A chunk of ReadPages is queued in a buffer of at most four times its size.
//  5. A receive ends when its handler returns, so the reader of an Attach stream does not outlive it.

// serverOptions returns the options that put the guard and type connection in gRPC's read path.
func (g *guard) serverOptions() []grpc.ServerOption {
	return []grpc.ServerOption{grpc.ReadBufferSize(0), grpc.InTapHandle(g.admit)}
}

// admit runs on a connection's reader when a call's headers have arrived.
//
// It leaves a refusal for the call's handler to report. If it returned the error, gRPC would never
// cancel the call's context, and each refused call with a long deadline would leak a timer.
func (g *guard) admit(ctx context.Context, info *tap.Info) (context.Context, error) {
	conn := connFromContext(ctx)
	c := &call{conn: conn, method: info.FullMethodName, rule: rules[info.FullMethodName], creds: conn.creds}
	if values := info.Header[wire.AuthorizationKey]; len(values) > 0 {
		c.creds.Authorization = values[0]
	}

	if err := conn.openCall(conn.lastStream, c); errors.Is(err, paging.ErrDenied) {
		g.denials.Record(c.caller, conn.socket.Source(), c.method, c.rule.permission, err)
	}
	if c.caller.Anonymous() {
		// Free the headers, because a few compressed bytes can expand to hundreds of fields.
		clear(info.Header)
	}
	return context.WithValue(auth.NewContext(ctx, &c.caller), callKey{}, c), nil
}

// serverStream is the part of gRPC's transport stream that its public interface omits.
type serverStream interface {
	WriteStatus(*status.Status) error
	RecvCompress() string
}

// serverStreamOf returns the transport stream of a handler's context.
func serverStreamOf(ctx context.Context) serverStream {
	return grpc.ServerTransportStreamFromContext(ctx).(serverStream)
}

// isCompressed reports whether the client announced compressed requests.
func isCompressed(stream serverStream) bool {
	name := stream.RecvCompress()
	return name != "" && name != encoding.Identity
}

// endStream ends a call with err. It is the only way to do so while the handler is receiving.
func endStream(stream serverStream, err error) {
	_ = stream.WriteStatus(status.Convert(kvstatus.Status(err))) // fails only if the call has ended
}

// Read implements io.Reader. It may block after a frame header, until the frame is accounted for.
func (c *connection) Read(b []byte) (n int, err error) {
	// Only an authenticated connection gets a read buffer, so that anonymous ones use little memory.
	if c.buffer == nil && !c.socket.IsAnonymous() {
		c.buffer = bufio.NewReaderSize(c.Conn, readBufferBytes)
	}
	if c.buffer != nil {
		n, err = c.buffer.Read(b)
	} else {
		n, err = c.Conn.Read(b)
	}

	if err := c.in.scan(b[:n], c.beforeReceiving); err != nil {
		return 0, err
	}
	return n, err
}

// beforeReceiving blocks until gRPC may process a frame. An error closes the connection.
func (c *connection) beforeReceiving(h http2.FrameHeader) error {
	select {
	case <-c.closed: // gRPC would keep reading after a failed write
		return net.ErrClosed
	default:
	}

	switch h.Type {
	case http2.FrameHeaders:
		c.lastStream = h.StreamID

		// Stop reading new calls while too many refusals are unsent, so that a client that does not
		// read cannot pile them up.
		return c.waitUntil(func() bool { return c.refusedCalls < maxRefusedCalls })
	case http2.FrameData:
		return c.admitDataFrame(h.StreamID, int64(h.Length))
	case http2.FrameRSTStream:
		c.endCall(h.StreamID)
	default:
	}
	return nil
}

// admitDataFrame charges a DATA frame of n bytes to a stream's call. If the frame does not fit in
// the tenant's budget within budgetWait, the call is aborted, after which gRPC discards the frame.
func (c *connection) admitDataFrame(stream uint32, n int64) error {
	c.mu.Lock()
	call := c.calls[stream]
	refused := call != nil && call.refusal != nil
	c.mu.Unlock()
	if call == nil {
		return nil
	}

	if !refused {
		// The budget frees up as the tenant's other calls consume their requests.
		err := call.chargeFrame(n)
		for waited := time.Duration(0); errors.Is(err, paging.ErrUnavailable) && waited < budgetWait; {
			time.Sleep(budgetPollInterval)
			waited += budgetPollInterval
			err = call.chargeFrame(n)
		}
		if err == nil {
			return nil
		}
		if errors.Is(err, paging.ErrUnavailable) {
			err = c.guard.refuseOverLimit("request bytes in flight (request-memory)", err)
		}
		call.abort(err)
	}

	// Hold back the frame until the refusal has been written. gRPC then discards the payload.
	return c.waitUntil(func() bool { return call.streamEnded })
}

// waitUntil blocks the reader until done returns true. done runs under c.mu, and is checked again
// whenever a call ends. If that takes longer than refusalTimeout, the client is not reading its
// responses, and waitUntil closes the connection.
func (c *connection) waitUntil(done func() bool) error {
	var timeout <-chan time.Time
	for {
		c.mu.Lock()
		ok := done()
		c.mu.Unlock()
		if ok {
			return nil
		}

		// Start the timer only now, so that the common case of no wait allocates nothing.
		if timeout == nil {
			timeout = time.After(refusalTimeout)
		}
		select {
		case <-c.callEnded:
		case <-c.closed:
			return net.ErrClosed
		case <-timeout:
			c.abort()
			return fmt.Errorf("the client has not read its responses for %v: %w", refusalTimeout, paging.ErrExpired)
		}
	}
}

// Write implements io.Writer. It refunds response bytes and ends calls as their frames are written.
func (c *connection) Write(b []byte) (int, error) {
	// Update the accounting before writing, so that a client that has received its response can
	// start another call without exceeding its limit.
	_ = c.out.scan(b, func(h http2.FrameHeader) error {
		isStatus := h.Type == http2.FrameHeaders && h.Flags.Has(http2.FlagHeadersEndStream)
		switch {
		case h.Type == http2.FrameData:
			c.recordSent(h.StreamID, int64(h.Length))
		case h.Type == http2.FrameRSTStream || isStatus:
			c.endCall(h.StreamID)
		}
		return nil
	})

	n, err := c.Conn.Write(b)
	if err != nil {
		c.endAllCalls()
	}
	return n, err
}

// frameHeaderBytes is the size of an HTTP/2 frame header: length (3 bytes), type, flags and stream
// ID (4 bytes). See RFC 9113, section 4.1.
const frameHeaderBytes = 9

// frameScanner finds the frame headers in one direction of an HTTP/2 connection. It is given the
// bytes in arbitrary pieces, so a header may span several calls of scan.
type frameScanner struct {
	skip   int // bytes before the next header
	header [frameHeaderBytes]byte
	filled int // bytes of header seen so far
}

// scan consumes the next bytes of the connection. It calls found for each header that is completed
// in b, and stops at the first error that found returns.
func (s *frameScanner) scan(b []byte, found func(http2.FrameHeader) error) error {
	for len(b) > s.skip {
		// Skip the previous frame's payload, and collect the next header.
		b = b[s.skip:]
		s.skip = 0
		n := copy(s.header[s.filled:], b)
		b = b[n:]
		if s.filled += n; s.filled < frameHeaderBytes {
			return nil
		}

		h := http2.FrameHeader{
			Length:   binary.BigEndian.Uint32(s.header[:]) >> 8,
			Type:     http2.FrameType(s.header[3]),
			Flags:    http2.Flags(s.header[4]),
			StreamID: binary.BigEndian.Uint32(s.header[5:]) &^ (1 << 31),
		}

		// The next header follows this frame's payload, which may extend into later calls.
		s.filled, s.skip = 0, int(h.Length)
		if err := found(h); err != nil {
			return err
		}
	}
	s.skip -= len(b)
	return nil
}
