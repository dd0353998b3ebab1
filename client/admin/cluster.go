package admin

import (
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// ClusterStatus is one node's view of the cluster. A claim is a record in the cluster's replicated
// directory which states that a node holds a block.
type ClusterStatus struct {
	Cluster             string `json:"cluster"` // UUID
	Name                string `json:"name"`    // name of this node
	PeerAddress         string `json:"peer_address"`
	Leader              string `json:"leader"` // hex node ID; empty if there is no leader
	Role                string `json:"role"`
	Voter               bool   `json:"voter"`
	Voters              uint32 `json:"voters"`
	Replicas            uint32 `json:"replicas"`
	AppliedIndex        uint64 `json:"applied_index"`
	ApplyLag            uint64 `json:"apply_lag"`    // log entries not yet applied
	StallReason         string `json:"stall_reason"` // why the replica is isolated, if it is
	NodesSeen           uint32 `json:"nodes_seen"`
	Nodes               uint32 `json:"nodes"`
	UnhealthyPeers      uint32 `json:"unhealthy_peers"` // peers skipped after recent failures
	Claims              uint64 `json:"claims"`
	MaxClaims           uint64 `json:"max_claims"`
	PendingClaims       uint64 `json:"pending_claims"`
	RefusedClaimBatches uint64 `json:"refused_claim_batches"`
	UnclaimedBlocks     uint64 `json:"unclaimed_blocks"` // local blocks that do not fit the directory
}

// decodeCluster converts a cluster status from its wire form. It returns nil for a standalone node.
func decodeCluster(c *kvtierv1.ClusterStatus) *ClusterStatus {
	if c == nil {
		return nil
	}

	return &ClusterStatus{
		Cluster:             c.GetCluster(),
		Name:                c.GetName(),
		PeerAddress:         c.GetPeerAddress(),
		Leader:              hex.EncodeToString(c.GetLeader()),
		Role:                c.GetRole(),
		Voter:               c.GetVoter(),
		Voters:              c.GetVoters(),
		Replicas:            c.GetReplicas(),
		AppliedIndex:        c.GetApplied(),
		ApplyLag:            c.GetApplyLag(),
		StallReason:         c.GetStalled(),
		NodesSeen:           c.GetNodesSeen(),
		Nodes:               c.GetNodes(),
		UnhealthyPeers:      c.GetUnhealthyPeers(),
		Claims:              c.GetClaims(),
		MaxClaims:           c.GetMaxClaims(),
		PendingClaims:       c.GetPendingClaims(),
		RefusedClaimBatches: c.GetRefusedClaimBatches(),
		UnclaimedBlocks:     c.GetUnclaimedBlocks(),
	}
}

// NodeStatus describes a cluster member.
type NodeStatus struct {
	Node            string       `json:"node"` // id, hex
	Name            string       `json:"name"`
	Incarnation     uint64       `json:"incarnation"`
	State           string       `json:"state"`       // "up", "down", "draining", "left" or "unknown"
	StateAgeSeconds float64      `json:"state_age_s"` // time in that state; 0 if unknown
	InGossip        bool         `json:"in_gossip"`   // responds to gossip
	Reachable       bool         `json:"reachable"`   // used as a source for reads
	Self            bool         `json:"self"`        // the node that was queried
	Leader          bool         `json:"leader"`
	Voter           bool         `json:"voter"`
	Version         string       `json:"version"` // empty if the node did not respond
	PeerAddress     string       `json:"peer_address"`
	RPCAddress      string       `json:"rpc_address"`
	Claims          uint64       `json:"claims"`
	RoundTripUS     float64      `json:"round_trip_us"` // round-trip time; 0 if unknown
	Tiers           []TierStatus `json:"tiers"`         // empty if the node did not respond
	Traffic         NodeTraffic  `json:"traffic"`
	Problems        []string     `json:"problems"` // one line each, with a suggested fix
}

// NodeTraffic holds a node's current load and its counters since startup. It is zero if the node
// did not respond.
type NodeTraffic struct {
	Attachments     uint32 `json:"attachments"`
	Leases          uint64 `json:"leases"`
	Fetches         uint64 `json:"fetches"`
	RequestedBlocks uint64 `json:"requested_blocks"`
	MissedBlocks    uint64 `json:"missed_blocks"`
	RemoteBytes     uint64 `json:"remote_bytes"` // fetched from peers
}

// Nodes lists the cluster's members, as seen by the queried node.
func (c *Client) Nodes(ctx context.Context) ([]NodeStatus, error) {
	resp, err := callUnary(ctx, c, "nodes", c.service.ListNodes, &kvtierv1.ListNodesRequest{})
	if err != nil {
		return nil, err
	}

	out := make([]NodeStatus, len(resp.GetNodes()))
	for i, n := range resp.GetNodes() {
		out[i] = NodeStatus{
			Node:        hex.EncodeToString(n.GetNode()),
			Name:        n.GetName(),
			Incarnation: n.GetIncarnation(),
			State:       n.GetState(),
			InGossip:    n.GetSeen(),
			Reachable:   n.GetReachable(),
			Self:        n.GetSelf(),
			Leader:      n.GetLeader(),
			Voter:       n.GetVoter(),
			Version:     n.GetVersion(),
			PeerAddress: n.GetPeerAddress(),
			RPCAddress:  n.GetRpcAddress(),
			Claims:      n.GetClaims(),
			RoundTripUS: float64(n.GetDistance().AsDuration()) / float64(time.Microsecond),
			Tiers:       decodeTiers(n.GetTiers()),
			Problems:    append([]string{}, n.GetProblems()...),
		}

		// The traffic message may be absent, in which case its getters return zeros.
		t := n.GetTraffic()
		out[i].Traffic = NodeTraffic{
			Attachments:     t.GetAttachments(),
			Leases:          t.GetLeases(),
			Fetches:         t.GetFetches(),
			RequestedBlocks: t.GetRequestedBlocks(),
			MissedBlocks:    t.GetMissedBlocks(),
			RemoteBytes:     t.GetRemoteBytes(),
		}

		// A missing timestamp would convert to 1970, so the age stays 0 instead.
		if n.GetSince().IsValid() {
			out[i].StateAgeSeconds = time.Since(n.GetSince().AsTime()).Seconds()
		}
	}
	return out, nil
}

// ExplainRequest selects blocks by Hashes, or by Tokens, which the node hashes with the namespace's
// algorithm.
type ExplainRequest struct {
	Namespace paging.NamespaceID // zero selects the namespace that has the first block
	Hashes    []paging.BlockHash // in chain order
	Tokens    []uint32
}

// Explanation reports why blocks hit or miss the cache.
type Explanation struct {
	Namespace    string             `json:"namespace"` // id, hex
	Tenant       string             `json:"tenant"`
	Model        string             `json:"model"`
	UsableBlocks uint32             `json:"usable_blocks"` // prefix length across all reachable nodes
	Blocks       []BlockExplanation `json:"blocks"`
}

// BlockExplanation is the result for one block.
type BlockExplanation struct {
	Name    string   `json:"name"`    // block hash, hex
	Verdict string   `json:"verdict"` // such as "hit_here" or "evicted"
	Text    string   `json:"text"`    // the verdict as a sentence
	Nodes   []string `json:"nodes"`   // nodes that hold any of its parts
}

// Namespace resolves a hex prefix to a namespace ID. It returns ErrInvalid if the prefix is
// malformed or ambiguous, and ErrUnknownNamespace if nothing matches.
func (c *Client) Namespace(ctx context.Context, digits string) (id paging.NamespaceID, err error) {
	// The node matches whole bytes. A trailing odd digit is checked against its response.
	wholeByteDigits := digits[:len(digits)&^1]
	prefix, err := hex.DecodeString(wholeByteDigits)
	isHex := err == nil && strings.Trim(digits, "0123456789abcdefABCDEF") == ""
	if !isHex || len(digits) < 4 || len(digits) > 2*len(id) {
		return id, fmt.Errorf("namespace %q: want 4 to %d hex digits: %w", digits, 2*len(id), paging.ErrInvalid)
	}
	if len(prefix) == len(id) {
		return paging.NamespaceID(prefix), nil
	}

	// An Explain request without blocks only resolves the prefix.
	resp, err := callUnary(ctx, c, "namespace "+digits, c.service.Explain,
		&kvtierv1.ExplainRequest{NamespaceId: prefix})
	if err != nil {
		return id, err
	}

	full := resp.GetNamespaceId()
	if len(full) != len(id) || !strings.HasPrefix(hex.EncodeToString(full), strings.ToLower(digits)) {
		return id, fmt.Errorf("no namespace begins with %s: %w", digits, paging.ErrUnknownNamespace)
	}
	return paging.NamespaceID(full), nil
}

// Explain reports why blocks hit or miss the cache.
func (c *Client) Explain(ctx context.Context, r ExplainRequest) (*Explanation, error) {
	req := &kvtierv1.ExplainRequest{}
	if r.Namespace != (paging.NamespaceID{}) {
		req.NamespaceId = r.Namespace[:]
	}

	// Hashes and tokens are sent as packed byte strings.
	req.BlockHashes = paging.PackHashes(r.Hashes)
	for _, t := range r.Tokens {
		req.Tokens = binary.LittleEndian.AppendUint32(req.Tokens, t)
	}

	resp, err := callUnary(ctx, c, "explain", c.service.Explain, req)
	if err != nil {
		return nil, err
	}

	out := &Explanation{
		Namespace:    hex.EncodeToString(resp.GetNamespaceId()),
		Tenant:       resp.GetTenant(),
		Model:        resp.GetModel(),
		UsableBlocks: resp.GetUsableBlocks(),
		Blocks:       []BlockExplanation{},
	}

	for _, b := range resp.GetBlocks() {
		out.Blocks = append(out.Blocks, BlockExplanation{
			Name:    hex.EncodeToString(b.GetBlockHash()),
			Verdict: kvstatus.VerdictName(b.GetVerdict()),
			Text:    b.GetText(),
			Nodes:   append([]string{}, b.GetNodes()...),
		})
	}
	return out, nil
}

// SaveSnapshot writes the node's replica of the cluster directory to w. It has no
// timeout other than ctx.
func (c *Client) SaveSnapshot(ctx context.Context, w io.Writer) (bytes int64, err error) {
	stream, err := c.service.SaveSnapshot(ctx, &kvtierv1.SaveSnapshotRequest{})
	for err == nil {
		var chunk *kvtierv1.SaveSnapshotResponse
		if chunk, err = stream.Recv(); err != nil {
			break
		}
		var n int
		n, err = w.Write(chunk.GetData())
		bytes += int64(n)
		if err != nil {
			return bytes, fmt.Errorf("save snapshot: %w", err)
		}
	}

	if errors.Is(err, io.EOF) {
		return bytes, nil
	}
	return bytes, fmt.Errorf("save snapshot: %w", kvstatus.Err(err))
}

// snapshotChunkBytes is the amount of snapshot data per message.
const snapshotChunkBytes = 256 << 10

// RestoreSnapshot replaces the cluster directory with the snapshot in r, which is applied by the
// leader. It has no timeout other than ctx.
func (c *Client) RestoreSnapshot(ctx context.Context, r io.Reader) (nodes uint32, claims uint64, err error) {
	stream, err := c.service.RestoreSnapshot(ctx)
	if err != nil {
		return 0, 0, fmt.Errorf("restore snapshot: %w", kvstatus.Err(err))
	}

	for {
		buf := make([]byte, snapshotChunkBytes) // not reused: gRPC may use a message after Send has returned

		// A Reader may return data together with an error, so send the data first.
		n, err := r.Read(buf)
		if n > 0 && stream.Send(&kvtierv1.RestoreSnapshotRequest{Data: buf[:n]}) != nil {
			break // CloseAndRecv returns the real error
		}
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return 0, 0, fmt.Errorf("restore snapshot: %w", err)
		}
	}

	resp, err := stream.CloseAndRecv()
	if err != nil {
		return 0, 0, fmt.Errorf("restore snapshot: %w", kvstatus.Err(err))
	}
	return resp.GetNodes(), resp.GetClaims(), nil
}
