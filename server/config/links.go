package config

import (
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/netip"
	"runtime"
	"slices"
	"strconv"
	"strings"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/tier"
)

// DefaultPeerConnections returns the most connections that a node opens to one peer if PeerConnections
// is 0. Each has a single reader, which cannot saturate a fast link alone but can keep a core busy.
func DefaultPeerConnections() int { return min(max(runtime.GOMAXPROCS(0)/2, 2), MaxPeerConnections) }

// BytesPerPeer returns tier.Config.BytesPerPeer. The largest value keeps a drive of 7 GB/s busy while a page
// takes 4 ms to reach the peer.
func (c *Config) BytesPerPeer() int64 {
	return min(max(int64(c.RAMBytes)/8192, tier.DefaultBytesPerPeer), 32<<20)
}

// LoadBufferBytes returns the size of tier.Config.LoadBuffers. It covers the peers' shares of each disk and of
// one GPU, the batches that exceed them, and a page of the largest size.
func (c *Config) LoadBufferBytes() int64 {
	sources := int64(len(c.DiskPaths()))
	if c.HBMBytes > 0 {
		sources++
	}
	return sources*(tier.PeerShares+1)*c.BytesPerPeer() + min(int64(c.RAMBytes)/16, 128<<20)
}

// InterfaceSpeed returns the bytes per second of a network interface, or 0 if it is down or does not
// report them. root is the root of the file system.
func InterfaceSpeed(root fs.FS, name string) int64 {
	text, _ := fs.ReadFile(root, "sys/class/net/"+name+"/speed")
	megabits, _ := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64)
	return max(megabits, 0) * 1e6 / 8
}

// LinkSpeed returns the total InterfaceSpeed of the interfaces that have PageAddresses, or 0 if it is unknown.
func (c *Config) LinkSpeed(root fs.FS) (bytesPerSecond int64) {
	addresses, _ := c.PageAddresses()
	local, _ := localAddresses()
	counted := map[string]bool{}
	for _, a := range local {
		if slices.Contains(addresses, a.ip) && !counted[a.name] {
			counted[a.name] = true
			bytesPerSecond += InterfaceSpeed(root, a.name)
		}
	}
	return bytesPerSecond
}

// deriveSpillBandwidth raises the default on fast links. It leaves most of them to fetches and to the engines.
func (c *Config) deriveSpillBandwidth(root fs.FS) {
	if c.Origins["spill-bandwidth"] == "" {
		c.SpillBandwidth = max(c.SpillBandwidth, units.Size(c.LinkSpeed(root)/8>>20<<20)) // in whole MiB
	}
}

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

	local, err := localAddresses()
	if err != nil {
		return nil, err
	}
	return selectLinks(c.PeerLinks, local)
}

// localAddresses returns the addresses of this machine, apart from link-local ones.
func localAddresses() ([]interfaceAddress, error) {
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
	return local, nil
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
