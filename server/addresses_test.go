package server_test

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/config"
)

// hasLine reports whether one of the lines contains all the parts.
func hasLine(lines []string, parts ...string) bool {
	return slices.ContainsFunc(lines, func(line string) bool {
		return !slices.ContainsFunc(parts, func(part string) bool { return !strings.Contains(line, part) })
	})
}

// Node c joins a and b with an address that does not lead to it, and then restarts with the right one.
func TestWrongAdvertisedAddressIsNamed(t *testing.T) {
	testutil.SkipIfShort(t)
	t.Parallel()
	fixed := func(address string) func(a, b testNode) string { return func(_, _ testNode) string { return address } }
	nothing, otherPeer := fixed("127.0.0.1:1"), func(_, b testNode) string { return b.PeerAddr() }
	otherGossip := func(_, b testNode) string { return b.GossipAddr() }
	for name, tc := range map[string]struct {
		address       func(a, b testNode) string
		isGossip, tls bool
		cause         string
	}{
		"nothing":         {address: nothing, cause: "a cannot connect"},
		"unknown name":    {address: fixed("c.invalid:7441"), cause: "a cannot connect"},
		"prober":          {address: func(a, _ testNode) string { return a.PeerAddr() }, cause: "a reaches itself"},
		"other node":      {address: otherPeer, cause: "a reaches node"},
		"other node, TLS": {address: otherPeer, cause: "a reaches node", tls: true},
		"other protocol":  {address: otherGossip, cause: "a cannot connect"},
		"gossip, nothing": {address: nothing, isGossip: true},
		"gossip, other":   {address: otherGossip, isGossip: true, tls: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ca, key := newTestCA(t, "c"), filepath.Join(t.TempDir(), "gossip.key")
			if err := os.WriteFile(key, []byte(auth.NewGossipKey()), 0o600); err != nil {
				t.Fatal(err)
			}
			configure := func(name, join string) config.Config {
				cfg := clusterConfig(t, join)
				if cfg.Name = name; tc.tls {
					cfg.TLS, cfg.GossipKey = tlsFiles(t), key
					ca.writeNodeFiles(cfg.TLS, name)
				}
				return cfg
			}
			a := startNode(t, configure("a", ""))
			b := startNode(t, configure("b", a.PeerAddr()))

			right := configure("c", a.PeerAddr())
			wrong, address, setting := right, tc.address(a, b), "set peer-advertise on c"
			if tc.isGossip {
				wrong.GossipAdvertise, setting = address, "set gossip-advertise on c"
			} else {
				wrong.PeerAdvertise = address
			}
			c := startNode(t, wrong)

			first, last := a.adminClient(t), c.adminClient(t)
			var problems []string
			testutil.Eventually(t, "c names its address first", func() bool {
				problems = slices.DeleteFunc(must(last.Status(t.Context())).GetProblems(),
					func(p string) bool { return strings.HasPrefix(p, "tls: the certificate expires") })
				return hasLine(problems[:min(1, len(problems))], address+" does not lead to c", tc.cause, setting)
			})
			if hasLine(problems, "cluster recover") || hasLine(problems, "does not lead to a") {
				t.Errorf("misleading problems: %q", problems)
			}
			testutil.Eventually(t, "health names the address", func() bool {
				health := must(first.Health(t.Context()))
				return !health.GetHealthy() && hasLine(health.GetProblems(), address+" does not lead to c", setting)
			})

			if err := c.Stop(); err != nil {
				t.Fatal(err)
			}
			startNode(t, right)
			testutil.Eventually(t, "the cluster is healthy", func() bool {
				health := must(first.Health(t.Context()))
				return health.GetHealthy() && health.GetReadyNodes() == 3
			})
		})
	}
}

// Two founders with one address could not tell their reservations apart.
func TestNodeWithAWrongAddressCreatesNoCluster(t *testing.T) {
	t.Parallel()
	other := startNode(t, clusterConfig(t, "127.0.0.1:1"))
	cfg := clusterConfig(t, other.PeerAddr())
	cfg.PeerAdvertise = other.PeerAddr()
	founder := startNode(t, cfg).adminClient(t)

	_, err := founder.InitCluster(t.Context(), admin.InitOptions{Expect: 2})
	if !errors.Is(err, paging.ErrUnavailable) ||
		!hasLine([]string{err.Error()}, other.PeerAddr(), "set peer-advertise") {
		t.Fatalf("InitCluster() = %v, want it to name the address and the setting", err)
	}
	if status := must(founder.Status(t.Context())); status.GetState() != "joining" ||
		!hasLine(status.GetProblems(), other.PeerAddr(), "set peer-advertise") {
		t.Errorf("state %s with problems %q, want joining with the address", status.GetState(), status.GetProblems())
	}
}
