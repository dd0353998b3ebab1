// Package peertest provides an in-memory network and a certificate authority for tests of the peer
// port.
package peertest

import (
	"context"
	"errors"
	"net"
	"sync"
)

// Pipes is a peer.Network of unbuffered in-memory pipes. The zero value is ready to use.
type Pipes struct {
	mu sync.Mutex
	at map[string]*pipeListener
}

// Listen implements peer.Network.
func (m *Pipes) Listen(_ context.Context, address string) (net.Listener, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.at == nil {
		m.at = map[string]*pipeListener{}
	}
	l := &pipeListener{m: m, address: address, conns: make(chan net.Conn), done: make(chan struct{})}
	m.at[address] = l
	return l, nil
}

// Dial implements peer.Network.
func (m *Pipes) Dial(ctx context.Context, address string) (net.Conn, error) {
	m.mu.Lock()
	l := m.at[address]
	m.mu.Unlock()

	if l == nil {
		return nil, errors.New("connection refused")
	}

	client, server := net.Pipe()
	select {
	case l.conns <- server:
		return client, nil
	case <-l.done:
		return nil, errors.New("connection refused")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

type pipeListener struct {
	m       *Pipes
	address string
	conns   chan net.Conn
	done    chan struct{}
	once    sync.Once
}

type pipeAddr string

func (a pipeAddr) Network() string { return "pipe" }
func (a pipeAddr) String() string  { return string(a) }

func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.done:
		return nil, net.ErrClosed
	}
}

func (l *pipeListener) Close() error {
	l.once.Do(func() {
		close(l.done)
		l.m.mu.Lock()
		defer l.m.mu.Unlock()
		if l.m.at[l.address] == l {
			delete(l.m.at, l.address)
		}
	})
	return nil
}

func (l *pipeListener) Addr() net.Addr { return pipeAddr(l.address) }
