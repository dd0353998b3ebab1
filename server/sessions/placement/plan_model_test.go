package placement

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// clusterModel executes plans on a copy of a Usage. It shares no logic with the planner's ledger,
// so it can check the planner's accounting.
type clusterModel struct {
	u    *Usage
	node map[ids.NodeID]*NodeUsage
}

// cloneUsage copies everything in u that the model modifies.
func cloneUsage(u *Usage) *Usage {
	c := &Usage{Nodes: slices.Clone(u.Nodes), Sessions: slices.Clone(u.Sessions), Shared: slices.Clone(u.Shared)}
	for i := range c.Shared {
		c.Shared[i].Copies = slices.Clone(c.Shared[i].Copies)
	}
	return c
}

func newModel(u *Usage) *clusterModel {
	model := &clusterModel{u: cloneUsage(u), node: map[ids.NodeID]*NodeUsage{}}
	for i := range model.u.Nodes {
		model.node[model.u.Nodes[i].ID] = &model.u.Nodes[i]
	}
	return model
}

// session returns the session with the given ID, which must exist.
func (model *clusterModel) session(id ids.SessionID) *SessionUsage {
	i := slices.IndexFunc(model.u.Sessions, func(s SessionUsage) bool { return s.ID == id })
	return &model.u.Sessions[i]
}

// findRunCopy returns the index of node among the holders of shared run r, or -1.
func (model *clusterModel) findRunCopy(r int32, node ids.NodeID) int {
	return slices.IndexFunc(model.u.Shared[r].Copies, func(a RunCopy) bool { return a.Node == node })
}

// countRunUsers counts a node's sessions that include shared run r.
func (model *clusterModel) countRunUsers(r int32, node ids.NodeID) (n int) {
	for i := range model.u.Sessions {
		if s := &model.u.Sessions[i]; s.Owner == node && slices.Contains(s.Shared, r) {
			n++
		}
	}
	return n
}

// missingBytes returns the bytes of a session that a node is missing.
func (model *clusterModel) missingBytes(s *SessionUsage, to ids.NodeID) (sum int64) {
	sum = s.Bytes.Sum()
	for _, r := range s.Shared {
		if model.findRunCopy(r, to) < 0 && model.findRunCopy(r, s.Owner) >= 0 {
			sum += model.u.Shared[r].Bytes
		}
	}
	return sum
}

// move applies a migration.
func (model *clusterModel) move(migration *Migration) {
	session := model.session(migration.Session)
	source, target := model.node[migration.From], model.node[migration.To]
	source.SessionBytes -= session.Bytes.Sum()
	target.SessionBytes += model.missingBytes(session, migration.To)
	session.Owner = migration.To
	session.Epoch++

	// A shared run is copied to the target, and freed on the source when its last
	// session leaves.
	for _, run := range session.Shared {
		sourceCopy := model.findRunCopy(run, migration.From)
		if sourceCopy >= 0 && model.findRunCopy(run, migration.To) < 0 {
			runBytes := TierBytes{RAM: model.u.Shared[run].Bytes}
			model.u.Shared[run].Copies = append(model.u.Shared[run].Copies, RunCopy{migration.To, runBytes})
		}

		if sourceCopy >= 0 && model.countRunUsers(run, migration.From) == 0 {
			source.SessionBytes -= model.u.Shared[run].Bytes
			model.u.Shared[run].Copies = slices.Delete(model.u.Shared[run].Copies, sourceCopy, sourceCopy+1)
		}
	}

	source.HitBytesPerSecond -= session.HitBytesPerSecond
	target.HitBytesPerSecond += session.HitBytesPerSecond
}

// applyPlan returns the usage after all steps of p. It does not modify u.
func applyPlan(u *Usage, p *Plan) *Usage {
	model := newModel(u)
	for i := range p.Migrations {
		model.move(&p.Migrations[i])
	}
	return model.u
}

// checkPlan executes a plan and checks each step.
func checkPlan(t *testing.T, u *Usage, p *Plan, copiesPages bool) {
	t.Helper()
	model := newModel(u)
	checkReason := func(reason string) {
		t.Helper()
		if reason == "" || strings.Contains(reason, "\n") || len(reason) > 200 {
			t.Errorf("got reason %q, want one non-empty line of at most 200 bytes", reason)
		}
	}

	var bytes int64
	for i := range p.Migrations {
		m := &p.Migrations[i]
		s := model.session(m.Session)
		if m.From != s.Owner || m.From == m.To || m.Epoch != s.Epoch {
			t.Fatalf("move %+v does not match session %+v", m, s)
		}
		if want := model.missingBytes(s, m.To); m.Bytes != want && copiesPages {
			t.Fatalf("move of %d bytes, want %d", m.Bytes, want)
		}
		if model.node[m.To].Status != topology.Up {
			t.Errorf("target %d is not up", m.To[0])
		}

		checkReason(m.Reason)
		model.move(m)
		bytes += m.Bytes
	}

	for _, x := range p.Unplaced {
		checkReason(x.Reason)
	}

	if p.Bytes != bytes {
		t.Errorf("the steps total %d bytes, but Plan.Bytes is %d", bytes, p.Bytes)
	}
}
