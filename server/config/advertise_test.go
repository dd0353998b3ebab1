package config

import (
	"errors"
	"net/netip"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

// The advertised addresses follow from the listeners and the routes to other nodes.
func TestAdvertised(t *testing.T) {
	remoteRoute := route{to: "10.0.0.1:7441", from: netip.MustParseAddr("10.0.0.2"), remote: true}
	remoteRoute6 := route{to: "[fd00::1]:7441", from: netip.MustParseAddr("fd00::2"), remote: true}
	localRoute := route{to: "127.0.0.1:7451", from: netip.MustParseAddr("127.0.0.1")}
	primary := []netip.Addr{netip.MustParseAddr("fd00::5"), netip.MustParseAddr("192.168.1.5")}
	for name, c := range map[string]struct {
		cfg     Config
		routes  []route
		primary []netip.Addr
		want    Addresses
		err     string
	}{
		"loopback without peers": {want: Addresses{RPC: Off}, primary: primary},
		"loopback on one machine": {
			cfg: Config{Listen: "127.0.0.1:7440"}, routes: []route{localRoute}, primary: primary, want: Addresses{},
		},
		"loopback, remote peers": {routes: []route{localRoute, remoteRoute}, primary: primary,
			err: "peer-listen: loopback address 127.0.0.1 is unreachable from the node at 10.0.0.1:7441; " +
				"listen on an address such as 10.0.0.2"},
		"loopback gossip, remote peers": {
			cfg:    Config{PeerListen: "10.0.0.2:7441"},
			routes: []route{remoteRoute},
			err:    "gossip-listen: loopback address 127.0.0.1",
		},
		"loopback advertised, remote peers": {
			cfg:    Config{PeerListen: ":7441", PeerAdvertise: "localhost:7441", GossipListen: "10.0.0.2:7442"},
			routes: []route{remoteRoute},
			err:    "peer-listen: loopback address localhost",
		},
		"specific listen address": {
			cfg:     Config{PeerListen: "10.0.0.2:7441", GossipListen: "10.0.0.2:7442", Listen: "10.0.0.2:7440"},
			routes:  []route{remoteRoute},
			primary: primary,
			want:    Addresses{},
		},
		"gRPC for this machine only": {
			cfg:    Config{PeerListen: "10.0.0.2:7441", GossipListen: "10.0.0.2:7442", Listen: "127.0.0.1:7440"},
			routes: []route{remoteRoute},
			want:   Addresses{RPC: Off},
		},
		"wildcard uses the route's source": {
			cfg:     Config{PeerListen: "0.0.0.0:7441", GossipListen: "[::]:7442", Listen: ":7440"},
			routes:  []route{localRoute, remoteRoute},
			primary: primary,
			want:    Addresses{"10.0.0.2:0", "10.0.0.2:0", "10.0.0.2:0"},
		},
		"IPv4 wildcard with an IPv6 route": {
			cfg:     Config{PeerListen: "[::]:7441", GossipListen: "0.0.0.0:7442"},
			routes:  []route{remoteRoute6},
			primary: primary,
			want:    Addresses{"[fd00::2]:0", "192.168.1.5:0", Off},
		},
		"wildcard without peers": {
			cfg:     Config{PeerListen: "0.0.0.0:7441", GossipListen: "0.0.0.0:7442"},
			primary: primary,
			want:    Addresses{"192.168.1.5:0", "192.168.1.5:0", Off},
		},
		"wildcard, local peers": {
			cfg:     Config{PeerListen: "0.0.0.0:7441", GossipListen: "0.0.0.0:7442"},
			routes:  []route{localRoute},
			primary: primary,
			want:    Addresses{"127.0.0.1:0", "127.0.0.1:0", Off},
		},
		"wildcard without a primary address": {
			cfg: Config{PeerListen: "0.0.0.0:7441", GossipListen: "10.0.0.2:7442"},
			err: "peer-listen: cannot choose an address to advertise for wildcard 0.0.0.0:7441; set peer-advertise",
		},
		"explicit addresses": {
			cfg: Config{
				PeerListen: ":7441", PeerAdvertise: "gpu-7:17441",
				GossipListen: "0.0.0.0:7442", GossipAdvertise: "203.0.113.7:0", Listen: ":7440",
			},
			routes: []route{remoteRoute},
			want:   Addresses{"gpu-7:17441", "203.0.113.7:0", "gpu-7:0"},
		},
		"gRPC behind another address": {
			cfg: Config{
				PeerListen: "10.0.0.2:7441", GossipListen: "10.0.0.2:7442",
				Listen: "127.0.0.1:7440", Advertise: "gpu-7.example:443",
			},
			routes: []route{remoteRoute},
			want:   Addresses{RPC: "gpu-7.example:443"},
		},
	} {
		cfg := c.cfg.WithDefaults()
		got, err := cfg.chooseAddresses(c.routes, c.primary)
		if c.err != "" {
			if !errors.Is(err, paging.ErrInvalid) || !strings.Contains(err.Error(), c.err) {
				t.Errorf("%s: %v, want %q", name, err, c.err)
			}
			continue
		}
		if err != nil || got != c.want {
			t.Errorf("%s: %+v, %v, want %+v", name, got, err, c.want)
		}
	}
}

func TestRoutes(t *testing.T) {
	got := routesTo(t.Context(), []string{"127.0.0.1:7441", "[::1]:7441", "no port"})
	if len(got) == 0 || !got[0].from.IsLoopback() || got[0].remote || got[0].to != "127.0.0.1:7441" {
		t.Errorf("got routes %+v, want a local loopback route to 127.0.0.1:7441 first", got)
	}

	for _, primary := range machineAddresses(t.Context()) {
		if primary.IsLoopback() || primary.IsUnspecified() {
			t.Errorf("got machine address %v, want a routable one", primary)
		}
		got := routesTo(t.Context(), []string{netip.AddrPortFrom(primary, 7441).String()})
		if len(got) != 1 || got[0].remote {
			t.Errorf("routes to the machine's own address: got %+v, want one local route", got)
		}
	}
}

func TestResolveHost(t *testing.T) {
	for addr, want := range map[string]string{
		"localhost:7441": "127.0.0.1:7441",
		"0.0.0.0:7441":   "0.0.0.0:7441",
		":7441":          ":7441",
		"[::1]:7441":     "[::1]:7441",
		Off:              Off,
	} {
		if got := resolveHost(t.Context(), addr); got != want {
			t.Errorf("%s: %s, want %s", addr, got, want)
		}
	}
}
