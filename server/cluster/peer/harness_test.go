package peer

import (
	"crypto/x509"
	"fmt"
	"io"
	"sync"
	"testing"
	"time"

	"go.uber.org/goleak"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// cluster is a set of in-process nodes.
type cluster struct {
	t   *testing.T
	net Network             // nil means TCP
	ca  *peertest.Authority // nil means no TLS

	mu    sync.Mutex
	addrs map[ids.NodeID]string
}

// forEachNetwork runs a test over in-memory pipes, loopback TCP and TLS.
func forEachNetwork(t *testing.T, test func(t *testing.T, c *cluster)) {
	t.Run("memory", func(t *testing.T) { test(t, newCluster(t, new(peertest.Pipes))) })
	t.Run("tcp", func(t *testing.T) { test(t, newCluster(t, nil)) })
	t.Run("tls", func(t *testing.T) {
		c := newCluster(t, nil)
		c.ca = peertest.NewAuthority(t)
		test(t, c)
	})
}

func newCluster(t *testing.T, network Network) *cluster {
	return &cluster{t: t, net: network, addrs: map[ids.NodeID]string{}}
}

func (c *cluster) resolve(id ids.NodeID) (string, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	a, ok := c.addrs[id]
	return a, ok
}

func (c *cluster) setAddress(id ids.NodeID, address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.addrs[id] = address
}

// node is one member of a test cluster.
type node struct {
	id  ids.NodeID
	mux *Mux
}

// muxConfig returns the peer port settings of a node in this cluster.
func (c *cluster) muxConfig(id ids.NodeID) MuxConfig {
	cfg := MuxConfig{
		ID:               id,
		Cluster:          "test",
		Listen:           "127.0.0.1:0",
		Resolve:          c.resolve,
		Network:          c.net,
		HandshakeTimeout: 10 * time.Second,
	}

	if c.ca != nil {
		cfg.TLS = issueTLS(c.ca, NodeName(id), nil)
	}
	if c.net != nil {
		cfg.Listen = fmt.Sprintf("10.0.0.%d:7441", id[0])
	}
	return cfg
}

// addNode starts a node that accepts control connections and discards their data. The node is closed
// when the test ends. configure may be nil.
func (c *cluster) addNode(id byte, configure func(*MuxConfig)) *node {
	c.t.Helper()
	cfg := c.muxConfig(ids.NodeID{id})
	if configure != nil {
		configure(&cfg)
	}

	mux, err := OpenMux(cfg)
	if err != nil {
		c.t.Fatal(err)
	}

	c.t.Cleanup(func() {
		if err := mux.Close(); err != nil {
			c.t.Error(err)
		}
	})

	mux.Handle(Control, func(conn *Conn) { _, _ = io.Copy(io.Discard, conn) })
	c.setAddress(cfg.ID, mux.Addr().String())
	return &node{id: cfg.ID, mux: mux}
}

// issueTLS returns the TLS settings of a node whose certificate has the given DNS name.
func issueTLS(ca *peertest.Authority, name string, configure func(*x509.Certificate)) *TLS {
	return &TLS{Certificate: ca.Issue(name, configure), Roots: ca.Roots}
}
