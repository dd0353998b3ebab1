package placement

import (
	"slices"
	"strings"
	"testing"
)

// clusterModel is an independent model for checking plans.
type clusterModel struct {
	u    *Usage
	node map[NodeID]*NodeUsage
}

func cloneUsage(u *Usage) *Usage {
	c := &Usage{Nodes: slices.Clone(u.Nodes), Sessions: slices.Clone(u.Sessions), Shared: slices.Clone(u.Shared)}
	for i := range c.Shared {
		c.Shared[i].At = slices.Clone(c.Shared[i].At)
	}
	return c
}

func newModel(u *Usage) *clusterModel {
	w := &clusterModel{u: cloneUsage(u), node: map[NodeID]*NodeUsage{}}
	for i := range w.u.Nodes {
		w.node[w.u.Nodes[i].ID] = &w.u.Nodes[i]
	}
	return w
}

func (w *clusterModel) session(id SessionID) *SessionUsage {
	i := slices.IndexFunc(w.u.Sessions, func(s SessionUsage) bool { return s.ID == id })
	return &w.u.Sessions[i]
}

func (w *clusterModel) runAt(r int32, node NodeID) int {
	return slices.IndexFunc(w.u.Shared[r].At, func(a RunAt) bool { return a.Node == node })
}

func (w *clusterModel) users(r int32, node NodeID) (n int) {
	for i := range w.u.Sessions {
		if s := &w.u.Sessions[i]; s.Owner == node && slices.Contains(s.Shared, r) {
			n++
		}
	}
	return n
}

// lacks returns the bytes of a session that a node is missing.
func (w *clusterModel) lacks(s *SessionUsage, to NodeID) (sum int64) {
	sum = s.Bytes.Sum()
	for _, r := range s.Shared {
		if w.runAt(r, to) < 0 && w.runAt(r, s.Owner) >= 0 {
			sum += w.u.Shared[r].Bytes
		}
	}
	return sum
}

// put adds bytes to a node, evicting as needed.
func (n *NodeUsage) put(b TierBytes) {
	held := n.Used.minus(n.Evictable).plus(b)
	for t := range b {
		n.Used[t] = min(max(n.Used[t]+b[t], held[t]), max(n.Budget[t], held[t]))
		n.Evictable[t] = n.Used[t] - held[t]
	}
}

// move applies a migration. The source's copy becomes evictable.
func (w *clusterModel) move(m *Move) {
	s := w.session(m.Session)
	a, b := w.node[m.From], w.node[m.To]
	freed, targetTiers := s.Bytes, m.Tiers
	b.put(m.Tiers)
	s.Owner = m.To
	s.Epoch++
	for _, r := range s.Shared {
		x := w.runAt(r, m.From)
		if x >= 0 && w.runAt(r, m.To) < 0 {
			var runBytes TierBytes
			size := w.u.Shared[r].Bytes
			for _, t := range []int{NVMe, RAM, HBM} {
				runBytes[t] = min(size, targetTiers[t])
				size -= runBytes[t]
			}
			targetTiers = targetTiers.minus(runBytes)
			w.u.Shared[r].At = append(w.u.Shared[r].At, RunAt{m.To, runBytes})
		}

		if x >= 0 && w.users(r, m.From) == 0 {
			freed = freed.plus(w.u.Shared[r].At[x].Bytes)
			w.u.Shared[r].At = slices.Delete(w.u.Shared[r].At, x, x+1)
		}
	}

	s.Bytes = targetTiers
	a.Evictable = a.Evictable.plus(freed)
	a.HitBytesPerSecond -= s.HitBytesPerSecond
	b.HitBytesPerSecond += s.HitBytesPerSecond
}

func applyPlan(u *Usage, p *Plan) *Usage {
	w := newModel(u)
	for i := range p.Moves {
		w.move(&p.Moves[i])
	}

	for _, c := range p.Copies {
		w.node[c.To].put(c.Tiers)
		if n := w.node[c.From]; c.Hot {
			n.SoleHotBytes -= c.Bytes
		} else {
			n.SoleColdBytes -= c.Bytes
		}
	}

	for _, d := range p.Drops {
		w.node[d.Node].SoleColdBytes -= d.Bytes
	}
	return w.u
}

// checkPlan executes a plan and checks each step.
func checkPlan(t *testing.T, u *Usage, p *Plan, o Options) {
	t.Helper()
	o = o.withDefaults()
	w := newModel(u)
	oneLine := func(reason string) {
		t.Helper()
		if reason == "" || strings.Contains(reason, "\n") || len(reason) > 200 {
			t.Errorf("got reason %q, want one non-empty line of at most 200 bytes", reason)
		}
	}

	fits := func(id NodeID, targetTiers TierBytes) {
		t.Helper()
		n := w.node[id]
		if n.Status != Up {
			t.Errorf("target %d is not up", id[0])
		}
		held := n.Used.minus(n.Evictable).plus(targetTiers)
		for tier, b := range targetTiers {
			if b < 0 || (b > 0 && held[tier] > int64(o.Fill*float64(n.Budget[tier]))) {
				t.Errorf("tier %d of node %d holds %d of %d", tier, id[0], held[tier], n.Budget[tier])
			}
		}
	}

	var bytes int64
	for i := range p.Moves {
		m := &p.Moves[i]
		s := w.session(m.Session)
		if m.From != s.Owner || m.From == m.To || m.Epoch != s.Epoch {
			t.Fatalf("move %+v does not match session %+v", m, s)
		}
		if want := w.lacks(s, m.To); m.Bytes != want || m.Tiers.Sum() != want {
			t.Fatalf("move of %d bytes into tiers %v, want %d", m.Bytes, m.Tiers, want)
		}

		fits(m.To, m.Tiers)
		oneLine(m.Reason)
		w.move(m)
		bytes += m.Bytes
	}

	for _, c := range p.Copies {
		if c.Tiers.Sum() != c.Bytes || c.Bytes <= 0 || c.From == c.To {
			t.Errorf("invalid copy %+v", c)
		}
		fits(c.To, c.Tiers)
		w.node[c.To].put(c.Tiers)
		oneLine(c.Reason)
		bytes += c.Bytes
	}

	for _, x := range p.Unplaced {
		oneLine(x.Reason)
	}

	for _, x := range p.Drops {
		oneLine(x.Reason)
	}

	if p.Bytes != bytes {
		t.Errorf("the steps total %d bytes, but Plan.Bytes is %d", bytes, p.Bytes)
	}
}
