package capacity

import (
	"fmt"
	"time"

	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// LifetimeSpace is the space with which a node could grant one lifetime to every request of a trace.
type LifetimeSpace struct {
	Seconds float64 `json:"lifetime_seconds"`
	// Bytes is the tenant's guaranteed space in the last tier of the busiest node. Grants may hold only a part of it.
	Bytes int64 `json:"bytes_per_node"`
	// IsLowerBound means that the trace is shorter than the lifetime, so more traffic would need more space.
	IsLowerBound bool `json:"is_lower_bound"`
}

// lifetimeSpace finds the most bytes that one node's requests have used within a lifetime. Each node grants its own
// copy of a block.
func (c *Config) lifetimeSpace(lifetime time.Duration) (LifetimeSpace, error) {
	route, err := sim.NewRoute(c.Route, c.engineNodes(), 1, c.Requests)
	if err != nil {
		return LifetimeSpace{}, err
	}

	// A copy is charged to the request that has used it last, until that request's lifetime ends.
	type blockCopy struct {
		node  int
		block uint64
	}
	lastUse := map[blockCopy]int{}
	nodeOf, charged := make([]int, len(c.Requests)), make([]int64, len(c.Requests))
	granted := make([]int64, c.engineNodes())
	var peak int64
	oldest := 0
	for i := range c.Requests {
		r, node := &c.Requests[i], route(i)
		for ; c.Requests[oldest].Timestamp+float64(lifetime.Milliseconds()) < r.Timestamp; oldest++ {
			granted[nodeOf[oldest]] -= charged[oldest]
		}

		// A grant covers the full blocks before the prompt's last token, and a lookup names no others. It is
		// charged for every page that they could have.
		blocks := r.Blocks
		if r.Recording == nil {
			blocks = blocks[:min(int64(len(blocks)), max(r.InputTokens-1, 0)/r.BlockTokens)]
		}
		blockBytes := r.Details.Attention + r.Details.Window + r.Details.State

		nodeOf[i] = node
		for _, block := range blocks {
			if previous, found := lastUse[blockCopy{node, block}]; found && previous >= oldest {
				charged[previous] -= blockBytes
			} else {
				granted[node] += blockBytes
			}
			lastUse[blockCopy{node, block}] = i
			charged[i] += blockBytes
		}
		peak = max(peak, granted[node])
	}

	return LifetimeSpace{
		Seconds:      lifetime.Seconds(),
		Bytes:        tier.GrantDivisor * peak,
		IsLowerBound: c.traceSeconds() < lifetime.Seconds(),
	}, nil
}

// LifetimeHeader names the columns of LifetimeRows.
func (*Report) LifetimeHeader() []string {
	return []string{"Lifetime", "Space/node to grant it to every request"}
}

// LifetimeRows returns one table row per lifetime.
func (r *Report) LifetimeRows() (rows [][]string) {
	for _, l := range r.Lifetimes {
		space := units.FormatBytes(l.Bytes)
		if l.IsLowerBound {
			space = fmt.Sprintf("at least %s; the trace is shorter", space)
		}
		rows = append(rows, []string{roundedDuration(l.Seconds).String(), space})
	}
	return rows
}
