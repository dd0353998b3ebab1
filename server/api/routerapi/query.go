package routerapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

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
	Model      string      `json:"model"`
	ModelName  string      `json:"model_name"` // Dynamo's name for model
	LoRA       string      `json:"lora_name"`
	TokenIDs   []uint32    `json:"token_ids"`
	SeqHashes  eventHashes `json:"seq_hashes"`
	OldHashes  eventHashes `json:"block_hash"` // Mooncake's earlier name for seq_hashes
	Tenant     string      `json:"tenant_id"`
	Instance   string      `json:"instance_id"`
	BlockSize  uint32      `json:"block_size"`
	Salt       string      `json:"cache_salt"`
	ExtraKey   string      `json:"extra_key"`      // SGLang's
	EngineSalt string      `json:"additionalsalt"` // the salt setting of the engines, named as in /register
	Session    string      `json:"session"`

	// Inputs that engines hash but the node cannot, under the names that engines and routers use.
	LoRAPath     isSet `json:"lora_path"`
	Images       isSet `json:"image_data"`
	Videos       isSet `json:"video_data"`
	Audio        isSet `json:"audio_data"`
	Media        isSet `json:"multi_modal_data"`
	MediaHashes  isSet `json:"mm_hashes"`
	MediaBlocks  isSet `json:"block_mm_infos"`
	InputEmbeds  isSet `json:"input_embeds"`
	PromptEmbeds isSet `json:"prompt_embeds"`
}

// isSet records only whether a JSON field has a nonempty value.
type isSet bool

// UnmarshalJSON implements json.Unmarshaler.
func (s *isSet) UnmarshalJSON(b []byte) error {
	*s = len(bytes.Trim(bytes.ReplaceAll(b, []byte("null"), nil), "\"[]{}, \t\r\n")) > 0
	return nil
}

// checkHashable returns paging.ErrInvalid if engines hash the prompt with more than the node knows.
func (api *API) checkHashable(q *routerQuery) error {
	switch {
	case q.LoRA != "" || bool(q.LoRAPath):
		return invalid("cannot hash tokens for a LoRA adapter, because the hashes depend on its files or ID")
	case bool(q.Images || q.Videos || q.Audio || q.Media || q.MediaHashes || q.MediaBlocks):
		return invalid("cannot hash a prompt with media, because the hashes depend on the processed media")
	case bool(q.InputEmbeds || q.PromptEmbeds):
		return invalid("cannot hash a prompt with embeddings")
	}
	return nil
}

// hasModel reports whether a tenant has a namespace of the model with this name.
func (api *API) hasModel(tenant, name string) bool {
	for id, ns := range api.locator.Namespaces() {
		if ns.Tenant == tenant && api.locator.HasName(id, ns, name) {
			return true
		}
	}
	return false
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
	Error    string `json:"error,omitempty"`    // why its prefix is unknown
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

	if !byHash {
		if err := api.checkHashable(q); err != nil {
			return nil, err
		}
	}
	results, err := api.queryNamespaces(ctx, c, q, byHash)
	if err != nil {
		return nil, err
	}

	// List the instances that can serve the query.
	engines, private := api.instancesByNode(ctx, q.Tenant, q.Model, func(ids.NodeID) bool { return true })
	isKnown := api.hasModel(q.Tenant, q.Model)
	for id := range engines {
		isKnown = isKnown || len(engines[id]) > 0
		engines[id] = slices.DeleteFunc(engines[id], func(inst *instance) bool { return !q.isServedBy(inst) })
	}

	if !byHash {
		// A request selects a LoRA adapter by its model name, and engines do not register those names.
		if !isKnown {
			return nil, invalid("no engine has registered model %q; if it is a LoRA adapter, "+
				"the node cannot hash its tokens", q.Model)
		}
		results.markPrivate(private)
	}

	// Nodes without a registered instance are reported under their own name.
	for _, r := range results {
		for _, id := range slices.AppendSeq(slices.Clone(r.privateOn), maps.Keys(r.prefixes)) {
			if len(engines[id]) == 0 {
				engines[id] = []*instance{{Id: cmp.Or(r.prefixes[id].GetName(), api.nodeRecord(id).Name)}}
			}
		}
	}

	out := map[string]*match{}
	for id := range engines {
		// Most routers read only the lengths, so a draining node must not report a match. As with
		// /route, it keeps the sessions that it still owns.
		draining := api.isDraining(id)
		reportsMatch := !draining || owner.is(id)

		for _, inst := range engines[id] {
			if q.Instance != "" && inst.GetId() != q.Instance {
				continue
			}

			// The data-parallel ranks of one instance can be on several nodes.
			m := cmp.Or(out[inst.GetId()], &match{DP: map[string]uint64{}})
			prefix, err := results.longestFor(id, inst)
			if err != nil {
				m.Error = err.Error()
			}
			if !reportsMatch {
				prefix = nil
			}
			m.addRank(fmt.Sprint(inst.GetDpRank()), prefix)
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

// namespaceResult is the outcome of a query in one namespace.
type namespaceResult struct {
	id       paging.NamespaceID
	ns       *paging.Namespace
	prefixes map[ids.NodeID]*kvtierv1.NodePrefix // the nonempty ones
	err      error                               // why the prompt's blocks are unknown

	privateOn []ids.NodeID // the nodes where an engine's hashes do not follow from its tokens
}

// errPrivateHashes is the error of a token query for an engine that has sent PrivateHashes.
var errPrivateHashes = invalid("cannot hash tokens, because an engine on this node has updated its weights " +
	"or reset its cache; use KV events")

// isIn reports whether a list of namespace IDs has the result's namespace.
func (r *namespaceResult) isIn(namespaces [][]byte) bool {
	return slices.ContainsFunc(namespaces, func(id []byte) bool { return bytes.Equal(id, r.id[:]) })
}

// loadableBy reports whether inst can load pages of the namespace. Unless inst names its
// namespaces, it is assumed to load all that fit its description.
func (r *namespaceResult) loadableBy(inst *instance) bool {
	if used := inst.GetNamespaceIds(); len(used) > 0 {
		return r.isIn(used)
	}
	if size := inst.GetBlockSize(); size != 0 && size != r.ns.Layout.BlockTokens {
		return false
	}

	writer, _, _ := strings.Cut(r.ns.Layout.HashAlgorithm, "/")
	hasSalt := inst.GetSalt() == string(r.ns.Salt)
	switch inst.GetType() {
	case "vLLM":
		return hasSalt && writer != "sglang"
	case "SGLang":
		return hasSalt && writer != "vllm"
	case "LMCache": // its namespaces belong to the LMCache server's attachment
		return writer == "lmcache"
	}
	return true
}

// queryResults holds the results for the namespaces of a model, ordered by ID.
type queryResults []*namespaceResult

// markPrivate records which namespaces have private hashes on each node.
func (results queryResults) markPrivate(byNode map[ids.NodeID][][]byte) {
	for node, namespaces := range byNode {
		for _, r := range results {
			if r.isIn(namespaces) {
				r.privateOn = append(r.privateOn, node)
			}
		}
	}
}

// longestFor returns the longest prefix on a node that inst, which may be nil, can load. It returns
// nil if there is none, and an error if the query failed in all of the instance's namespaces, or if
// one of them has private hashes on the node.
func (results queryResults) longestFor(node ids.NodeID, inst *instance) (longest *kvtierv1.NodePrefix, err error) {
	queried := false
	for _, r := range results {
		if !r.loadableBy(inst) {
			continue
		}
		if slices.Contains(r.privateOn, node) {
			return nil, errPrivateHashes
		}
		queried, err = queried || r.err == nil, cmp.Or(err, r.err)
		if prefix := r.prefixes[node]; prefix.GetUsableTokens() > longest.GetUsableTokens() {
			longest = prefix
		}
	}
	if queried {
		return longest, nil
	}
	return nil, err
}

// queryNamespaces looks up the prompt in the namespaces that match q. It fails if there are some,
// but the prompt's blocks are unknown in all of them.
func (api *API) queryNamespaces(
	ctx context.Context,
	c auth.Caller,
	q *routerQuery,
	byHash bool,
) (results queryResults, _ error) {
	// A model may have several namespaces, one per layout and salt, and the router does not know
	// which one an engine uses. Query them all.
	selection := api.locator.Resolve(paging.Selector{Tenant: q.Tenant, Model: q.Model})
	namespaces := api.locator.Namespaces()
	byID := func(a, b paging.NamespaceID) int { return bytes.Compare(a[:], b[:]) }
	for _, id := range slices.SortedFunc(maps.Keys(namespaces), byID) {
		ns := namespaces[id]
		blockSizeMatches := q.BlockSize == 0 || q.BlockSize == ns.Layout.BlockTokens
		if q.Model == "" || !selection.Matches(id, ns) || !blockSizeMatches {
			continue
		}

		blocks, err := api.promptBlocks(ctx, ns, q, byHash)
		result := &namespaceResult{id: id, ns: ns, prefixes: map[ids.NodeID]*kvtierv1.NodePrefix{}, err: err}
		results = append(results, result)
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
			if p.GetUsableTokens() > 0 {
				result.prefixes[ids.NodeID(p.GetNode())] = p
			}
		}
	}

	_, err := results.longestFor(api.locator.NodeID, nil)
	return results, err
}

// promptBlocks returns the block hashes that the prompt has in a namespace.
func (api *API) promptBlocks(
	ctx context.Context,
	ns *paging.Namespace,
	q *routerQuery,
	byHash bool,
) ([]paging.BlockHash, error) {
	// An engine's salt is part of its namespace, not of the hashes. It may be a secret, so a query
	// must present it. Mooncake's clients send it as the cache salt.
	requestSalt := q.Salt
	if engineSalt := string(ns.Salt); engineSalt != "" && engineSalt != q.EngineSalt {
		if q.EngineSalt != "" || engineSalt != q.Salt {
			return nil, invalid("the engine has a salt setting that the query lacks; send it as additionalsalt")
		}
		requestSalt = ""
	}

	switch {
	case byHash && len(q.SeqHashes) > 0:
		return api.resolveChain(ctx, ns, q.SeqHashes), nil
	case byHash:
		return api.resolveChain(ctx, ns, q.OldHashes), nil
	}
	return paging.HashTokensWithExtraKey(&ns.Layout, q.TokenIDs, requestSalt, q.ExtraKey)
}
