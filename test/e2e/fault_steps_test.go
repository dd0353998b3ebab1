//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// undrain returns node to service through the admin API of node via, retrying until it succeeds.
func (c *faultCluster) undrain(via, node int) {
	adminClient, err := admin.Open(client.Config{Socket: c.Fleet.Nodes[via].Daemon.Socket()})
	c.must(err)
	defer adminClient.Close()
	c.must(harness.Poll(c.t.Context(), func() (bool, error) {
		_, err := adminClient.Undrain(c.t.Context(), harness.NodeName(node))
		return err == nil, nil
	}))
}

// cutLink disconnects a node from the network for the given duration.
func (c *faultCluster) cutLink(node int, duration time.Duration) {
	c.net.ip(c.net.hub(), "link set %s down", c.net.port(node))
	c.sleep(duration)
	c.net.ip(c.net.hub(), "link set %s up", c.net.port(node))
}

// killAndRestart kills a node and restarts it after its peers have had time to detect the failure.
func (c *faultCluster) killAndRestart(victim int) {
	n := c.Fleet.Nodes[victim]
	n.BeginOutage()
	c.must(n.Crash(c.t.Context(), func() error {
		c.sleep(2 * faultDuration)
		return nil
	}))
	c.must(workload.AwaitReattach(c.t.Context(), c.Engines[victim], c.Namespace()))
	n.EndOutage()
}

// awaitOwner waits until all nodes agree on a live owner of the session.
func (c *faultCluster) awaitOwner(ctx context.Context, session string) (owner int) {
	c.t.Helper()
	var reported []string
	err := harness.Poll(ctx, func() (bool, error) {
		reported = reported[:0]
		for _, n := range c.Fleet.Nodes {
			adminClient, err := admin.Open(client.Config{Socket: n.Daemon.Socket()})
			if err != nil {
				return false, err
			}
			detail, err := adminClient.Session(ctx, "", session)
			_ = adminClient.Close()
			if err != nil || detail.Session.State != kvtierv1.SessionState_SESSION_STATE_ACTIVE ||
				!detail.Session.OwnerUp {
				return false, nil //nolint:nilerr // a restarted node may lag
			}
			reported = append(reported, fmt.Sprint(detail.Session.OwnerName, " ", detail.Session.Epoch))
		}

		for i := range c.Fleet.Nodes {
			if strings.HasPrefix(reported[0], harness.NodeName(i)+" ") {
				owner = i
			}
		}
		return reported[0] == reported[1] && reported[1] == reported[2], nil
	})
	if err != nil {
		c.t.Fatalf("the nodes do not agree on the owner of %s: %q: %v", session, reported, err)
	}
	return owner
}

// checkSessionUsable opens the session on a node, appends to it and verifies its blocks.
func (c *faultCluster) checkSessionUsable(ctx context.Context, node int, session string, hashes []paging.BlockHash) {
	c.t.Helper()
	e := c.Engines[node]
	extraBlock, err := c.StoreProbes(ctx, node, 1, false)
	c.must(err)
	s, err := e.Client.OpenSession(ctx, client.SessionOptions{Name: session, Namespace: e.Namespace})
	c.must(err)
	defer s.Close()

	if got := s.Info().Blocks; got != uint64(len(hashes)) {
		c.t.Errorf("%s has %d blocks, want %d", session, got, len(hashes))
	}

	c.must(s.Append(uint64(len(hashes)), extraBlock))
	c.must(s.Wait(ctx))

	// Blocks held by a peer may take a moment to reappear in the directory.
	c.must(harness.Poll(ctx, func() (bool, error) {
		lease, err := e.Client.Fetch(
			ctx,
			client.FetchRequest{
				Namespace: e.Namespace,
				Hashes:    hashes,
				Timeout:   workload.FetchTimeout,
			},
		)
		if err != nil {
			return false, err
		}
		e.VerifyPrefix(lease, hashes[:lease.UsableBlocks])
		return lease.UsableBlocks == len(hashes), lease.Release(ctx)
	}))
}
