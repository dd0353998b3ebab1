package auth

import (
	"net"
	"net/netip"
	"net/url"

	"github.com/prometheus/procfs"
)

// LoopbackUser returns the user that opened a TCP connection from this machine. ok is false if the
// connection is not on loopback, or its other end is not in the kernel's socket table.
func LoopbackUser(c net.Conn) (uid uint32, ok bool) {
	server, isTCP := c.LocalAddr().(*net.TCPAddr)
	client, _ := c.RemoteAddr().(*net.TCPAddr)
	if !isTCP || !client.IP.IsLoopback() {
		return 0, false
	}
	proc, err := procfs.NewDefaultFS()
	if err != nil {
		return 0, false
	}

	// A listing can omit a socket while others are closing, so each table is read twice.
	//nolint:staticcheck // deprecated as slow for large tables, but this runs once per local connection
	for _, list := range []func() (procfs.NetTCP, error){proc.NetTCP, proc.NetTCP6, proc.NetTCP, proc.NetTCP6} {
		sockets, _ := list() // a kernel without IPv6 has no such table
		for _, s := range sockets {
			fromClient := s.LocalPort == uint64(client.Port) && s.LocalAddr.Equal(client.IP)
			toServer := s.RemPort == uint64(server.Port) && s.RemAddr.Equal(server.IP)

			// A socket that its process has closed has no inode, and is listed as root's.
			if fromClient && toServer && s.Inode != 0 {
				return uint32(s.UID), true
			}
		}
	}
	return 0, false
}

// isLoopbackHost reports whether a Host header names this machine without the help of DNS.
func isLoopbackHost(header string) bool {
	host := (&url.URL{Host: header}).Hostname()
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || (err == nil && ip.IsLoopback())
}

// needsDNS reports whether a Host header holds a name that its owner could point at any address.
func needsDNS(header string) bool {
	host := (&url.URL{Host: header}).Hostname()
	_, err := netip.ParseAddr(host)
	return err != nil && host != "localhost"
}
