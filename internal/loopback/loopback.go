// Package loopback reserves loopback ports for tests and benchmarks whose servers must keep an
// address across a restart, or cannot choose a port themselves.
package loopback

import (
	"errors"
	"fmt"
	"net/netip"

	"golang.org/x/sys/unix"
)

// AnyPort is the listen address that asks the kernel for a free loopback port.
const AnyPort = "127.0.0.1:0"

// Port is a reserved TCP port.
//
// A port that is merely found to be free can be taken by any process before it is used. A Port holds
// a socket that is bound with SO_REUSEADDR but does not listen. Linux never assigns such a port to
// another socket, yet lets a server bind it explicitly with SO_REUSEADDR, which Go always sets.
type Port struct {
	Address netip.AddrPort

	fd int
}

// Reserve reserves a port on 127.0.0.1 until Close is called.
func Reserve() (_ *Port, err error) {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, fmt.Errorf("reserve a port: %w", err)
	}
	defer func() {
		if err != nil {
			err = fmt.Errorf("reserve a port: %w", errors.Join(err, unix.Close(fd)))
		}
	}()

	// Bind to port 0, so that the kernel picks the port. The socket never listens, which leaves the
	// port available to the server.
	host := [4]byte{127, 0, 0, 1}
	if err := unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1); err != nil {
		return nil, err
	}
	if err := unix.Bind(fd, &unix.SockaddrInet4{Addr: host}); err != nil {
		return nil, err
	}
	bound, err := unix.Getsockname(fd)
	if err != nil {
		return nil, err
	}

	port := uint16(bound.(*unix.SockaddrInet4).Port)
	return &Port{Address: netip.AddrPortFrom(netip.AddrFrom4(host), port), fd: fd}, nil
}

// Close ends the reservation. It does not affect a server that listens on the port, and is idempotent.
func (p *Port) Close() {
	if p.fd >= 0 {
		_ = unix.Close(p.fd) // the socket has no data to lose
		p.fd = -1
	}
}
