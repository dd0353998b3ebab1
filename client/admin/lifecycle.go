package admin

import (
	"context"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// InitOptions configures InitCluster.
type InitOptions struct {
	Expect int  // the minimum number of nodes at the join addresses, including the queried one
	Force  bool // ignore join addresses that cannot be asked
}

// InitResult is the outcome of InitCluster.
type InitResult struct {
	Cluster string `json:"cluster"` // UUID
	Created bool   `json:"created"` // false if it existed already
	Nodes   int    `json:"nodes"`   // nodes that were waiting when it was created
}

// InitCluster creates the cluster unless it exists. It is safe to repeat and to call on several
// nodes at once. It returns ErrUnavailable if the caller should retry, and ErrIncompatible if the node
// is standalone or its join addresses belong to several clusters.
func (c *Client) InitCluster(ctx context.Context, o InitOptions) (InitResult, error) {
	req := &kvtierv1.InitClusterRequest{Expect: uint32(max(0, o.Expect)), Force: o.Force}
	resp, err := callUnary(ctx, c, "cluster init", c.service.InitCluster, req)
	return InitResult{Cluster: resp.GetCluster(), Created: resp.GetCreated(), Nodes: int(resp.GetNodes())}, err
}
