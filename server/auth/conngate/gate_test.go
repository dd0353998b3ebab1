package conngate

import (
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"
)

// fakeConn is a connection from the address 10.0.0.ip. Its reads always succeed.
type fakeConn struct {
	net.Conn
	ip     byte
	closed chan struct{}
}

// connFrom returns a new connection from 10.0.0.ip.
func connFrom(ip byte) *fakeConn { return &fakeConn{ip: ip, closed: make(chan struct{}, 8)} }

func (c *fakeConn) RemoteAddr() net.Addr       { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, c.ip)} }
func (c *fakeConn) Read(b []byte) (int, error) { return len(b), nil }
func (c *fakeConn) isClosed() bool             { return len(c.closed) > 0 }

func (c *fakeConn) Close() error {
	c.closed <- struct{}{}
	return nil
}

func TestFloodEvictsOnlyItsOwnConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGate(Limits{Conns: 4, Timeout: time.Hour})
		client := connFrom(1)
		g.Admit(client)
		for range 100 {
			g.Admit(connFrom(2))
		}
		if m := g.Metrics(); client.isClosed() || m.Conns != 4 || m.Dropped != 97 {
			t.Errorf("got client closed=%v, metrics %+v; want it open, 4 connections and 97 dropped",
				client.isClosed(), m)
		}
	})
}

// Clients that authenticate within the grace period are never evicted, even if they outnumber the
// gate's limit.
func TestBurstOfClientsIsNotDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGate(Limits{Conns: 4, Timeout: time.Hour})
		for range 100 {
			c := g.Admit(connFrom(1))
			time.AfterFunc(evictionGrace/2, func() { c.Promote(func() {}) })
		}
		time.Sleep(evictionGrace)
		if m := g.Metrics(); m != (Metrics{}) {
			t.Errorf("got metrics %+v, want all zero", m)
		}
	})
}

func TestOnlyAnonymousConnectionsAreLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGate(Limits{Conns: 4, Timeout: time.Minute, HandshakeBytes: 100})
		idle, longHandshake, authenticated := connFrom(1), connFrom(1), connFrom(1)
		released := 0
		timedOut, promoted := g.Admit(idle), g.Admit(authenticated)
		promoted.Promote(func() { released++ })

		// The handshake limit and the timeout close anonymous connections, but not the promoted
		// one.
		n, err := io.CopyN(io.Discard, g.Admit(longHandshake), 1000)
		if n != 100 || err == nil || !longHandshake.isClosed() {
			t.Errorf("long handshake: read %d bytes, %v; want 100 bytes, an error and a closed connection", n, err)
		}
		time.Sleep(2 * time.Minute)
		if _, err := io.CopyN(io.Discard, promoted, 1000); err != nil || authenticated.isClosed() || !idle.isClosed() {
			t.Errorf("after the timeout: read error %v, promoted closed=%v, idle closed=%v; want nil, false, true",
				err, authenticated.isClosed(), idle.isClosed())
		}

		// Each release function runs exactly once, even if the connection was promoted after it had
		// timed out.
		timedOut.Promote(func() { released++ })
		if err := errors.Join(promoted.Close(), promoted.Close(), timedOut.Close()); err != nil || released != 2 {
			t.Errorf("got %d releases, %v; want 2", released, err)
		}
	})
}

func TestAnonymousPeerThatDoesNotReadIsDropped(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	peer, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer peer.Close()

	c, err := NewGate(Limits{Conns: 1, Timeout: time.Minute}).Listen(l).Accept()
	if err != nil {
		t.Fatal(err)
	}
	c.(*Conn).NeverBlockWrites()
	for err == nil {
		_, err = c.Write(make([]byte, 1<<20))
	}
	if !errors.Is(err, errNotReading) {
		t.Errorf("write to a peer that does not read: got %v, want errNotReading", err)
	}
}
