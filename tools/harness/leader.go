package harness

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// stableTimeout limits cluster formation. Promoting each voter takes about a second.
const stableTimeout = 30 * time.Second

const pollInterval = 5 * time.Millisecond

// errJoining is the error of a member that has restarted. It serves its engines before it has loaded the directory.
var errJoining = errors.New("it is still joining its cluster")

// Status returns a node's status. It fails if the node is standalone or still joining.
func (f *Fleet) Status(ctx context.Context, node int) (*kvtierv1.GetStatusResponse, error) {
	adminClient, err := admin.Open(client.Config{Socket: SocketIn(f.Nodes[node].Config.Dir)})
	if err != nil {
		return nil, err
	}
	defer adminClient.Close() //nolint:errcheck // read-only use

	s, err := adminClient.Status(ctx)
	if err != nil {
		return nil, err
	}
	if s.Cluster == nil && s.State == "joining" {
		return nil, fmt.Errorf("node %d: %w", node+1, errJoining)
	}
	if s.Cluster == nil {
		return nil, fmt.Errorf("node %d is not in a cluster: %w", node+1, paging.ErrInvalid)
	}
	return s, nil
}

// Leader waits until a node reports itself as the Raft leader and returns its index.
func (f *Fleet) Leader(ctx context.Context) (leader int, err error) {
	err = Poll(ctx, func() (bool, error) {
		for i := range f.Nodes {
			s, err := f.Status(ctx, i)
			if errors.Is(err, errJoining) {
				continue
			}
			if err != nil {
				return false, err
			}
			if bytes.Equal(s.Cluster.Leader, s.Node) {
				leader = i
				return true, nil
			}
		}
		return false, nil
	})
	if err != nil {
		return 0, fmt.Errorf("find the leader: %w", err)
	}
	return leader, nil
}

// AwaitStable waits until the leader sees every node and, given three or more nodes, has three
// voters.
func (f *Fleet) AwaitStable(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, stableTimeout)
	defer cancel()

	leader, err := f.Leader(ctx)
	if err != nil {
		return err
	}

	// A cluster of one or two nodes is stable with a single voter.
	voters := 1
	if len(f.Nodes) >= 3 {
		voters = 3
	}

	err = Poll(ctx, func() (bool, error) {
		s, err := f.Status(ctx, leader)
		if err != nil {
			return false, err
		}
		c := s.Cluster
		return int(c.NodesSeen) == len(f.Nodes) && int(c.Replicas) == len(f.Nodes) && int(c.Voters) >= voters, nil
	})
	if err != nil {
		return fmt.Errorf("wait for the cluster to stabilize: %w", err)
	}
	return nil
}

// Poll calls cond until it returns true or an error, or until ctx ends.
func Poll(ctx context.Context, cond func() (bool, error)) error {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()

	for {
		done, err := cond()
		if done || err != nil {
			return err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
