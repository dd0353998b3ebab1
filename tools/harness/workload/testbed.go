package workload

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
)

// ConvergeTimeout limits waits for the nodes of a cluster to agree.
const ConvergeTimeout = 30 * time.Second

// Testbed is a set of daemons that store verifiable pages of one size. The zero value is empty.
type Testbed struct {
	Daemons []*harness.Daemon
	Content Content

	// Set by Register.
	Namespace paging.NamespaceID
	PageBytes int64

	WrongPages int64 // counted by VerifyAndRelease
}

// StartDaemon starts a daemon in dir with the given extra arguments and adds it to t.Daemons.
func (t *Testbed) StartDaemon(ctx context.Context, cfg harness.NodeConfig, dir string, args []string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	cfg.Dir = dir
	cfg.Args = append(args, cfg.Args...)
	d, err := harness.StartDaemon(ctx, cfg)
	if err != nil {
		return err
	}
	t.Daemons = append(t.Daemons, d)
	return nil
}

// StopDaemons stops all daemons.
func (t *Testbed) StopDaemons(ctx context.Context) (err error) {
	for _, d := range t.Daemons {
		err = errors.Join(err, harness.StopDaemon(ctx, d))
	}
	return err
}

// TotalCPU returns the CPU time used by the daemons and this process.
func (t *Testbed) TotalCPU() (time.Duration, error) {
	sum := harness.SelfCPU()
	for _, d := range t.Daemons {
		cpu, err := harness.ProcessCPU(d.PID())
		if err != nil {
			return 0, err
		}
		sum += cpu
	}
	return sum, nil
}

// Register registers the namespace of the named model with the given clients.
func (t *Testbed) Register(ctx context.Context, model string, pageBytes int64, clients ...*client.Client) (err error) {
	t.PageBytes = pageBytes
	for _, c := range clients {
		if t.Namespace, err = c.RegisterNamespace(ctx, NewNamespace(model, 16, pageBytes)); err != nil {
			return err
		}
	}
	return nil
}

// PageID identifies a page in the registered namespace.
func (t *Testbed) PageID(hash paging.BlockHash, part int) paging.PageID {
	return paging.PageID{BlockID: paging.BlockID{Namespace: t.Namespace, Hash: hash}, Part: part}
}

// VerifyAndRelease verifies every page of a lease and releases it. A miss is an error.
func (t *Testbed) VerifyAndRelease(ctx context.Context, lease *client.Lease, hashes []paging.BlockHash) error {
	if len(lease.Misses) > 0 || lease.Rows != len(hashes) {
		return errors.Join(
			fmt.Errorf("fetched %d of %d blocks, misses: %+v: %w",
				lease.Rows, len(hashes), lease.Misses, paging.ErrUnavailable),
			lease.Release(ctx),
		)
	}

	// A failed Close means that the page changed while it was leased, so it also counts as wrong.
	for row := range lease.Rows {
		view, ok := lease.Page(row, 0)
		if !ok || int64(len(view.Bytes())) != t.PageBytes ||
			t.Content.Check(view.Bytes(), t.PageID(hashes[row], 0)) >= 0 {
			t.WrongPages++
		}
		if ok {
			if err := view.Close(); err != nil {
				t.WrongPages++
			}
		}
	}
	return lease.Release(ctx)
}
