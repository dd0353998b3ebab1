package admission

import (
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"
)

// fakeConn comes from an IP address and sends zeros.
type fakeConn struct {
	net.Conn
	ip     byte
	closed chan struct{}
}

func from(ip byte) *fakeConn { return &fakeConn{ip: ip, closed: make(chan struct{}, 8)} }

func (c *fakeConn) RemoteAddr() net.Addr       { return &net.TCPAddr{IP: net.IPv4(10, 0, 0, c.ip)} }
func (c *fakeConn) Read(b []byte) (int, error) { return len(b), nil }
func (c *fakeConn) isClosed() bool             { return len(c.closed) > 0 }

func (c *fakeConn) Close() error {
	c.closed <- struct{}{}
	return nil
}

func TestFloodDisplacesOnlyItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGate(Limits{Conns: 4, Timeout: time.Hour})
		client := from(1)
		g.Admit(client)
		for range 100 {
			g.Admit(from(2))
		}
		if m := g.Metrics(); client.isClosed() || m.Conns != 4 || m.Dropped != 97 {
			t.Errorf("the client was closed: %v; %+v", client.isClosed(), m)
		}
	})
}

func TestBurstOfClientsIsNotDropped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGate(Limits{Conns: 4, Timeout: time.Hour})
		for range 100 {
			c := g.Admit(from(1))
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
		idle, talkative, known := from(1), from(1), from(1)
		released := 0
		late, promoted := g.Admit(idle), g.Admit(known)
		promoted.Promote(func() { released++ })

		if n, err := io.CopyN(io.Discard, g.Admit(talkative), 1000); n != 100 || err == nil || !talkative.isClosed() {
			t.Errorf("a long handshake: read %d bytes, %v", n, err)
		}
		time.Sleep(2 * time.Minute)
		if _, err := io.CopyN(io.Discard, promoted, 1000); err != nil || known.isClosed() || !idle.isClosed() {
			t.Errorf("after the timeout: %v; closed: promoted %v, idle %v", err, known.isClosed(), idle.isClosed())
		}

		// Each permit is released once, even if the promotion came too late.
		late.Promote(func() { released++ })
		if err := errors.Join(promoted.Close(), promoted.Close(), late.Close()); err != nil || released != 2 {
			t.Errorf("%d releases, %v", released, err)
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
		t.Error(err)
	}
}
