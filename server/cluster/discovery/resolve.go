package discovery

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// resolveTimeout limits DNS lookups.
const resolveTimeout = 2 * time.Second

// Resolver expands host names into all of their addresses. The zero value uses the system's DNS.
type Resolver struct {
	// PreferIPv6 selects the family to use for a name that has both. Both families are assumed to
	// list the same nodes, which may listen on only one of them.
	PreferIPv6 bool
	// Lookup replaces net.DefaultResolver.LookupNetIP.
	Lookup func(ctx context.Context, network, host string) ([]netip.Addr, error)
}

// Resolve returns the distinct ip:port addresses of a list of host:port addresses. If some names do
// not resolve, it returns the other addresses and paging.ErrUnavailable.
func (r Resolver) Resolve(ctx context.Context, addresses []string) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()

	found := make([][]string, len(addresses))
	errs := make([]error, len(addresses))
	var lookups sync.WaitGroup
	for i, address := range addresses {
		lookups.Go(func() { found[i], errs[i] = r.resolve(ctx, address) })
	}
	lookups.Wait()

	all := slices.Concat(found...)
	slices.Sort(all)
	return slices.Compact(all), errors.Join(errs...)
}

// resolve expands one host:port address. It returns the addresses of the preferred IP family, or of
// the other family if there are none.
func (r Resolver) resolve(ctx context.Context, address string) (found []string, _ error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", err, paging.ErrInvalid)
	}

	// An IP literal needs no lookup.
	if _, err := netip.ParseAddr(host); err == nil {
		return []string{address}, nil
	}

	lookup := r.Lookup
	if lookup == nil {
		lookup = net.DefaultResolver.LookupNetIP
	}
	ips, err := lookup(ctx, "ip", host)
	if err != nil {
		return nil, fmt.Errorf("resolve %s: %w: %w", address, paging.ErrUnavailable, err)
	}

	preferred := func(ip netip.Addr) bool { return ip.Unmap().Is6() == r.PreferIPv6 }
	hasPreferred := slices.ContainsFunc(ips, preferred)
	for _, ip := range ips {
		if preferred(ip) || !hasPreferred {
			found = append(found, net.JoinHostPort(ip.Unmap().String(), port))
		}
	}
	return found, nil
}
