package peer

import (
	"context"
	"fmt"
	"net"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/paging"
)

// Network abstracts TCP so that tests can run clusters in memory. Implementations must be safe for
// concurrent use.
type Network interface {
	// Listen is like net.Listen.
	Listen(ctx context.Context, address string) (net.Listener, error)
	// Dial connects to an address that MuxConfig.Resolve returned.
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// congestionControl is the TCP congestion control algorithm. Many hosts default to BBR, which
// reaches only two thirds of CUBIC's throughput on uncongested data center links.
const congestionControl = "cubic"

// TCP is the production Network. The zero value allows only loopback addresses.
type TCP struct {
	allowRemote bool // allow non-loopback addresses
}

// Listen implements Network.
func (n *TCP) Listen(ctx context.Context, address string) (net.Listener, error) {
	lc := net.ListenConfig{Control: n.configureSocket}
	return lc.Listen(ctx, "tcp", address)
}

// Dial implements Network.
func (n *TCP) Dial(ctx context.Context, address string) (net.Conn, error) {
	d := net.Dialer{Control: n.configureSocket}
	return d.DialContext(ctx, "tcp", address)
}

// configureSocket enforces the loopback restriction and sets the congestion control algorithm. It
// runs after name resolution, so the loopback check sees the real address.
func (n *TCP) configureSocket(_, address string, c syscall.RawConn) error {
	if host, _, err := net.SplitHostPort(address); !n.allowRemote && (err != nil || !net.ParseIP(host).IsLoopback()) {
		return fmt.Errorf("%s is not a loopback address and TLS is not configured: %w", address, paging.ErrDenied)
	}

	return c.Control(func(fd uintptr) {
		// This needs CAP_NET_ADMIN unless the system allows the algorithm. The socket works either
		// way.
		_ = unix.SetsockoptString(int(fd), unix.IPPROTO_TCP, unix.TCP_CONGESTION, congestionControl)
	})
}
