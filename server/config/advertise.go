package config

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/kvtier/kvtier/server/datadir"
)

// This file chooses the addresses that a node advertises to other nodes and to clients.
//
// An explicit advertise setting always wins, and a listener on a specific host advertises that
// host. A wildcard listener, such as 0.0.0.0, needs a concrete address, which is taken from the
// kernel's routes to the known nodes or else from the machine's own addresses.

// Addresses holds the host:port addresses that a node advertises. Port 0 means the listener's port,
// and an empty string means the listener's own address.
type Addresses struct {
	Peer   string
	Gossip string
	RPC    string // Off if gRPC is not advertised
}

// route is how this machine reaches a node.
type route struct {
	to     string     // the node's host:port
	from   netip.Addr // local source address
	remote bool       // the node is on another machine
}

// chooseAddresses picks the addresses to advertise, given the routes to known nodes and the
// machine's primary addresses. It returns paging.ErrInvalid if an address is ambiguous or
// unreachable for those nodes.
func (c *Config) chooseAddresses(routes []route, primary []netip.Addr) (Addresses, error) {
	var p problems
	peerHost, peer := c.chooseAddress(&p, "peer", c.PeerListen, c.PeerAdvertise, "", routes, primary)
	gossipHost, gossip := c.chooseAddress(&p, "gossip", c.GossipListen, c.GossipAdvertise, peerHost, routes, primary)

	// A loopback address is useless once any known node is on another machine.
	for _, r := range routes {
		if !r.remote {
			continue
		}
		for _, x := range [...]struct{ name, host string }{{"peer", peerHost}, {"gossip", gossipHost}} {
			if isLoopbackHost(x.host) {
				p.add(x.name+"-listen", "loopback address %s is unreachable from the node at %s; "+
					"listen on an address such as %s, or set %s-advertise", x.host, r.to, r.from, x.name)
			}
		}
		break // one remote node is enough for the message
	}
	return Addresses{peer, gossip, c.chooseRPCAddress(peerHost)}, errors.Join(p...)
}

// chooseAddress returns the advertised host of the listener called name, and its value for
// Addresses. A wildcard listener advertises the host in preferred if it accepts connections on that
// address. Errors are added to p.
func (c *Config) chooseAddress(
	p *problems,
	name, listen, advertise, preferred string,
	routes []route,
	primary []netip.Addr,
) (host, advertised string) {
	if advertise != "" {
		return hostOf(advertise), advertise
	}

	host = hostOf(listen)
	if !isWildcard(host) {
		return host, ""
	}

	// A wildcard cannot be advertised, so substitute a concrete address.
	if ip, err := netip.ParseAddr(preferred); err != nil || !wildcardAccepts(host, ip) {
		ip = sourceAddress(host, routes, primary)
		if !ip.IsValid() {
			p.add(name+"-listen", "cannot choose an address to advertise for wildcard %s; set %s-advertise",
				listen, name)
			return "", ""
		}
		preferred = ip.String()
	}
	return preferred, net.JoinHostPort(preferred, "0")
}

// chooseRPCAddress returns the gRPC address to advertise. A loopback listener is not advertised to
// other machines.
func (c *Config) chooseRPCAddress(peerHost string) string {
	switch host := hostOf(c.Listen); {
	case c.Listen == Off:
		return Off
	case c.Advertise != "":
		return c.Advertise
	case isWildcard(host):
		return net.JoinHostPort(peerHost, "0")
	case isLoopbackHost(host) && !isLoopbackHost(peerHost):
		return Off
	}
	return ""
}

// sourceAddress picks a concrete address for a wildcard listener. In order of preference it is the
// source of a route to another machine, loopback if all known nodes are local, or a primary
// address.
func sourceAddress(listen string, routes []route, primary []netip.Addr) netip.Addr {
	var loopback netip.Addr
	for _, r := range routes {
		switch {
		case !wildcardAccepts(listen, r.from):
		case !r.from.IsLoopback():
			return r.from
		case !loopback.IsValid():
			loopback = r.from
		}
	}

	i := slices.IndexFunc(primary, func(ip netip.Addr) bool { return wildcardAccepts(listen, ip) })
	if i >= 0 && !loopback.IsValid() {
		return primary[i]
	}
	return loopback
}

// hostOf returns the host of a host:port address.
func hostOf(addr string) string {
	host, _, _ := net.SplitHostPort(addr) // checked by Validate
	return host
}

// isWildcard reports whether a listen host means all addresses.
func isWildcard(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "" || (err == nil && ip.IsUnspecified())
}

// isLoopbackHost reports whether host always refers to the local machine.
func isLoopbackHost(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || (err == nil && ip.IsLoopback())
}

// wildcardAccepts reports whether a wildcard listener accepts connections to ip.
func wildcardAccepts(listen string, ip netip.Addr) bool { return listen != "0.0.0.0" || ip.Is4() }

// resolveTimeout limits DNS lookups.
const resolveTimeout = time.Second

// routesTo returns the route to each of the given addresses. It omits addresses that do not resolve
// or have no route.
func routesTo(ctx context.Context, nodes []string) (out []route) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()

	for _, node := range nodes {
		// Connecting a UDP socket selects a route without sending anything.
		conn, err := new(net.Dialer).DialContext(ctx, "udp", node)
		if err != nil {
			continue
		}
		from := addrOf(conn.LocalAddr())
		to := addrOf(conn.RemoteAddr())
		_ = conn.Close()
		out = append(out, route{to: node, from: from, remote: !from.IsLoopback() && from != to})
	}
	return out
}

// addrOf returns the IP address of a UDP endpoint.
func addrOf(a net.Addr) netip.Addr { return a.(*net.UDPAddr).AddrPort().Addr().Unmap() }

// machineAddresses returns the machine's primary IPv4 and IPv6 addresses: the source of the default
// route if it is private, or else the only global address, if there is exactly one.
func machineAddresses(ctx context.Context) (primary []netip.Addr) {
	all, _ := net.InterfaceAddrs() // on error there are no candidates

	// These addresses are reserved for documentation, so they follow the default route.
	for _, probe := range [...]string{"198.51.100.1:9", "[2001:db8::1]:9"} {
		if r := routesTo(ctx, []string{probe}); len(r) > 0 && r[0].from.IsPrivate() {
			primary = append(primary, r[0].from)
			continue
		}

		wantIPv4 := probe[0] != '['
		var candidates []netip.Addr
		for _, a := range all {
			p, err := netip.ParsePrefix(a.String())
			if err == nil && p.Addr().IsGlobalUnicast() && p.Addr().Is4() == wantIPv4 {
				candidates = append(candidates, p.Addr())
			}
		}

		if len(candidates) == 1 {
			primary = append(primary, candidates[0])
		}
	}
	return primary
}

// ResolveAddresses chooses addresses to advertise that are reachable from the join addresses, from
// the peers in record and from the addresses in others. record may be nil.
func (c *Config) ResolveAddresses(
	ctx context.Context,
	record *datadir.ClusterRecord,
	others ...string,
) (Addresses, error) {
	nodes := slices.Concat(others, c.Seeds())
	if record != nil {
		nodes = append(nodes, record.Peers...)
	}
	resolved := *c
	for _, addr := range []*string{&resolved.PeerListen, &resolved.GossipListen, &resolved.Listen} {
		*addr = resolveHost(ctx, *addr)
	}
	return resolved.chooseAddresses(routesTo(ctx, nodes), machineAddresses(ctx))
}

// AwaitsDNS reports whether the node has join addresses, but no route to any of them yet.
func (c *Config) AwaitsDNS(ctx context.Context) bool {
	return c.Join != "" && len(routesTo(ctx, c.Seeds())) == 0
}

// resolveHost replaces the host name in addr with its IP address, because a machine's own name
// often maps to loopback. An unresolvable name is left for the listener to reject.
func resolveHost(ctx context.Context, addr string) string {
	host, port, err := net.SplitHostPort(addr)
	if err != nil || host == "" {
		return addr
	}

	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()

	ips, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
	if err != nil || len(ips) == 0 {
		return addr
	}

	// Prefer IPv4, like net.Listen.
	slices.SortStableFunc(ips, func(a, b netip.Addr) int { return a.BitLen() - b.BitLen() })
	return net.JoinHostPort(ips[0].Unmap().String(), port)
}

// Advertised returns the peer, gossip and gRPC addresses that the node would advertise, with their
// ports filled in. An address that would not be advertised is "".
func (c Config) Advertised(ctx context.Context) (peer, gossip, rpc string, err error) {
	c = c.WithDefaults()
	record, err := datadir.ReadCluster(c.Dir)
	if err != nil || (record == nil && !c.WantsCluster()) {
		return "", "", "", err
	}

	a, err := c.ResolveAddresses(ctx, record)
	if err != nil {
		return "", "", "", err
	}

	// withPort expands the shorthands that Addresses allows.
	withPort := func(advertised, listen string) string {
		switch host, port, _ := net.SplitHostPort(advertised); {
		case advertised == "":
			return listen
		case advertised == Off:
			return ""
		case port == "0":
			_, port, _ = net.SplitHostPort(listen)
			return net.JoinHostPort(host, port)
		}
		return advertised
	}
	return withPort(a.Peer, c.PeerListen), withPort(a.Gossip, c.GossipListen), withPort(a.RPC, c.Listen), nil
}
