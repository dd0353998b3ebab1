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
	mu        sync.Mutex
	listeners map[string]*pipeListener // by address
}

// Listen implements peer.Network.
func (p *Pipes) Listen(_ context.Context, address string) (net.Listener, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.listeners == nil {
		p.listeners = map[string]*pipeListener{}
	}
	l := &pipeListener{network: p, address: address, conns: make(chan net.Conn), done: make(chan struct{})}
	p.listeners[address] = l
	return l, nil
}

// Dial implements peer.Network.
func (p *Pipes) Dial(ctx context.Context, address string) (net.Conn, error) {
	p.mu.Lock()
	l := p.listeners[address]
	p.mu.Unlock()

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

// pipeListener is a net.Listener that receives the server end of each pipe from Dial.
type pipeListener struct {
	network *Pipes
	address string
	conns   chan net.Conn
	done    chan struct{}
	once    sync.Once
}

// pipeAddr is the net.Addr of a pipeListener.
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
		l.network.mu.Lock()
		defer l.network.mu.Unlock()
		if l.network.listeners[l.address] == l {
			delete(l.network.listeners, l.address)
		}
	})
	return nil
}

func (l *pipeListener) Addr() net.Addr { return pipeAddr(l.address) }
