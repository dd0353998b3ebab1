package workload

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tools/harness"
)

// Timing of the engine that appends during a migration.
const (
	AppendInterval = 5 * time.Millisecond
	appendMargin   = 100 * time.Millisecond // time spent appending before and after the migration
	MigrateTimeout = 2 * time.Minute
)

const (
	voterBytes          = 64 << 20 // each tier of the node that only votes
	sessionStagingBytes = 8 << 20  // of each engine
)

// SessionCluster is a cluster in which sessions migrate between two nodes. A third only votes.
type SessionCluster struct {
	Testbed
	Tier client.Tier // destination of migrations; TierNone means RAM
	// EqualNodes gives the third node the tiers of the others, so that it takes its share in a
	// rebalance or a drain. It still has no engine.
	EqualNodes bool

	// Set by Open.
	Nodes   [2]*client.Client
	Admin   *admin.Client
	nodeIDs [2]string
}

// Open starts two nodes with the given configuration and a third voter, and connects the
// clients. model names the namespace that they register.
func (c *SessionCluster) Open(
	ctx context.Context,
	dir string,
	node harness.NodeConfig,
	model string,
	pageBytes int64,
) error {
	hasHBM := node.HBM > 0
	seedAddr := ""
	for i := range 3 {
		// A node that only votes gets small tiers.
		if i == 2 && !c.EqualNodes {
			node.RAM = voterBytes
			node.NVMe = voterBytes
			node.HBM = 0
		}

		args := append([]string{"--http-listen", "off", "--flush-after", "24h"}, harness.MemberArgs(i, seedAddr)...)
		if err := c.StartDaemon(ctx, node, filepath.Join(dir, harness.NodeName(i)), args); err != nil {
			return err
		}
		if i == 0 {
			seedAddr = c.Daemons[0].ReadyField("peers")
		}
	}

	// Connect an engine to each of the two data nodes, and wait until their RAM is allocated so
	// that allocation is not part of a measurement.
	for i := range c.Nodes {
		var err error
		cfg := client.Config{
			Socket:       c.Daemons[i].Socket(),
			Engine:       "bench",
			StagingBytes: sessionStagingBytes,
			DevicePool:   hasHBM,
		}
		if c.Nodes[i], err = OpenClient(ctx, cfg); err != nil {
			return err
		}

		if err := c.Register(ctx, model, pageBytes, c.Nodes[i]); err != nil {
			return err
		}
		if err := harness.AwaitRAMAllocated(ctx, c.Daemons[i].Socket()); err != nil {
			return err
		}
	}

	var err error
	if c.Admin, err = admin.Open(client.Config{Socket: c.Daemons[2].Socket()}); err != nil {
		return err
	}
	return c.awaitNodes(ctx)
}

// awaitNodes waits until all three nodes are up and voting.
func (c *SessionCluster) awaitNodes(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, ConvergeTimeout)
	defer cancel()

	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()

	for {
		// Errors are retried, because the cluster may still be forming. Record the node IDs on the
		// way, since a session names its owner by ID.
		nodes, err := c.Admin.Nodes(ctx)
		nodesUp := 0
		for _, n := range nodes {
			if n.State == "up" {
				nodesUp++
			}
			for i := range c.nodeIDs {
				if n.Name == harness.NodeName(i) {
					c.nodeIDs[i] = string(n.Node)
				}
			}
		}

		status, statusErr := c.Admin.Status(ctx)
		if err == nil && statusErr == nil && nodesUp == 3 && status.Cluster.Voters == 3 {
			return nil
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("%d of 3 nodes are in the directory: %w", nodesUp, errors.Join(err, statusErr, ctx.Err()))
		}
	}
}

// Close closes the clients and stops the nodes, also after Open has failed.
func (c *SessionCluster) Close(ctx context.Context) (err error) {
	if c.Admin != nil {
		err = c.Admin.Close()
	}
	for _, engine := range c.Nodes {
		if engine != nil {
			err = errors.Join(err, engine.Close())
		}
	}
	return errors.Join(err, c.StopDaemons(ctx))
}

// WriteBlocks stores blocks on a node. first is the position of hashes[0] in its chain.
func (c *SessionCluster) WriteBlocks(ctx context.Context, node int, first int, hashes []paging.BlockHash) error {
	outcomes, err := c.Nodes[node].WriteBlocks(
		ctx,
		client.ReserveRequest{
			Namespace: c.Namespace, Hashes: hashes, FirstBlock: first, Timeout: ReserveTimeout,
			Local: true, // the callers check that this node has them
		},
		client.CommitOptions{},
		func(row, part int, dst []byte) error {
			c.Content.Fill(dst, c.PageID(hashes[row], part))
			return nil
		},
	)
	if err != nil {
		return err
	}

	for i, o := range outcomes {
		if o != client.OutcomeCommitted && o != client.OutcomeExists {
			return fmt.Errorf("block %d: %v: %w", first+i, o, paging.ErrNoSpace)
		}
	}
	return nil
}

// Migrate migrates a session and waits for completion.
func (c *SessionCluster) Migrate(ctx context.Context, session string, to int) (*kvtierv1.MigrationProgress, error) {
	ctx, cancel := context.WithTimeout(ctx, MigrateTimeout)
	defer cancel()

	progress, err := c.Admin.MigrateSession(
		ctx,
		client.MigrateRequest{Session: session, To: harness.NodeName(to), Tier: c.Tier},
		nil,
	)
	if err != nil {
		return nil, err
	}

	if progress.GetState() != "done" {
		return nil, fmt.Errorf("session %s did not migrate: %+v: %w", session, progress, paging.ErrUnavailable)
	}
	return progress, nil
}

// SessionWriter appends to a session and follows it across migrations.
type SessionWriter struct {
	Cluster      *SessionCluster
	Name         string
	FirstBlockID uint64 // the session's blocks have consecutive trace IDs from here
	Source, Node int    // indexes of the original and current node
	Hashes       []paging.BlockHash

	session *client.Session
}

// CreateSession stores the given number of blocks on the current node and opens a session with
// them.
func (w *SessionWriter) CreateSession(ctx context.Context, blocks int) (err error) {
	w.Source = w.Node
	for i := range blocks {
		w.Hashes = append(w.Hashes, TraceBlock(w.FirstBlockID+uint64(i)))
	}

	if err := w.Cluster.WriteBlocks(ctx, w.Node, 0, w.Hashes); err != nil {
		return err
	}
	if w.session, err = w.Cluster.Nodes[w.Node].OpenSession(ctx,
		client.SessionOptions{Name: w.Name, Namespace: w.Cluster.Namespace}); err != nil {
		return err
	}

	if err := w.session.Append(0, w.Hashes); err != nil {
		return err
	}
	return w.session.Wait(ctx)
}

// Close closes the handle of the session, which stays on its node.
func (w *SessionWriter) Close() {
	if w.session != nil {
		w.session.Close()
	}
}

// AppendUntil appends a block every AppendInterval and returns the longest gap between appends. It
// stops appendMargin after migrated becomes true, or after appendMargin if migrated is nil.
func (w *SessionWriter) AppendUntil(ctx context.Context, migrated *atomic.Bool) (longestGap time.Duration, err error) {
	tick := time.NewTicker(AppendInterval)
	defer tick.Stop()

	lastAppend := time.Now()
	end := lastAppend.Add(appendMargin)
	for waiting := migrated != nil; waiting || time.Now().Before(end); {
		// Keep appending for a margin after the migration, so that the switch to the new owner is
		// included in the gaps.
		if waiting && migrated.Load() {
			waiting = false
			end = time.Now().Add(appendMargin)
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return longestGap, ctx.Err()
		}

		if err := w.appendBlock(ctx); err != nil {
			return longestGap, err
		}
		longestGap = max(longestGap, time.Since(lastAppend))
		lastAppend = time.Now()
	}
	return longestGap, nil
}

// appendBlock writes and appends one block, switching nodes if the session has migrated.
func (w *SessionWriter) appendBlock(ctx context.Context) error {
	position := len(w.Hashes)
	hash := TraceBlock(w.FirstBlockID + uint64(position))
	w.Hashes = append(w.Hashes, hash)

	// Store the block before appending it, as an engine does.
	if err := w.Cluster.WriteBlocks(ctx, w.Node, position, w.Hashes[position:]); err != nil {
		return err
	}

	err := w.session.Append(uint64(position), w.Hashes[position:])
	if err == nil {
		err = w.session.Wait(ctx)
	}
	if !errors.Is(err, paging.ErrMoved) {
		return err
	}

	// Reopen the session on the new owner and resend the blocks that it lacks.
	if w.Node, err = w.awaitNewOwner(ctx); err != nil {
		return err
	}

	w.session.Close()
	if w.session, err = w.Cluster.Nodes[w.Node].OpenSession(ctx,
		client.SessionOptions{Name: w.Name, Namespace: w.Cluster.Namespace}); err != nil {
		return err
	}

	// The new owner may already have every block, including the one that was just appended.
	from := int(w.session.Info().Blocks)
	if from > position {
		return nil
	}
	if err := w.Cluster.WriteBlocks(ctx, w.Node, from, w.Hashes[from:]); err != nil {
		return err
	}
	if err := w.session.Append(uint64(from), w.Hashes[from:]); err != nil {
		return err
	}
	return w.session.Wait(ctx)
}

// awaitNewOwner polls the session until another node owns it, and returns that node.
func (w *SessionWriter) awaitNewOwner(ctx context.Context) (int, error) {
	for {
		sessions, _, err := w.Cluster.Nodes[w.Node].Sessions(ctx, client.SessionFilter{})
		if err != nil {
			return 0, fmt.Errorf("wait for the new owner of session %s: %w", w.Name, err)
		}
		for _, s := range sessions {
			if owner := slices.Index(
				w.Cluster.nodeIDs[:],
				string(s.Owner),
			); s.Session == w.Name && owner >= 0 &&
				owner != w.Node {
				return owner, nil
			}
		}
		time.Sleep(time.Millisecond)
	}
}
