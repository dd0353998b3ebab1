package transport

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/rdma"
	"github.com/kvtier/kvtier/server/config"
)

// Config configures a Transport. Zero values select the defaults.
type Config struct {
	Mux    *peer.Mux     // the peer port; required unless Store is the only source
	Source Source        // provides the pages that this node serves; required with Mux
	Store  *StoreCarrier // optional; see StoreID
	RDMA   rdma.Network  // nil means that all pages use TCP

	PeerBytes  int64 // bytes in flight from one peer; default 64 MiB, or 16 MiB per connection if more
	TotalBytes int64 // bytes in flight from all peers; default 4 times the default PeerBytes
	ServeBytes int64 // bytes pinned for peers; same default as TotalBytes
	// BulkConns is the number of bulk connections, which carry page data, that a busy peer gets. They are
	// divided among its links, rounding up. The default is config.DefaultPeerConnections.
	BulkConns int

	// IOTimeout limits a write of up to 1 MiB, and reading the rest of a started frame. The default
	// is 5 s.
	IOTimeout time.Duration
	// StallTimeout is how long a peer with outstanding requests may stay silent. A longer timeout
	// than the default does not slow down heartbeats and pings, so nodes need not agree on it.
	StallTimeout time.Duration
	// IdleTimeout is how long an unused connection stays open. The default is 1 minute.
	IdleTimeout time.Duration

	Logger *slog.Logger // nil disables logging
}

// Fixed limits.
const (
	maxOpenRequests   = 64               // open requests per bulk connection
	maxServeTime      = 2 * time.Minute  // per request
	maxLoadTime       = 10 * time.Minute // per Fetch of a load
	maxPeers          = 256
	maxProbes         = 4 // concurrent reconnection attempts
	peerIdleTimeout   = 5 * time.Minute
	maxSourcesPerPage = 64                                              // a source is a node that serves pages
	maxRetries        = config.MaxPeerConnections + config.MaxPeerLinks // per page: each connection may be stale
	maxFetchPages     = paging.MaxCallPages
)

// withDefaults validates c and fills in its zero fields.
func (c Config) withDefaults() (Config, error) {
	var problems []error
	if c.Mux == nil && c.Store == nil {
		problems = append(problems, errors.New("config field Mux is nil"))
	}
	if c.Source == nil && c.Mux != nil {
		problems = append(problems, errors.New("config field Source is nil"))
	}
	if c.PeerBytes < 0 || c.TotalBytes < 0 || c.ServeBytes < 0 || c.BulkConns < 0 ||
		c.IOTimeout < 0 || c.StallTimeout < 0 || c.IdleTimeout < 0 {
		problems = append(problems, errors.New("a limit or timeout is negative"))
	}

	if len(problems) > 0 {
		return c, fmt.Errorf("transport: %w: %w", paging.ErrInvalid, errors.Join(problems...))
	}

	// By default, allow two full requests per connection: a connection stays busy only if its next
	// request is sent before the current one ends.
	c.BulkConns = cmp.Or(c.BulkConns, config.DefaultPeerConnections())
	conns := c.BulkConns
	if c.Mux != nil {
		conns = max(conns, len(c.Mux.Links()))
	}
	defaultPeerBytes := max(64<<20, 2*maxBatchBytes*int64(conns))
	c.PeerBytes = cmp.Or(c.PeerBytes, defaultPeerBytes)
	c.TotalBytes = cmp.Or(c.TotalBytes, 4*defaultPeerBytes)
	c.ServeBytes = cmp.Or(c.ServeBytes, 4*defaultPeerBytes)

	c.IOTimeout = cmp.Or(c.IOTimeout, 5*time.Second)
	c.StallTimeout = cmp.Or(c.StallTimeout, config.DefaultPeerTimeout)
	c.IdleTimeout = cmp.Or(c.IdleTimeout, time.Minute)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	return c, nil
}

// heartbeatInterval is how often a source with open requests but no data sends a heartbeat.
func (c *Config) heartbeatInterval() time.Duration {
	return min(c.StallTimeout, config.DefaultPeerTimeout) / 4
}

// pingInterval is how often each peer is pinged.
func (c *Config) pingInterval() time.Duration {
	return min(c.StallTimeout, config.DefaultPeerTimeout) / 3
}

// probeInterval is how often Transport.probeLoop checks whether a peer must be pinged or redialed.
func (c *Config) probeInterval() time.Duration {
	return min(c.StallTimeout, config.DefaultPeerTimeout) / 6
}

// rdmaTimeout is how long RDMA may make no progress. It leaves a fetch time to continue over TCP.
func (c *Config) rdmaTimeout() time.Duration { return c.StallTimeout / 2 }
