// Package purge applies purges to a node's tiers. A purge invalidates all cached pages of the
// selected namespaces by raising their generation, a number that each page is stored with.
//
// In a cluster, the directory holds the list of purges. Every node also saves the list to disk, so
// that after a restart purged pages stay invalid while its directory replica catches up. On a
// standalone node, the saved list is the only copy. If a restore or a recovery drops a purge from the
// directory, the nodes that have saved it reinstate it. See paging.PurgeList for generations, and
// package tier for the removal of pages.
package purge

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	mathrand "math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/objectstore"
	"github.com/kvtier/kvtier/tier"
)

const (
	pollInterval     = 100 * time.Millisecond
	retryDelay       = 5 * time.Second // after a failed save or proposal
	reinstateTimeout = 5 * time.Second

	// A starting node asks a few peers for purges that it has missed, and waits this long for them.
	startupPeers   = 3
	startupTimeout = time.Second
	confirmTimeout = 5 * time.Second // if the peers must consult a quorum
)

// Config holds the dependencies of a Manager.
type Config struct {
	Hierarchy *tier.Hierarchy
	Saved     paging.PurgeList             // the list that was saved last
	Save      func(paging.PurgeList) error // durably replaces the saved list
	Logger    *slog.Logger

	ObjectStore *objectstore.Store // nil if there is none
	IdleDir     string             // see config.Config.IdleDir

	// Applied is called with the latest generation after each change of the list.
	Applied func(generation uint64)
	// SessionsErased returns the generation up to which the session store has been erased, and why
	// that is failing, if it is. It is only called on a cluster member.
	SessionsErased func() (generation uint64, err error)

	// Cluster returns the node's cluster, or nil while it has none.
	Cluster func() *cluster.Node
}

// Manager applies purges to one node. It is safe for concurrent use.
type Manager struct {
	cfg Config

	saveMu sync.Mutex // serializes changes to the list; acquired before mu

	mu      sync.Mutex
	list    paging.PurgeList
	saveErr error // the error from saving list, or nil if it is saved
	idleErr error // why the latest purge did not reach the idle directory
}

// New returns a Manager, and applies the saved purges to a Hierarchy that has no pages yet. On a
// cluster member, the caller must run Follow.
func New(cfg Config) *Manager {
	cfg.Hierarchy.SetPurges(cfg.Saved)
	return &Manager{cfg: cfg, list: cfg.Saved}
}

// Purge records a purge and returns its generation. When it returns, this node no longer serves
// the purged pages.
//
// It returns paging.ErrNoSpace if the list is full, and paging.ErrUnavailable if there is no quorum.
// In the latter case, the purge may still take effect.
func (m *Manager) Purge(ctx context.Context, s paging.Selector, requester string) (generation uint64, err error) {
	if node := m.cfg.Cluster(); node != nil {
		return m.propose(ctx, node, s, requester)
	}

	// On a standalone node the saved list is the only record, so the purge takes effect only after
	// it has been saved.
	m.saveMu.Lock()
	defer m.saveMu.Unlock()

	list, err := m.List().With(s, time.Now().UnixMilli())
	if err != nil {
		return 0, err
	}
	list[len(list)-1].Standalone = true
	if err := m.cfg.Save(list); err != nil {
		return 0, fmt.Errorf("record the purge: %w: %w", err, paging.ErrIO)
	}

	m.cfg.Logger.Info("purge requested", "selector", s.String(), "requester", requester)
	m.cfg.Hierarchy.SetPurges(list)
	m.cfg.Applied(list.Latest())
	m.setList(list, nil)

	// A failure here must not keep the purge from the object store, so Status reports it.
	err = m.purgeIdleDir(list[len(list)-1])
	m.mu.Lock()
	defer m.mu.Unlock()
	m.idleErr = err
	return list.Latest(), nil
}

// propose commits a purge to the cluster's directory, applies it locally and returns its
// generation.
func (m *Manager) propose(
	ctx context.Context,
	node *cluster.Node,
	s paging.Selector,
	requester string,
) (uint64, error) {
	// Choose the request ID here, so that the command can be recognized in the local replica.
	var id dirstate.RequestID
	_, _ = rand.Read(id[:]) // never fails

	// The directory's clock can lag after an outage. The wall clock keeps this purge above one that
	// the directory has lost and a returning node still knows.
	command := purgeCommand(&kvtierv1.PurgeNamespaces{
		Selector: dirstate.EncodeSelector(s), Requester: requester, Generation: uint64(time.Now().UnixMilli()),
	})
	command.RequestId = id[:]
	result, err := node.Directory().Propose(ctx, command)

	switch {
	case err != nil:
		return 0, fmt.Errorf("record the purge: %w", err)
	case result == dirstate.Full:
		return 0, paging.ErrTooManyPurges
	case result != dirstate.OK:
		return 0, fmt.Errorf("the directory refused the purge: %v: %w", result, paging.ErrInvalid)
	}

	// The leader chose the generation, so read it from the replica once that has applied the command.
	for {
		var applied bool
		var list paging.PurgeList
		node.Directory().Read(func(s *dirstate.State) { applied, list = s.HasApplied(id), s.Purges() })
		if applied {
			m.merge(list)
			return list.Latest(), nil
		}

		select {
		case <-ctx.Done():
			return 0, fmt.Errorf("the purge is recorded, but this node's replica is behind; "+
				"see kvtier purge --status: %w", paging.ErrUnavailable)
		case <-time.After(pollInterval / 10):
		}
	}
}

func purgeCommand(c *kvtierv1.PurgeNamespaces) *kvtierv1.DirectoryCommand {
	return &kvtierv1.DirectoryCommand{Command: &kvtierv1.DirectoryCommand_PurgeNamespaces{PurgeNamespaces: c}}
}

// CatchUp fetches from a few peers the purges that this node missed while it was down. Otherwise
// the node would serve purged pages until its replica has caught up. It gives up after
// startupTimeout.
func (m *Manager) CatchUp(ctx context.Context, node *cluster.Node) {
	m.askPeers(ctx, node, false /* confirmQuorum */)
}

// FollowPeers polls peers for purges until the node's own replica has caught up, or ctx ends. It closes
// current once this node is known to have every purge that was committed before the call.
func (m *Manager) FollowPeers(ctx context.Context, node *cluster.Node, current chan<- struct{}) {
	for confirmed := false; m.cfg.Cluster() == nil || !node.CaughtUp(); {
		if m.askPeers(ctx, node, !confirmed) && !confirmed {
			confirmed = true
			close(current)
		}

		select {
		case <-ctx.Done():
			return
		case <-time.After(pollInterval):
		}
	}
}

// askPeers applies the purges of a few random peers, and reports whether any has responded.
func (m *Manager) askPeers(ctx context.Context, node *cluster.Node, confirmQuorum bool) bool {
	timeout := startupTimeout
	if confirmQuorum {
		timeout = confirmTimeout
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	// Apply each response as it arrives. Merging loses no purge, so their order does not matter.
	var queries sync.WaitGroup
	var responded atomic.Bool
	peers, queried := node.Members().View().Nodes, 0
	for _, i := range mathrand.Perm(len(peers)) {
		peer := peers[i]
		if !peer.Seen || peer.ID == node.Self() || queried == startupPeers {
			continue
		}

		queried++
		queries.Go(func() {
			req := &kvtierv1.GetLocalPurgesRequest{ConfirmQuorum: confirmQuorum}
			resp, err := node.Peer(peer.ID).GetLocalPurges(ctx, req)
			if err != nil {
				return
			}
			if list, err := dirstate.DecodePurges(resp.GetPurges()); err == nil {
				m.merge(list)
				responded.Store(true)
			}
		})
	}
	queries.Wait()
	return responded.Load()
}

// ApplyCommitted applies every purge that the cluster has committed before the call. It returns
// paging.ErrUnavailable without a quorum, or if this node's replica is behind.
func (m *Manager) ApplyCommitted(ctx context.Context) error {
	node := m.cfg.Cluster()
	if node == nil || !node.CaughtUp() {
		return fmt.Errorf("the directory replica has not caught up yet: %w", paging.ErrUnavailable)
	}
	if err := node.Directory().Barrier(ctx); err != nil {
		return err
	}

	var list paging.PurgeList
	node.Directory().Read(func(s *dirstate.State) { list = s.Purges() })
	m.merge(list)
	return nil
}

// Follow keeps this node's list of purges equal to the directory's, until ctx ends.
func (m *Manager) Follow(ctx context.Context, node *cluster.Node) {
	for delay := pollInterval; ; {
		select {
		case <-ctx.Done():
			return
		case <-time.After(delay):
		}

		delay = pollInterval
		if err := m.reconcile(ctx, node); err != nil {
			delay = retryDelay
		}
	}
}

// reconcile applies the directory's purges here, and reinstates there those that it has lost.
func (m *Manager) reconcile(ctx context.Context, node *cluster.Node) error {
	// CaughtUp comes first, so that it cannot refer to a later state than the list.
	caughtUp := node.CaughtUp()
	var recorded paging.PurgeList
	var alone bool
	node.Directory().Read(func(s *dirstate.State) { recorded, alone = s.Purges(), len(s.AllNodes()) == 1 })

	// A standalone node takes its purges into a cluster only if it founds that cluster.
	m.saveMu.Lock()
	known := m.List()
	if caughtUp && !alone {
		known = known.WithoutStandalone()
	}
	err := m.applyLocked(recorded.Merge(known))
	m.saveMu.Unlock()

	// A replica that is still replaying its log lacks purges that the directory has not lost. One
	// that merely lags does too, but reinstating a purge that is in force has no effect.
	if !caughtUp || slices.Equal(recorded, known) {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, reinstateTimeout)
	defer cancel()
	for _, p := range known {
		if recorded.Includes(p) {
			continue
		}
		_, proposeErr := node.Directory().Propose(ctx, purgeCommand(&kvtierv1.PurgeNamespaces{
			Selector: dirstate.EncodeSelector(p.Selector), Generation: p.Generation, AdoptedAs: p.AdoptedAs,
			Reinstated: true,
		}))
		if proposeErr != nil {
			return proposeErr
		}
	}
	return err
}

// merge applies and saves the purges of list that this node lacks.
func (m *Manager) merge(list paging.PurgeList) {
	m.saveMu.Lock()
	defer m.saveMu.Unlock()
	_ = m.applyLocked(list.Merge(m.List())) // Status reports the error, and Follow retries
}

// Adopt applies the purges of the object store that this node lacks. Follow passes them on to the cluster.
func (m *Manager) Adopt(purges paging.PurgeList) {
	m.saveMu.Lock()
	defer m.saveMu.Unlock()
	_ = m.applyLocked(m.List().Merge(purges)) // Status reports the error, and the next call retries
}

// List returns the purges that this node has applied.
func (m *Manager) List() paging.PurgeList {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.list
}

// IsSaved reports whether the purges that this node has applied would survive a restart.
func (m *Manager) IsSaved() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.saveErr == nil
}

// applyLocked applies and saves list if it differs from the current one, and retries an earlier
// save that failed. saveMu must be held.
func (m *Manager) applyLocked(list paging.PurgeList) error {
	m.mu.Lock()
	current, saved := m.list, m.saveErr == nil
	m.mu.Unlock()

	if saved && slices.Equal(list, current) {
		return nil
	}

	// Invalidate the pages before saving, so that a slow or full disk cannot delay the purge.
	m.cfg.Hierarchy.SetPurges(list)
	m.cfg.Applied(list.Latest())
	err := m.cfg.Save(list)
	if err != nil {
		m.cfg.Logger.Error("failed to save the list of purges; will retry", "error", err)
	}
	m.setList(list, err)
	return err
}

// setList records the list that the tiers have applied, along with the result of saving it.
func (m *Manager) setList(list paging.PurgeList, saveErr error) {
	m.cfg.Logger.Info("applied purges", "generation", list.Latest())

	m.mu.Lock()
	m.list, m.saveErr = list, saveErr
	m.mu.Unlock()
	m.cfg.ObjectStore.Wake()
}

// Status returns the purges that this node has applied, and its progress.
func (m *Manager) Status() (paging.PurgeList, *kvtierv1.NodePurgeStatus) {
	m.mu.Lock()
	list, saveErr, idleErr := m.list, m.saveErr, m.idleErr
	m.mu.Unlock()

	progress := m.cfg.Hierarchy.PurgeProgress()
	status := &kvtierv1.NodePurgeStatus{
		Generation:   list.Latest(),
		Erasing:      progress.Dropping || len(progress.ErasingDisks) > 0,
		OfflineDisks: progress.OfflineDisks,
	}
	if m.cfg.Cluster() != nil {
		switch erased, err := m.cfg.SessionsErased(); {
		case erased >= list.Latest():
		case err != nil:
			status.Error = "cannot erase the session store: " + err.Error()
		default:
			status.Erasing = true
		}
	}
	if saveErr != nil {
		status.Error = "cannot save the list of purges: " + saveErr.Error()
	}
	m.cfg.ObjectStore.AddPurgeProgress(status)

	var warning string
	switch dir := m.cfg.IdleDir; {
	case errors.Is(idleErr, paging.ErrUnavailable):
		warning = "another node is using the disks of " + dir + "; purge that node too"
	case errors.Is(idleErr, errNoIdleData):
		warning = "found no data in " + dir + "; if this node has had disks, mount that directory and purge again"
	case idleErr != nil:
		status.Error = fmt.Sprintf("cannot purge the disks of %s: %v; repair that and purge again", dir, idleErr)
	}
	if warning != "" {
		status.Warning = strings.TrimPrefix(status.GetWarning()+"; "+warning, "; ")
	}
	return list, status
}
