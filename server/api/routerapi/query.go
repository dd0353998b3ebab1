package routerapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

// This file implements /query and /query_by_hash. A query hashes the prompt for each namespace of
// the model, finds the longest cached prefix on each node, and reports that prefix for every engine
// instance on the node.

// maxQueryBlocks limits the blocks of a prompt that a query considers.
const maxQueryBlocks = paging.MaxCallBlocks

// routerQuery is the body of /query and /query_by_hash.
type routerQuery struct {
	Model     string      `json:"model"`
	ModelName string      `json:"model_name"` // Dynamo's name for model
	LoRA      string      `json:"lora_name"`
	TokenIDs  []uint32    `json:"token_ids"`
	SeqHashes eventHashes `json:"seq_hashes"`
	OldHashes eventHashes `json:"block_hash"` // Mooncake's earlier name for seq_hashes
	Tenant    string      `json:"tenant_id"`
	Instance  string      `json:"instance_id"`
	BlockSize uint32      `json:"block_size"`
	Salt      string      `json:"cache_salt"`
	Session   string      `json:"session"`
}

// eventHashes is a list of KV event hashes: unsigned from vLLM, signed from SGLang. Decoding stops
// at maxQueryBlocks.
type eventHashes []uint64

// UnmarshalJSON implements json.Unmarshaler.
func (l *eventHashes) UnmarshalJSON(b []byte) error {
	*l = nil
	d := json.NewDecoder(bytes.NewReader(b))
	d.UseNumber()
	switch start, err := d.Token(); {
	case err != nil:
		return err
	case start == nil: // null
		return nil
	case start != json.Delim('['):
		return fmt.Errorf("want a list of hashes, got %v", start)
	}

	// Decode one element at a time, so that an oversized list is not converted beyond the limit.
	for d.More() && len(*l) < maxQueryBlocks {
		var x json.Number
		if err := d.Decode(&x); err != nil {
			return err
		}

		// A negative hash comes from SGLang. It stands for the same 64 bits as its unsigned form.
		h, err := strconv.ParseUint(x.String(), 10, 64)
		if err != nil {
			signed, err := strconv.ParseInt(x.String(), 10, 64)
			if err != nil {
				return fmt.Errorf("hash %s has more than 64 bits", x)
			}
			h = uint64(signed)
		}
		*l = append(*l, h)
	}
	return nil
}

// match holds the prefix lengths, in tokens, that one instance can read. GPU, CPU and Disk each
// count the tokens that are in that tier or a faster one.
type match struct {
	Longest uint64            `json:"longest_matched"`
	GPU     uint64            `json:"GPU"`
	CPU     uint64            `json:"CPU"`
	Disk    uint64            `json:"DISK"`
	DP      map[string]uint64 `json:"DP"` // Longest by data-parallel rank
	instanceStatus
}

// instanceStatus holds kvtier's additions to both response formats.
type instanceStatus struct {
	URL      string `json:"url,omitempty"`
	Owner    bool   `json:"owner,omitempty"`    // its node owns the query's session
	Draining bool   `json:"draining,omitempty"` // its node is draining or drained
}

// query returns the match of each instance, by tenant and instance ID. An instance's match is the
// prefix that its node holds. If byHash is set, the prompt is given as event hashes instead of
// tokens.
func (api *API) query(
	ctx context.Context,
	c auth.Caller,
	q *routerQuery,
	byHash bool,
) (map[string]map[string]*match, error) {
	var err error
	if q.Tenant, err = resolveTenant(c, q.Tenant); err != nil {
		return nil, err
	}
	owner, err := api.findOwner(q.Tenant, q.Model, q.Session)
	if err != nil {
		return nil, err
	}

	byNode, err := api.longestPrefixes(ctx, c, q, byHash)
	if err != nil {
		return nil, err
	}

	// List the instances that can serve the query.
	engines := api.instancesByNode(ctx, q.Tenant, q.Model, func(ids.NodeID) bool { return true })
	for id := range engines {
		engines[id] = slices.DeleteFunc(engines[id], func(inst *instance) bool { return !q.isServedBy(inst) })
	}

	// Nodes without a registered instance are reported under their own name.
	for id, prefixes := range byNode {
		if len(engines[id]) == 0 {
			engines[id] = []*instance{{Id: prefixes.longestFor(nil).GetName()}}
		}
	}

	out := map[string]*match{}
	for id := range engines {
		// Most routers read only the lengths, so a draining node must not report a match. As with
		// /route, it keeps the sessions that it still owns.
		prefixes := byNode[id]
		draining := api.isDraining(id)
		if draining && !owner.is(id) {
			prefixes = nil
		}

		for _, inst := range engines[id] {
			if q.Instance != "" && inst.GetId() != q.Instance {
				continue
			}

			// The data-parallel ranks of one instance can be on several nodes.
			m := cmp.Or(out[inst.GetId()], &match{DP: map[string]uint64{}})
			m.addRank(fmt.Sprint(inst.GetDpRank()), prefixes.longestFor(inst))
			m.URL = cmp.Or(m.URL, inst.GetUrl())
			m.Owner = m.Owner || owner.is(id)
			m.Draining = m.Draining || draining
			out[inst.GetId()] = m
		}
	}
	return map[string]map[string]*match{q.Tenant: out}, nil
}

// isServedBy reports whether an instance of the query's model can serve it. An instance registered
// without a LoRA adapter matches any adapter.
func (q *routerQuery) isServedBy(inst *instance) bool {
	return (inst.GetLora() == "" || inst.GetLora() == q.LoRA) &&
		(inst.GetBlockSize() == 0 || q.BlockSize == 0 || inst.GetBlockSize() == q.BlockSize)
}

// addRank merges into m the prefix that a data-parallel rank's node holds. prefix is nil if the
// node holds nothing.
func (m *match) addRank(rank string, prefix *kvtierv1.NodePrefix) {
	var longest uint64
	if prefix != nil {
		longest = prefix.GetUsableTokens()
		blockTokens := longest / uint64(prefix.GetUsableBlocks())
		for _, t := range prefix.GetTiers() {
			if t.GetTier() == kvtierv1.Tier_TIER_HBM {
				m.GPU = max(m.GPU, uint64(t.GetBlocks())*blockTokens)
			}
			if t.GetTier() == kvtierv1.Tier_TIER_RAM {
				m.CPU = max(m.CPU, uint64(t.GetBlocks())*blockTokens)
			}
		}
		m.Disk = max(m.Disk, longest)
	}
	m.Longest = max(m.Longest, longest)
	m.DP[rank] = max(m.DP[rank], longest)
}

// nodePrefixes holds one node's nonempty prefixes, by namespace.
type nodePrefixes map[paging.NamespaceID]*kvtierv1.NodePrefix

// longestFor returns the longest prefix that inst can load, or nil. If inst is nil or its namespaces
// are unknown, it considers them all.
func (prefixes nodePrefixes) longestFor(inst *instance) (longest *kvtierv1.NodePrefix) {
	used := inst.GetNamespaceIds()
	for id, prefix := range prefixes {
		canLoad := len(used) == 0 || slices.ContainsFunc(used, func(b []byte) bool { return bytes.Equal(b, id[:]) })
		if canLoad && prefix.GetUsableTokens() > longest.GetUsableTokens() {
			longest = prefix
		}
	}
	return longest
}

// longestPrefixes returns each node's prefixes in the namespaces that match q.
func (api *API) longestPrefixes(
	ctx context.Context,
	c auth.Caller,
	q *routerQuery,
	byHash bool,
) (map[ids.NodeID]nodePrefixes, error) {
	byNode := map[ids.NodeID]nodePrefixes{}
	var hashErr error // returned only if no namespace could be queried
	queried := false

	// A model may have several namespaces, one per layout and salt, and the router does not know
	// which one an engine uses. Query them all.
	selection := api.locator.Resolve(paging.Selector{Tenant: q.Tenant, Model: q.Model})
	for id, ns := range api.locator.Namespaces() {
		blockSizeMatches := q.BlockSize == 0 || q.BlockSize == ns.Layout.BlockTokens
		saltMatches := len(ns.Salt) == 0 || string(ns.Salt) == q.Salt
		if q.Model == "" || !selection.Matches(id, ns) || !blockSizeMatches || !saltMatches {
			continue
		}

		blocks, err := api.promptBlocks(ctx, ns, q, byHash)
		if err != nil {
			hashErr = err
			continue
		}

		queried = true
		if len(blocks) == 0 {
			continue
		}

		caller := auth.Caller{Tenant: ns.Tenant, Admin: c.Admin}
		blocks = blocks[:min(len(blocks), maxQueryBlocks)]
		res, err := api.locator.Locate(ctx, caller, id, blocks, paging.PartSet{}, false /* claimsOnly */)
		if err != nil {
			return nil, err
		}
		for _, p := range res.Nodes {
			if node := ids.NodeID(p.GetNode()); p.GetUsableTokens() > 0 {
				if byNode[node] == nil {
					byNode[node] = nodePrefixes{}
				}
				byNode[node][id] = p
			}
		}
	}

	if queried {
		return byNode, nil
	}
	return byNode, hashErr
}

// promptBlocks returns the block hashes that the prompt has in a namespace.
func (api *API) promptBlocks(
	ctx context.Context,
	ns *paging.Namespace,
	q *routerQuery,
	byHash bool,
) ([]paging.BlockHash, error) {
	switch {
	case byHash && len(q.SeqHashes) > 0:
		return api.resolveChain(ctx, ns, q.SeqHashes), nil
	case byHash:
		return api.resolveChain(ctx, ns, q.OldHashes), nil
	case q.LoRA != "":
		return nil, invalid("cannot hash tokens for LoRA adapter %q, because the hashes depend on its files", q.LoRA)
	case len(ns.Salt) > 0: // the salt is part of the namespace, not of the hashes
		return paging.HashTokens(&ns.Layout, q.TokenIDs, "")
	}
	return paging.HashTokens(&ns.Layout, q.TokenIDs, q.Salt)
}
