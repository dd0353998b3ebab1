package routerapi

import (
	"context"

	"github.com/kvtier/kvtier/server/auth"
)

// dynamoResponse is the /query response of Dynamo's indexer. Lengths are in tokens, and instances
// without a match are omitted, unless they own the session or have an error.
type dynamoResponse struct {
	Scores      map[string]map[string]uint64 `json:"scores"` // GPU-resident tokens by instance and rank
	Frequencies []uint64                     `json:"frequencies"`
	Instances   map[string]dynamoMatch       `json:"instances"`
}

// dynamoMatch has the contents of a match, under Dynamo's JSON field names.
type dynamoMatch struct {
	Longest uint64            `json:"longest_matched"`
	GPU     uint64            `json:"gpu"`
	CPU     uint64            `json:"cpu"`
	Disk    uint64            `json:"disk"`
	DP      map[string]uint64 `json:"dp"` // GPU-resident tokens by rank
	instanceStatus
}

// queryTokens serves /query. A request that uses model_name instead of model comes from a Dynamo
// client and gets Dynamo's response format.
func (api *API) queryTokens(ctx context.Context, c auth.Caller, q *routerQuery) (any, error) {
	if q.ModelName == "" {
		return api.query(ctx, c, q, false /* byHash */)
	}

	q.Model = q.ModelName
	found, err := api.query(ctx, c, q, false /* byHash */)
	if err != nil {
		return nil, err
	}

	out := dynamoResponse{
		Scores:      map[string]map[string]uint64{},
		Frequencies: []uint64{},
		Instances:   map[string]dynamoMatch{},
	}

	// Dynamo reports per-rank lengths for GPU memory only, so cap each rank's match at the GPU prefix.
	for id, m := range found[q.Tenant] {
		if m.Longest == 0 && !m.Owner && m.Error == "" {
			continue
		}
		ranks := map[string]uint64{}
		for rank, longest := range m.DP {
			ranks[rank] = min(longest, m.GPU)
		}
		if m.GPU > 0 {
			out.Scores[id] = ranks
		}
		out.Instances[id] = dynamoMatch{
			Longest: m.Longest, GPU: m.GPU, CPU: m.CPU, Disk: m.Disk, DP: ranks, instanceStatus: m.instanceStatus,
		}
	}
	return out, nil
}
