package directory

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/fs"
	"github.com/hashicorp/raft-wal/metadb"
	"github.com/hashicorp/raft-wal/types"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// Peers is what the directory needs of the rest of the node: connections and
// what gossip knows. Its methods are safe for concurrent use.
type Peers interface {
	// Accept returns the next connection of another replica. It ends with an
	// error when ctx does.
	Accept(ctx context.Context) (net.Conn, error)
	// Dial connects to the replica of a node, wherever it is now.
	Dial(ctx context.Context, node placement.NodeID) (net.Conn, error)
	// Forward gives a command to another node's Propose and returns its answer.
	Forward(ctx context.Context, leader placement.NodeID, command []byte) (Result, error)
	// Members are the nodes that gossip sees at present, this one included.
	Members() []placement.Member
}

// Config of a Directory. Zero values mean the documented default.
type Config struct {
	ID        placement.NodeID
	Dir       string // log and snapshots; created if it does not exist
	Peers     Peers
	Bootstrap bool  // this node is the first voter of a new cluster, if Dir is empty
	MaxClaims int64 // claim budget; 0: 16 M (about 800 MiB)

	// OpenStores opens Raft's storage. The default keeps it in files under Dir.
	OpenStores func(dir string) (*Stores, error)
	// Clock is this node's, which the time of the commands that it commits follows; see clock.
	// nil: time.Now.
	Clock func() time.Time

	// Heartbeat is the time without a heartbeat after which a follower stands for
	// election, and the election timeout. 0: 250 ms: a dead leader is replaced in
	// about twice that.
	Heartbeat time.Duration
	// StallAfter is the time after which a call of the log store, or a commit, that
	// has not ended makes a leader step aside. 0: 2 s.
	StallAfter time.Duration
	// OpenWithin is how long Open waits for the disk: the log is opened and the last
	// snapshot is read in it. 0: 1 min, enough for a full directory on a slow disk.
	OpenWithin time.Duration
	// ReplaceAfter is the time a voter must be out of sight before another node
	// takes its vote. 0: 10 s.
	ReplaceAfter time.Duration

	Logger *slog.Logger // state changes only; nil: none

	// For tests.
	snapshotBytes int64 // 0: the constant
}

// DefaultMaxClaims is the claim budget where none is configured: about 800 MiB.
const DefaultMaxClaims = 16 << 20

func (c Config) withDefaults() (Config, error) {
	var problems []error
	if c.ID == (placement.NodeID{}) {
		problems = append(problems, errors.New("no ID"))
	}
	if c.Dir == "" && c.OpenStores == nil {
		problems = append(problems, errors.New("no Dir"))
	}
	if c.Peers == nil {
		problems = append(problems, errors.New("no Peers"))
	}
	if c.MaxClaims < 0 || c.Heartbeat < 0 || c.StallAfter < 0 || c.OpenWithin < 0 || c.ReplaceAfter < 0 {
		problems = append(problems, errors.New("a bound or time is negative"))
	}
	if len(problems) > 0 {
		return c, fmt.Errorf("directory: %w: %w", paging.ErrInvalid, errors.Join(problems...))
	}
	if c.MaxClaims == 0 {
		c.MaxClaims = DefaultMaxClaims
	}
	if c.Heartbeat == 0 {
		c.Heartbeat = 250 * time.Millisecond
	}
	if c.StallAfter == 0 {
		c.StallAfter = 2 * time.Second
	}
	if c.OpenWithin == 0 {
		c.OpenWithin = time.Minute
	}
	if c.ReplaceAfter == 0 {
		c.ReplaceAfter = 10 * time.Second
	}
	if c.snapshotBytes == 0 {
		c.snapshotBytes = snapshotBytes
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Clock == nil {
		c.Clock = time.Now
	}
	if c.OpenStores == nil {
		c.OpenStores = openStores
	}
	return c, nil
}

// stores are where Raft keeps its log, its term and its snapshots.
type Stores struct {
	Log       raft.LogStore
	Stable    raft.StableStore
	Snapshots raft.SnapshotStore
	Close     func() error
}

// retainedSnapshots is the number of snapshots kept: the last, and the one
// before it in case the last cannot be read.
const retainedSnapshots = 2

func openStores(dir string) (*Stores, error) { return openStoresOn(fs.New(), dir) }

func openStoresOn(files types.VFS, dir string) (*Stores, error) {
	if err := os.MkdirAll(filepath.Join(dir, "log"), 0o700); err != nil {
		return nil, fmt.Errorf("directory log: %w", err)
	}
	// The log does not close the store of its metadata, which is locked: a replica
	// that is restarted in one process would wait for it for ever.
	meta := &metadb.BoltMetaDB{}
	at := filepath.Join(dir, "log")
	segments := openSegments(at, files)
	if err := segments.mend(meta); err != nil {
		return nil, errors.Join(fmt.Errorf("directory log in %s: %w", dir, err), meta.Close())
	}
	log, err := wal.Open(at, wal.WithMetaStore(meta), wal.WithSegmentFiler(segments),
		wal.WithLogger(hclog.NewNullLogger())) // it returns what it logs
	if err != nil {
		return nil, errors.Join(fmt.Errorf("directory log in %s: %w", dir, err), meta.Close())
	}
	done := func() error { return errors.Join(log.Close(), meta.Close()) }
	snapshots, err := raft.NewFileSnapshotStoreWithLogger(dir, retainedSnapshots, hclog.NewNullLogger())
	if err != nil {
		return nil, errors.Join(fmt.Errorf("directory snapshots in %s: %w", dir, err), done())
	}
	return &Stores{Log: log, Stable: log, Snapshots: snapshots, Close: done}, nil
}

// Raft's own limits. BatchApplyCh is worth 14 times as many entries a second.
// RPCs are not pipelined: with an unbuffered pipeline a follower that refuses one
// append can stay behind until the leader restarts (hashicorp/raft#612), and
// batches of entries make up for it.
const (
	maxAppendEntries = 512
	rpcsInFlight     = 1
	rpcTimeout       = 5 * time.Second
	connPool         = 2
	trailingLogs     = 4096
	snapshotEntries  = 16384
	snapshotEvery    = 5 * time.Second // at least between two looks whether one is due
	// An entry is a few bytes or 4,096 claims, so bytes are bound too: what was applied
	// since the last snapshot makes another due, and half as much stays behind it for
	// replicas that were away. The log comes to about twice this, and what is written
	// while a snapshot is.
	snapshotBytes = 256 << 20
	// A follower learns that an entry is committed with the next message, which an
	// idle leader sends after one to two of these: a claim is seen everywhere within
	// about 25 ms.
	commitTimeout = 10 * time.Millisecond
)

func (c *Config) raft() *raft.Config {
	rc := raft.DefaultConfig()
	rc.LocalID = serverID(c.ID)
	rc.HeartbeatTimeout = c.Heartbeat
	rc.ElectionTimeout = c.Heartbeat
	rc.LeaderLeaseTimeout = c.Heartbeat * 4 / 5
	rc.CommitTimeout = commitTimeout
	rc.MaxAppendEntries = maxAppendEntries
	rc.BatchApplyCh = true
	rc.ShutdownOnRemove = false
	rc.TrailingLogs = trailingLogs
	rc.SnapshotThreshold = snapshotEntries
	rc.SnapshotInterval = snapshotEvery
	rc.NoLegacyTelemetry = true
	rc.Logger = hclog.New(&hclog.LoggerOptions{Level: hclog.Error, Output: newLogWriter(c.Logger), DisableTime: true})
	return rc
}

func serverID(id placement.NodeID) raft.ServerID { return raft.ServerID(id.String()) }

func nodeOf(id raft.ServerID) (placement.NodeID, error) { return placement.ParseNodeID(string(id)) }
