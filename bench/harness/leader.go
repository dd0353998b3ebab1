package harness

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// settleWithin bounds the wait for the directory of a new cluster to have all its
// voters: each takes the leader about a second.
const settleWithin = 30 * time.Second

const pollInterval = 5 * time.Millisecond

// Status asks one node how the cluster is. A node that is alone is an error.
func (f *Fleet) Status(ctx context.Context, node int) (*admin.Status, error) {
	adminClient, err := admin.Open(client.Config{Socket: SocketIn(f.Nodes[node].Config.Dir)})
	if err != nil {
		return nil, err
	}
	defer adminClient.Close() //nolint:errcheck // only asked
	s, err := adminClient.Status(ctx)
	if err != nil {
		return nil, err
	}
	if s.Cluster == nil {
		return nil, fmt.Errorf("node %d is of no cluster: %w", node+1, paging.ErrInvalid)
	}
	return s, nil
}

// Leader is the node that leads the directory, as it says itself.
func (f *Fleet) Leader(ctx context.Context) (leader int, err error) {
	err = Poll(ctx, func() (bool, error) {
		for i := range f.Nodes {
			s, err := f.Status(ctx, i)
			if err != nil {
				return false, err
			}
			if s.Cluster.Leader == s.Node {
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

// Settle waits until every node is seen by the leader and, of three and more, one
// may be lost: three are voters.
func (f *Fleet) Settle(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, settleWithin)
	defer cancel()
	leader, err := f.Leader(ctx)
	if err != nil {
		return err
	}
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
		return fmt.Errorf("the cluster has not come together: %w", err)
	}
	return nil
}

// Poll asks again and again until the answer is yes.
func Poll(ctx context.Context, ask func() (bool, error)) error {
	tick := time.NewTicker(pollInterval)
	defer tick.Stop()
	for {
		yes, err := ask()
		if yes || err != nil {
			return err
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
