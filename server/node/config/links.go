package config

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"runtime"
	"slices"
)

// DefaultPeerConnections returns the most connections that a node opens to one peer if PeerConnections
// is 0. Each has a single reader, which cannot saturate a fast link alone but can keep a core busy.
func DefaultPeerConnections() int { return min(max(runtime.GOMAXPROCS(0)/2, 2), MaxPeerConnections) }

// interfaceAddress is an IP address of a network interface of this machine.
type interfaceAddress struct {
	name string
	ip   netip.Addr
}

// LinkAddresses returns the local IP addresses that PeerLinks selects. It returns paging.ErrInvalid if an
// item selects none.
func (c *Config) LinkAddresses() ([]netip.Addr, error) {
	if len(c.PeerLinks) == 0 {
		return nil, nil
	}

	interfaces, err := net.Interfaces()
	if err != nil {
		return nil, fmt.Errorf("peer-links: %w", err)
	}

	var local []interfaceAddress
	for _, i := range interfaces {
		addresses, err := i.Addrs()
		if err != nil {
			return nil, fmt.Errorf("peer-links: %w", err)
		}
		for _, a := range addresses {
			if prefix, err := netip.ParsePrefix(a.String()); err == nil && !prefix.Addr().IsLinkLocalUnicast() {
				local = append(local, interfaceAddress{i.Name, prefix.Addr()})
			}
		}
	}
	return selectLinks(c.PeerLinks, local)
}

// PageAddresses returns the local IP addresses that carry pages: those of LinkAddresses, or else that of
// PeerListen. It returns none if that is a wildcard or a name.
func (c *Config) PageAddresses() ([]netip.Addr, error) {
	if ip, _ := netip.ParseAddr(hostOf(c.PeerListen)); len(c.PeerLinks) == 0 && ip.IsValid() && !ip.IsUnspecified() {
		return []netip.Addr{ip}, nil
	}
	return c.LinkAddresses()
}

// selectLinks resolves items, each of which is an IP address, a subnet or the name of an interface. A name
// stands for the interface's first address.
func selectLinks(items []string, local []interfaceAddress) (links []netip.Addr, _ error) {
	var p problems
	for _, item := range items {
		subnet, _ := netip.ParsePrefix(item) // the zero values match nothing
		ip, _ := netip.ParseAddr(item)
		found := false
		candidates := local
		if ip.IsLoopback() { // all of 127.0.0.0/8 is local, though an interface lists only one address
			candidates = []interfaceAddress{{ip: ip}}
		}

		for _, a := range candidates {
			if a.ip == ip || subnet.Contains(a.ip) || (a.name == item && !found) {
				found = true
				if !slices.Contains(links, a.ip) {
					links = append(links, a.ip)
				}
			}
		}
		if !found {
			p.add("peer-links", "%q matches no address of this machine; want an interface, IP address or subnet", item)
		}
	}

	if len(links) > MaxPeerLinks {
		p.add("peer-links", "%d addresses, at most %d", len(links), MaxPeerLinks)
	}
	return links, errors.Join(p...)
}
