package harness

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
)

// Fleet is daemons on this machine: the nodes of one cluster, or as many that know
// nothing of each other. Not safe for concurrent use; its nodes are.
type Fleet struct {
	Nodes []*Node
}

// StartFleet starts nodes in directories of their own under dir; the first one of a
// cluster is there before the others join it. cfg.Dir is set for each.
func StartFleet(ctx context.Context, cfg NodeConfig, dir string, size int, alone bool) (_ *Fleet, err error) {
	f := &Fleet{}
	defer func() {
		if err != nil {
			err = errors.Join(err, f.Close(ctx))
		}
	}()
	first := ""
	for i := range size {
		c := cfg
		c.Dir = filepath.Join(dir, NodeName(i))
		if err := os.Mkdir(c.Dir, 0o700); err != nil {
			return nil, fmt.Errorf("directory of a node: %w", err)
		}
		c.Args = slices.Clone(cfg.Args)
		if !alone {
			c.Args = append(c.Args, MemberArgs(i, first)...)
		}
		n, err := StartNode(ctx, c)
		if err != nil {
			return nil, fmt.Errorf("node %d: %w", i+1, err)
		}
		f.Nodes = append(f.Nodes, n)
		if alone {
			continue
		}
		at := n.Daemon.Ready("peers")
		// Its ports stay over restarts, as those of a service do.
		n.Config.Args = append(n.Config.Args, "--peer-listen", at, "--gossip-listen", n.Daemon.Ready("gossip"))
		if i == 0 {
			first = at
		}
	}
	return f, nil
}

// NodeName is the name of node i for people.
func NodeName(i int) string { return fmt.Sprintf("n%d", i+1) }

// MemberArgs makes node i one of a cluster whose first node is at first.
func MemberArgs(i int, first string) []string {
	args := []string{"--name", NodeName(i), "--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0"}
	if i == 0 {
		return append(args, "--bootstrap")
	}
	return append(args, "--join", first)
}

// Close stops all nodes at once, by force if ctx has ended.
func (f *Fleet) Close(ctx context.Context) error {
	errs := make([]error, len(f.Nodes))
	var all sync.WaitGroup
	for i, n := range f.Nodes {
		all.Go(func() { errs[i] = n.Close(ctx) }) // owner: close; ends with the process
	}
	all.Wait()
	return errors.Join(errs...)
}
