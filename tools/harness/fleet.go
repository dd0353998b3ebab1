package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// Fleet is a set of local nodes, either clustered or standalone. Only its individual nodes are safe
// for concurrent use.
type Fleet struct {
	Nodes []*Node
}

// StartFleet starts size nodes in subdirectories of dir. Unless standalone is set, the first node
// bootstraps a cluster and the others join it.
func StartFleet(ctx context.Context, cfg NodeConfig, dir string, size int, standalone bool) (_ *Fleet, err error) {
	f := &Fleet{}
	defer func() {
		if err != nil {
			err = errors.Join(err, f.Close(ctx))
		}
	}()

	// The nodes start one at a time, because the others join the address that the first one
	// reports.
	seedAddr := ""
	for i := range size {
		c := cfg
		c.Dir = filepath.Join(dir, NodeName(i))
		if err := os.Mkdir(c.Dir, 0o700); err != nil {
			return nil, fmt.Errorf("create node directory: %w", err)
		}

		c.Args = slices.Clone(cfg.Args)
		if !standalone {
			c.Args = append(c.Args, MemberArgs(i, seedAddr)...)
		}

		n, err := StartNode(ctx, c)
		if err != nil {
			return nil, fmt.Errorf("node %d: %w", i+1, err)
		}

		f.Nodes = append(f.Nodes, n)
		if i == 0 {
			seedAddr = n.Daemon.ReadyField("peers")
		}
	}
	return f, nil
}

// NodeName returns the name of the node with index i.
func NodeName(i int) string { return fmt.Sprintf("n%d", i+1) }

// MemberArgs returns the serve arguments with which node i joins seedAddr. Node 0 bootstraps
// instead.
func MemberArgs(i int, seedAddr string) []string {
	args := []string{"--name", NodeName(i), "--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0"}
	if i == 0 {
		return append(args, "--bootstrap")
	}
	return append(args, "--join", seedAddr)
}

// InitCluster creates a cluster through the node at socket, once the given number of nodes respond.
// With force, it ignores join addresses that do not respond.
func InitCluster(ctx context.Context, socket string, nodes int, force bool) error {
	adminClient, err := admin.Open(client.Config{Socket: socket})
	if err != nil {
		return err
	}
	defer adminClient.Close() //nolint:errcheck // nothing to flush

	return Poll(ctx, func() (bool, error) {
		_, err := adminClient.InitCluster(ctx, admin.InitOptions{Expect: nodes, Force: force})
		if errors.Is(err, paging.ErrUnavailable) {
			return false, nil
		}
		return true, err
	})
}

// Close stops all nodes concurrently, or kills them if ctx has ended.
func (f *Fleet) Close(ctx context.Context) error {
	errs := make([]error, len(f.Nodes))
	var wg sync.WaitGroup
	for i, n := range f.Nodes {
		wg.Go(func() { errs[i] = n.Close(ctx) })
	}
	wg.Wait()
	return errors.Join(errs...)
}
