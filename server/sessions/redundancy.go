package sessions

import (
	"slices"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/directory/state"
	"github.com/kvtier/kvtier/server/placement"
)

// roster is a snapshot of the node records. It decides who restores the second copy of a session's
// hashes.
type roster struct {
	nodes map[placement.NodeID]dirstate.Node // including removed ones
	up    []placement.NodeID                 // those that accept sessions and backups, sorted
}

func (e *env) roster() roster {
	var nodes []dirstate.Node
	e.directory().Read(func(dir *dirstate.State) { nodes = dir.AllNodes() })

	r := roster{nodes: make(map[placement.NodeID]dirstate.Node, len(nodes))}
	for _, n := range nodes {
		r.nodes[n.ID] = n
		if n.State == kvtierv1.NodeState_NODE_STATE_UP {
			r.up = append(r.up, n.ID)
		}
	}
	return r
}

func backupOf(rec *dirstate.Session) (id placement.NodeID) {
	copy(id[:], rec.GetBackup())
	return id
}

// isGone reports whether a node will never return.
func (r roster) isGone(id placement.NodeID) bool {
	n, known := r.nodes[id]
	return !known || n.Removed
}

// isAbsent reports whether a node is gone or down.
func (r roster) isAbsent(id placement.NodeID) bool {
	return r.isGone(id) || r.nodes[id].State == kvtierv1.NodeState_NODE_STATE_DOWN
}

func (r roster) isUp(id placement.NodeID) bool {
	return r.nodes[id].State == kvtierv1.NodeState_NODE_STATE_UP
}

// heirOf returns the node that adopts a session whose owner is gone, if any. Without a backup the
// hashes are probably lost, so the session is left for an engine to reopen with its chain.
func (r roster) heirOf(rec *dirstate.Session) (placement.NodeID, bool) {
	if !r.isGone(ownerOf(rec)) || r.isAbsent(backupOf(rec)) || len(r.up) == 0 {
		return placement.NodeID{}, false
	}

	for _, id := range []placement.NodeID{targetOf(rec), r.nodes[ownerOf(rec)].Successor, backupOf(rec)} {
		if r.isUp(id) {
			return id, true
		}
	}
	return r.up[0], true
}

// mustRepair reports whether a node has to adopt a session or give it a new backup.
func (r roster) mustRepair(rec *dirstate.Session, node placement.NodeID) bool {
	if rec.GetChain().GetBlocks() == 0 {
		return false
	}
	if ownerOf(rec) == node {
		return rec.GetState() == kvtierv1.SessionState_SESSION_STATE_ACTIVE && !r.isUp(backupOf(rec))
	}
	heir, ok := r.heirOf(rec)
	return ok && heir == node
}

// awaitsSecondCopy reports whether a session's hashes have one copy, and running nodes can make
// another. rec may be nil.
func (r roster) awaitsSecondCopy(rec *dirstate.Session) bool {
	if rec.GetChain().GetBlocks() == 0 {
		return false
	}

	holder, orphaned := r.heirOf(rec)
	if !orphaned {
		holder = ownerOf(rec)
		serving := r.isUp(holder) || r.nodes[holder].State == kvtierv1.NodeState_NODE_STATE_DRAINING
		if !serving || !r.isAbsent(backupOf(rec)) {
			return false
		}
	}
	return len(r.up) > 1 || (len(r.up) == 1 && r.up[0] != holder)
}

// SingleCopies returns the full names of the sessions whose block hashes are waiting for a second
// copy. It omits those that the running nodes cannot repair. Call it only after Start.
func (s *Service) SingleCopies() (sessionNames []string) {
	nodes := s.roster()
	s.eachSession(func(rec *dirstate.Session) {
		if nodes.awaitsSecondCopy(rec) {
			sessionNames = append(sessionNames, rec.GetSession())
		}
	})
	return sessionNames
}

// StillSingleCopies filters, in place, an earlier result of SingleCopies.
func (s *Service) StillSingleCopies(sessionNames []string) []string {
	nodes := s.roster()
	return slices.DeleteFunc(sessionNames, func(fullName string) bool {
		var rec *dirstate.Session
		s.directory().Read(func(dir *dirstate.State) { rec, _ = dir.Session(fullName) })
		return !nodes.awaitsSecondCopy(rec)
	})
}

// StoreComplete reports whether this node is known to have all the hashes that the directory expects
// of it, or has no other node to get them from. Call it only after Start.
func (s *Service) StoreComplete() bool {
	return s.repairer.compared.Load() && (s.repairer.missing.Load() == 0 || len(s.roster().nodes) == 1)
}
