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

// RemoveNode removes a stopped node, given by name or ID prefix, and returns its name. It returns
// ErrInvalid if the node is running or needed for the quorum, and ErrUnavailable without a quorum. It
// can take 20 s to confirm that the node has stopped.
func (c *Client) RemoveNode(ctx context.Context, node string) (name string, err error) {
	resp, err := callUnary(ctx, c, "remove "+node, c.service.RemoveNode, &kvtierv1.RemoveNodeRequest{Node: node})
	return resp.GetName(), err
}

// Health describes the cluster as a whole.
type Health struct {
	Healthy          bool     `json:"healthy"` // there are no problems
	Quorum           bool     `json:"quorum"`
	FailureTolerance int      `json:"failure_tolerance"` // voters that can fail without a loss of quorum
	Voters           int      `json:"voters"`            // 0 if the node is in no cluster
	HealthyVoters    int      `json:"healthy_voters"`
	Nodes            int      `json:"nodes"` // all nodes except those that are drained and stopped
	ReadyNodes       int      `json:"ready_nodes"`
	Problems         []string `json:"problems"`
}

// Health checks the cluster. An unhealthy cluster is reported in the result, not as an error.
func (c *Client) Health(ctx context.Context) (*Health, error) {
	resp, err := callUnary(ctx, c, "health", c.service.GetHealth, &kvtierv1.GetHealthRequest{})
	if err != nil {
		return nil, err
	}

	return &Health{
		Healthy:          len(resp.GetProblems()) == 0,
		Quorum:           resp.GetQuorum(),
		FailureTolerance: int(resp.GetFailureTolerance()),
		Voters:           int(resp.GetVoters()),
		HealthyVoters:    int(resp.GetHealthyVoters()),
		Nodes:            int(resp.GetNodes()),
		ReadyNodes:       int(resp.GetReadyNodes()),
		Problems:         append([]string{}, resp.GetProblems()...),
	}, nil
}
