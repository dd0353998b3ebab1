// Package purge keeps a node's tiers in step with the list of purges.
//
// In a cluster, the directory holds the list. Every node also saves it, so that purged pages stay
// invalid after a restart, before the replica has caught up. On a standalone node, the saved list is
// the only one. See paging.PurgeList for generations, and package tier for the removal of pages.
package purge

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/tier"
)

const (
	pollInterval   = 100 * time.Millisecond
	saveRetryDelay = 5 * time.Second

	// A starting node asks a few peers for purges that it has missed, and waits this long for them.
	startupPeers   = 3
	startupTimeout = time.Second
)

// Config holds the dependencies of a Manager.
type Config struct {
	Hierarchy *tier.Hierarchy
	Saved     paging.PurgeList             // the list that was saved last
	Save      func(paging.PurgeList) error // durably replaces the saved list
	Logger    *slog.Logger

	// Cluster returns the node's cluster, or nil while it has none.
	Cluster func() *cluster.Node
}

// Manager applies purges to one node. It is safe for concurrent use.
type Manager struct {
	cfg Config

	saveMu sync.Mutex // orders the changes of the list; acquired before mu

	mu      sync.Mutex
	list    paging.PurgeList
	saveErr error // why list is not saved
}

// New returns a Manager, and applies the saved purges to a Hierarchy that has no pages yet. On a
// cluster member, the caller must run Follow.
func New(cfg Config) *Manager {
	cfg.Hierarchy.SetPurges(cfg.Saved)
	return &Manager{cfg: cfg, list: cfg.Saved}
}

// Purge records a purge and returns its generation. Pages on this node no longer hit afterwards.
//
// It returns paging.ErrNoSpace if the list is full, and paging.ErrUnavailable if there is no quorum.
// In the latter case, the purge may still take effect.
func (m *Manager) Purge(ctx context.Context, s paging.Selector, requester string) (generation uint64, err error) {
	if node := m.cfg.Cluster(); node != nil {
		return m.propose(ctx, node, s, requester)
	}

	m.saveMu.Lock()
	defer m.saveMu.Unlock()

	current, _ := m.Status()
	list, err := current.With(s, time.Now().UnixMilli())
	if err != nil {
		return 0, err
	}
	if err := m.cfg.Save(list); err != nil {
		return 0, fmt.Errorf("record the purge: %w: %w", err, paging.ErrIO)
	}

	m.cfg.Logger.Info("purge requested", "selector", s.String(), "requester", requester)
	m.setList(list, nil)
	return list.Latest(), nil
}

func (m *Manager) propose(
	ctx context.Context,
	node *cluster.Node,
	s paging.Selector,
	requester string,
) (uint64, error) {
	var id dirstate.RequestID
	_, _ = rand.Read(id[:]) // never fails
	result, err := node.Directory().Propose(ctx, &kvtierv1.DirectoryCommand{
		RequestId: id[:],
		Command: &kvtierv1.DirectoryCommand_PurgeNamespaces{
			PurgeNamespaces: &kvtierv1.PurgeNamespaces{Selector: dirstate.EncodeSelector(s), Requester: requester},
		},
	})

	switch {
	case err != nil:
		return 0, fmt.Errorf("record the purge: %w", err)
	case result == dirstate.Full:
		return 0, paging.ErrTooManyPurges
	case result != dirstate.OK:
		return 0, fmt.Errorf("the directory refused the purge: %v: %w", result, paging.ErrInvalid)
	}

	// The leader chose the generation, so read it from the replica once that has the command.
	for {
		var applied bool
		var list paging.PurgeList
		node.Directory().Read(func(s *dirstate.State) { applied, list = s.HasApplied(id), s.Purges() })
		if applied {
			m.adopt(list)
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

// CatchUp asks other nodes for purges that this node missed while it was down, so that it does not
// serve purged pages until its replica has caught up. It gives up after a second.
func (m *Manager) CatchUp(ctx context.Context, node *cluster.Node) {
	ctx, cancel := context.WithTimeout(ctx, startupTimeout)
	defer cancel()

	var queries sync.WaitGroup
	defer queries.Wait()

	queried := 0
	for _, peer := range node.Members().View().Nodes {
		if !peer.Seen || peer.ID == node.Self() || queried == startupPeers {
			continue
		}

		queried++
		queries.Go(func() {
			resp, err := node.Peer(peer.ID).GetLocalPurges(ctx, &kvtierv1.GetLocalPurgesRequest{})
			if err != nil {
				return
			}
			if list, err := dirstate.DecodePurges(resp.GetPurges()); err == nil {
				m.adopt(list)
			}
		})
	}
}

// Follow applies the directory's list until stop is closed.
func (m *Manager) Follow(stop <-chan struct{}) {
	for delay := pollInterval; ; {
		select {
		case <-stop:
			return
		case <-time.After(delay):
		}

		node := m.cfg.Cluster()
		if node == nil {
			continue
		}

		// A replica that is replaying its log shows old lists. Once it has caught up, an older list
		// means that a snapshot was restored, and all nodes must go back to it to share pages again.
		caughtUp := node.CaughtUp()
		m.saveMu.Lock()
		var list paging.PurgeList
		node.Directory().Read(func(s *dirstate.State) { list = s.Purges() })
		err := m.adoptLocked(list, caughtUp)
		m.saveMu.Unlock()

		delay = pollInterval
		if err != nil {
			delay = saveRetryDelay
		}
	}
}

// adopt applies and saves list if it is newer than the current one.
func (m *Manager) adopt(list paging.PurgeList) {
	m.saveMu.Lock()
	defer m.saveMu.Unlock()
	_ = m.adoptLocked(list, false) // Status reports the error, and Follow retries
}

// adoptLocked applies and saves list if it is new. saveMu must be held.
func (m *Manager) adoptLocked(list paging.PurgeList, evenIfOlder bool) error {
	m.mu.Lock()
	current, saved := m.list, m.saveErr == nil
	m.mu.Unlock()

	if list.Latest() < current.Latest() && !evenIfOlder {
		list = current
	}
	if saved && slices.Equal(list, current) {
		return nil
	}

	// Stop the hits first: a slow or full disk must not delay that.
	m.cfg.Hierarchy.SetPurges(list)
	err := m.cfg.Save(list)
	if err != nil {
		m.cfg.Logger.Error("failed to save the list of purges; will retry", "error", err)
	}
	m.setList(list, err)
	return err
}

func (m *Manager) setList(list paging.PurgeList, saveErr error) {
	m.cfg.Hierarchy.SetPurges(list)
	m.cfg.Logger.Info("applied purges", "generation", list.Latest())

	m.mu.Lock()
	defer m.mu.Unlock()
	m.list, m.saveErr = list, saveErr
}

// Status returns the purges that this node has applied, and its progress.
func (m *Manager) Status() (paging.PurgeList, *kvtierv1.NodePurgeStatus) {
	m.mu.Lock()
	list, saveErr := m.list, m.saveErr
	m.mu.Unlock()

	progress := m.cfg.Hierarchy.PurgeProgress()
	status := &kvtierv1.NodePurgeStatus{
		Generation:   list.Latest(),
		Erasing:      progress.Dropping || len(progress.ErasingDisks) > 0,
		OfflineDisks: progress.OfflineDisks,
	}
	if saveErr != nil {
		status.Error = "cannot save the list of purges: " + saveErr.Error()
	}
	return list, status
}
