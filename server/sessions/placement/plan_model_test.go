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

// addBytes adds bytes to a node, evicting as needed.
func (n *NodeUsage) addBytes(b TierBytes) {
	held := n.Used.minus(n.Evictable).plus(b)
	for t := range b {
		n.Used[t] = min(max(n.Used[t]+b[t], held[t]), max(n.Budget[t], held[t]))
		n.Evictable[t] = n.Used[t] - held[t]
	}
}

// move applies a migration. The source's copy becomes evictable.
func (model *clusterModel) move(migration *Migration) {
	session := model.session(migration.Session)
	source, target := model.node[migration.From], model.node[migration.To]
	freed, targetTiers := session.Bytes, migration.Tiers
	target.addBytes(migration.Tiers)
	session.Owner = migration.To
	session.Epoch++

	// A shared run is copied into the target's slowest tiers, and freed on the source when its last
	// session leaves.
	for _, run := range session.Shared {
		sourceCopy := model.findRunCopy(run, migration.From)
		if sourceCopy >= 0 && model.findRunCopy(run, migration.To) < 0 {
			var runBytes TierBytes
			size := model.u.Shared[run].Bytes
			for _, tier := range []int{NVMe, RAM, HBM} {
				runBytes[tier] = min(size, targetTiers[tier])
				size -= runBytes[tier]
			}
			targetTiers = targetTiers.minus(runBytes)
			model.u.Shared[run].Copies = append(model.u.Shared[run].Copies, RunCopy{migration.To, runBytes})
		}

		if sourceCopy >= 0 && model.countRunUsers(run, migration.From) == 0 {
			freed = freed.plus(model.u.Shared[run].Copies[sourceCopy].Bytes)
			model.u.Shared[run].Copies = slices.Delete(model.u.Shared[run].Copies, sourceCopy, sourceCopy+1)
		}
	}

	session.Bytes = targetTiers
	source.Evictable = source.Evictable.plus(freed)
	source.HitBytesPerSecond -= session.HitBytesPerSecond
	target.HitBytesPerSecond += session.HitBytesPerSecond
}

// applyPlan returns the usage after all steps of p. It does not modify u.
func applyPlan(u *Usage, p *Plan) *Usage {
	model := newModel(u)
	for i := range p.Migrations {
		model.move(&p.Migrations[i])
	}

	for _, c := range p.Copies {
		model.node[c.To].addBytes(c.Tiers)
		if n := model.node[c.From]; c.Hot {
			n.UnreplicatedHotBytes -= c.Bytes
		} else {
			n.UnreplicatedColdBytes -= c.Bytes
		}
	}

	for _, d := range p.Drops {
		model.node[d.Node].UnreplicatedColdBytes -= d.Bytes
	}
	return model.u
}

// checkPlan executes a plan and checks each step.
func checkPlan(t *testing.T, u *Usage, p *Plan, o Options) {
	t.Helper()
	o = o.withDefaults()
	model := newModel(u)
	checkReason := func(reason string) {
		t.Helper()
		if reason == "" || strings.Contains(reason, "\n") || len(reason) > 200 {
			t.Errorf("got reason %q, want one non-empty line of at most 200 bytes", reason)
		}
	}

	checkFits := func(id ids.NodeID, targetTiers TierBytes) {
		t.Helper()
		n := model.node[id]
		if n.Status != topology.Up {
			t.Errorf("target %d is not up", id[0])
		}
		held := n.Used.minus(n.Evictable).plus(targetTiers)
		for tier, b := range targetTiers {
			if b < 0 || (b > 0 && held[tier] > int64(o.MaxUtilization*float64(n.Budget[tier]))) {
				t.Errorf("tier %d of node %d holds %d of %d", tier, id[0], held[tier], n.Budget[tier])
			}
		}
	}

	var bytes int64
	for i := range p.Migrations {
		m := &p.Migrations[i]
		s := model.session(m.Session)
		if m.From != s.Owner || m.From == m.To || m.Epoch != s.Epoch {
			t.Fatalf("move %+v does not match session %+v", m, s)
		}
		if want := model.missingBytes(s, m.To); m.Bytes != want || m.Tiers.Sum() != want {
			t.Fatalf("move of %d bytes into tiers %v, want %d", m.Bytes, m.Tiers, want)
		}

		checkFits(m.To, m.Tiers)
		checkReason(m.Reason)
		model.move(m)
		bytes += m.Bytes
	}

	for _, c := range p.Copies {
		if c.Tiers.Sum() != c.Bytes || c.Bytes <= 0 || c.From == c.To {
			t.Errorf("invalid copy %+v", c)
		}
		checkFits(c.To, c.Tiers)
		model.node[c.To].addBytes(c.Tiers)
		checkReason(c.Reason)
		bytes += c.Bytes
	}

	for _, x := range p.Unplaced {
		checkReason(x.Reason)
	}

	for _, x := range p.Drops {
		checkReason(x.Reason)
	}

	if p.Bytes != bytes {
		t.Errorf("the steps total %d bytes, but Plan.Bytes is %d", bytes, p.Bytes)
	}
}
