package admin

import (
	"context"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// InitOptions configures InitCluster.
type InitOptions struct {
	Expect int  // the minimum number of nodes at the join addresses, including the queried one
	Force  bool // ignore join addresses that do not respond
}

// InitCluster creates the cluster unless it exists. It is safe to repeat and to call on several
// nodes at once. It returns ErrUnavailable if the caller should retry, and ErrIncompatible if the node
// is standalone or its join addresses belong to several clusters.
func (c *Client) InitCluster(ctx context.Context, o InitOptions) (*kvtierv1.InitClusterResponse, error) {
	req := &kvtierv1.InitClusterRequest{Expect: uint32(max(0, o.Expect)), Force: o.Force}
	return callUnary(ctx, c, "cluster init", c.service.InitCluster, req)
}

// RemoveNode removes a stopped node, given by name or ID prefix. It returns
// ErrInvalid if the node is running or needed for the quorum, and ErrUnavailable without a quorum. It
// can take 20 s to confirm that the node has stopped.
func (c *Client) RemoveNode(ctx context.Context, node string) (*kvtierv1.RemoveNodeResponse, error) {
	return callUnary(ctx, c, "remove "+node, c.service.RemoveNode, &kvtierv1.RemoveNodeRequest{Node: node})
}

// FinalizeUpgrade raises the cluster version to the release that the nodes run, after which they cannot be
// rolled back. It returns ErrIncompatible if their releases differ, and ErrUnavailable without a quorum.
func (c *Client) FinalizeUpgrade(ctx context.Context) (*kvtierv1.FinalizeUpgradeResponse, error) {
	return callUnary(ctx, c, "cluster finalize", c.service.FinalizeUpgrade, &kvtierv1.FinalizeUpgradeRequest{})
}

// Health checks the cluster. An unhealthy cluster is reported in the result, not as an error.
func (c *Client) Health(ctx context.Context) (*kvtierv1.GetHealthResponse, error) {
	return callUnary(ctx, c, "health", c.service.GetHealth, &kvtierv1.GetHealthRequest{})
}
