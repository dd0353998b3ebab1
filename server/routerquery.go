package server

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"strconv"
	"sync"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/server/rpc"
)

const maxQueryNames = paging.MaxCallBlocks

// routerQuery is the body of /query and /query_by_hash.
type routerQuery struct {
	Model     string      `json:"model"`
	ModelName string      `json:"model_name"` // in place of model: see queryTokens
	LoRA      string      `json:"lora_name"`
	TokenIDs  []uint32    `json:"token_ids"`
	SeqHashes eventHashes `json:"seq_hashes"`
	OldHashes eventHashes `json:"block_hash"` // the older name of seq_hashes
	Tenant    string      `json:"tenant_id"`
	Instance  string      `json:"instance_id"`
	BlockSize uint32      `json:"block_size"`
	Salt      string      `json:"cache_salt"`
}

// eventHashes are hashes of KV events: unsigned ones of vLLM, signed ones of SGLang. No more are read than are looked up.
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
		return fmt.Errorf("hashes are a list, not %v", start)
	}
	for d.More() && len(*l) < maxQueryNames {
		var x json.Number
		if err := d.Decode(&x); err != nil {
			return err
		}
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

// match is what one instance has of a prompt: how many of its first tokens can be read
// from a tier and those above it. Longest is the last of them.
type match struct {
	Longest uint64            `json:"longest_matched"`
	GPU     uint64            `json:"GPU"`
	CPU     uint64            `json:"CPU"`
	Disk    uint64            `json:"DISK"`
	DP      map[string]uint64 `json:"DP"` // longest, by rank
}

// query tells what each instance has of a prompt: those registered at a node what that
// node has. A node without instances that has some answers for itself.
func (n *node) query(ctx context.Context, c rpc.Caller, q *routerQuery, byHash bool) (map[string]map[string]*match, error) {
	q.Tenant = cmp.Or(q.Tenant, c.Tenant, defaultTenant)
	if q.Tenant != c.Tenant && !c.Admin {
		return nil, fmt.Errorf("tenant_id %q is another tenant: %w", q.Tenant, paging.ErrDenied)
	}
	byNode, err := n.matches(ctx, c, q, byHash)
	if err != nil {
		return nil, err
	}
	out := map[string]*match{}
	for id, engines := range n.engines(ctx, q) {
		has := byNode[rpc.ID(id)]
		delete(byNode, rpc.ID(id))
		for _, x := range engines {
			enter(out, x, has, q)
		}
	}
	for _, has := range byNode {
		enter(out, &instance{ID: has.Name}, has, q)
	}
	return map[string]map[string]*match{q.Tenant: out}, nil
}

// enter adds what the node of an instance has.
func enter(out map[string]*match, x *instance, has *rpc.NodePrefix, q *routerQuery) {
	if q.Instance != "" && x.ID != q.Instance {
		return
	}
	m := out[x.ID]
	if m == nil {
		m = &match{DP: map[string]uint64{}}
		out[x.ID] = m
	}
	var longest uint64
	if has != nil {
		longest = has.Tokens
		tokens := longest / uint64(has.Usable)
		m.GPU = max(m.GPU, uint64(has.Tiers[uint8(paging.TierHBM)])*tokens)
		m.CPU = max(m.CPU, uint64(has.Tiers[uint8(paging.TierRAM)])*tokens)
		m.Disk = max(m.Disk, longest)
	}
	m.Longest, m.DP[x.rank()] = max(m.Longest, longest), max(m.DP[x.rank()], longest)
}

// matches tells the longest prefix of a prompt that each node has, over the namespaces
// that may have it. Nodes that have nothing of it are left out.
func (n *node) matches(ctx context.Context, c rpc.Caller, q *routerQuery, byHash bool) (map[rpc.ID]*rpc.NodePrefix, error) {
	byNode := map[rpc.ID]*rpc.NodePrefix{}
	var unnamed error // of a namespace whose blocks cannot be named
	asked := false
	for id, ns := range n.namespaces() {
		if ns.Tenant != q.Tenant || ns.Layout.Model != q.Model || q.BlockSize != 0 && q.BlockSize != ns.Layout.BlockTokens {
			continue
		}
		chains, err := n.chains(ctx, id, ns, q, byHash)
		if err != nil {
			unnamed = err
			continue
		}
		asked = true
		for _, names := range chains {
			res, err := n.Locate(ctx, rpc.Caller{Tenant: ns.Tenant, Admin: c.Admin}, &rpc.LocateRequest{Namespace: id, Names: names})
			if err != nil {
				return nil, err
			}
			for _, p := range res.Nodes {
				if best := byNode[p.Node]; p.Usable > 0 && (best == nil || best.Tokens < p.Tokens) {
					byNode[p.Node] = &p
				}
			}
		}
	}
	if asked {
		return byNode, nil
	}
	return byNode, unnamed
}

// chains are the names that the blocks of a prompt may have in a namespace. vLLM mixes a
// request's salt into them, by releases in two ways; other salts are those of namespaces.
func (n *node) chains(ctx context.Context, id paging.NamespaceID, ns *paging.Namespace, q *routerQuery, byHash bool) (chains [][]paging.BlockHash, err error) {
	salted := q.Salt != "" && len(ns.Salt) == 0 && ns.Layout.HashAlgorithm != paging.HashSGLang
	if string(ns.Salt) != q.Salt && !salted {
		return nil, nil
	}
	add := func(names []paging.BlockHash) {
		if names = names[:min(len(names), maxQueryNames)]; len(names) > 0 {
			chains = append(chains, names)
		}
	}
	if byHash {
		hashes := q.SeqHashes
		if len(hashes) == 0 {
			hashes = q.OldHashes
		}
		add(n.namesOfHashes(ctx, id, hashes))
		return chains, nil
	}
	if q.LoRA != "" {
		return nil, nil // engines mix in where the adapter lies, which no router tells
	}
	spices := [][]paging.ExtraKey{nil}
	if salted {
		spices = [][]paging.ExtraKey{{paging.ExtraTagged("cache_salt", q.Salt)}, {paging.ExtraText(q.Salt)}}
	}
	for _, first := range spices {
		names, err := paging.HashTokens(&ns.Layout, q.TokenIDs, first...)
		if err != nil {
			return nil, err
		}
		add(names)
	}
	return chains, nil
}

// engines are the instances that serve the model of a query, by node. Nodes where there
// are none are left out.
func (n *node) engines(ctx context.Context, q *routerQuery) map[placement.NodeID][]*instance {
	out := map[placement.NodeID][]*instance{}
	var mu sync.Mutex
	add := func(id placement.NodeID, all []*instance) {
		mu.Lock()
		defer mu.Unlock()
		for _, x := range all {
			if x != nil && x.serves(q) {
				out[id] = append(out[id], x)
			}
		}
	}
	add(placement.NodeID(n.identity.node), n.instances.list())
	if n.cluster == nil {
		return out
	}
	ctx, cancel := context.WithTimeout(ctx, askWithin)
	defer cancel()
	var asked sync.WaitGroup
	for _, info := range n.cluster.Members().View().Nodes {
		if info.ID == placement.NodeID(n.identity.node) || !n.cluster.Reachable(info.ID) {
			continue
		}
		asked.Go(func() { // owner: this call; exits with ctx; bound: the nodes of a cluster
			if resp, err := n.cluster.Peer(info.ID).ListInstances(ctx, &kvtierv1.ListInstancesRequest{}); err == nil {
				add(info.ID, decodeInstances(resp))
			}
		})
	}
	asked.Wait()
	return out
}
