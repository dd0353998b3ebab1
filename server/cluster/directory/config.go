package directory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster/directory/raftstore"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/datadir"
)

// Peers provides the directory with connections and membership. It must be safe for concurrent use.
type Peers interface {
	// Accept returns the next incoming Raft connection, or an error once ctx ends.
	Accept(ctx context.Context) (net.Conn, error)
	// Dial opens a Raft connection to a node's current address.
	Dial(ctx context.Context, node ids.NodeID) (net.Conn, error)
	// Forward calls ProposeAsLeader on the leader.
	Forward(ctx context.Context, leader ids.NodeID, command []byte) (dirstate.Result, error)
	// ReplicaStatus calls ReplicaStatus on another node.
	ReplicaStatus(ctx context.Context, node ids.NodeID, confirmQuorum bool) (*ReplicaStatus, error)
	// Members returns the nodes known to gossip, including this one, and this node's links to them.
	Members() []topology.Member
}

// Config configures a Directory. Zero values select the defaults.
type Config struct {
	ID        ids.NodeID
	Dir       string // log and snapshots; created if it does not exist
	Peers     Peers
	Bootstrap bool  // create a new cluster if Dir is empty
	MaxClaims int64 // limit on claims (block locations); the default is config.DefaultMaxClaims

	// OpenStores opens Raft's storage. The default keeps it in files under Dir.
	OpenStores func(dir string) (*raftstore.Stores, error)
	// Quarantine moves damaged storage aside and returns where it is kept. OpenStores must then
	// return empty storage. The default is datadir.Quarantine.
	Quarantine func(dir string) (kept string, err error)
	// Clock is the local wall clock. The default is time.Now.
	Clock func() time.Time
	// StoreAccess reports whether this node can use the object store. A leader that cannot use it transfers the leadership.
	StoreAccess func() kvtierv1.ObjectStoreAccess

	// ElectionTimeout is Raft's heartbeat and election timeout. Failover takes about twice as long.
	// It is raised while elections keep failing.
	ElectionTimeout time.Duration
	// StallTimeout is how long a log write or a commit may take before the replica stops
	// exchanging Raft messages. The default is eight election timeouts, and at least 2 s.
	StallTimeout time.Duration
	// OpenTimeout is how long Open waits for the disk to respond. The default is 1 minute. Open as a whole
	// takes minutes in a large cluster.
	OpenTimeout time.Duration
	// ReplaceAfter is how long a voter must be unreachable before it is replaced. The default is
	// 10 s.
	ReplaceAfter time.Duration

	Logger *slog.Logger // nil disables logging

	// For tests.
	snapshotBytes int64 // overrides the snapshotBytes constant
}

// withDefaults validates c and fills in the defaults.
func (c Config) withDefaults() (Config, error) {
	var problems []error
	if c.ID == (ids.NodeID{}) {
		problems = append(problems, errors.New("no ID"))
	}
	if c.Dir == "" && c.OpenStores == nil {
		problems = append(problems, errors.New("no Dir"))
	}
	if c.Peers == nil {
		problems = append(problems, errors.New("no Peers"))
	}

	if c.MaxClaims < 0 || c.ElectionTimeout < 0 || c.StallTimeout < 0 || c.OpenTimeout < 0 || c.ReplaceAfter < 0 {
		problems = append(problems, errors.New("a limit or timeout is negative"))
	}
	if len(problems) > 0 {
		return c, fmt.Errorf("directory: %w: %w", paging.ErrInvalid, errors.Join(problems...))
	}

	c.MaxClaims = cmp.Or(c.MaxClaims, config.DefaultMaxClaims)
	c.ElectionTimeout = cmp.Or(c.ElectionTimeout, config.DefaultElectionTimeout)
	c.StallTimeout = cmp.Or(c.StallTimeout, 8*max(c.ElectionTimeout, config.DefaultElectionTimeout))
	c.OpenTimeout = cmp.Or(c.OpenTimeout, time.Minute)
	c.ReplaceAfter = cmp.Or(c.ReplaceAfter, 10*time.Second)
	c.snapshotBytes = cmp.Or(c.snapshotBytes, snapshotBytes)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}

	if c.Clock == nil {
		c.Clock = time.Now
	}
	if c.StoreAccess == nil {
		c.StoreAccess = func() (unspecified kvtierv1.ObjectStoreAccess) { return unspecified }
	}
	if c.Quarantine == nil {
		c.Quarantine = datadir.Quarantine
	}
	return c, nil
}

// Raft tuning. Pipelining is off because of hashicorp/raft#612, where a follower that rejects one
// append stays behind until the leader restarts. Batching makes up for it: BatchApplyCh alone gives
// 14 times the throughput.
const (
	maxAppendEntries      = 512
	rpcsInFlight          = 1
	rpcTimeout            = 5 * time.Second
	connPoolSize          = 2
	snapshotCheckInterval = 5 * time.Second
	// An idle leader announces its commit index after one or two of these intervals, so a claim is
	// visible everywhere within about 25 ms.
	commitTimeout = 10 * time.Millisecond
)

// raftConfig returns the hashicorp/raft configuration of replica self.
func (c *Config) raftConfig(self replicaID) *raft.Config {
	rc := raft.DefaultConfig()
	rc.LocalID = self.raftID()
	rc.HeartbeatTimeout = c.ElectionTimeout
	rc.ElectionTimeout = c.ElectionTimeout
	rc.LeaderLeaseTimeout = c.ElectionTimeout * 4 / 5
	rc.CommitTimeout = commitTimeout
	rc.MaxAppendEntries = maxAppendEntries
	rc.BatchApplyCh = true
	rc.ShutdownOnRemove = false
	rc.TrailingLogs = trailingLogs
	rc.SnapshotThreshold = snapshotEntries
	rc.SnapshotInterval = snapshotCheckInterval
	rc.NoLegacyTelemetry = true
	rc.Logger = hclog.New(&hclog.LoggerOptions{Level: hclog.Error, Output: newLogWriter(c.Logger), DisableTime: true})
	return rc
}
