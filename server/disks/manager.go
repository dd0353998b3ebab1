// Package disks keeps a node's cache disks in service.
//
// Each disk has a supervisor that opens it, attaches it to the tier hierarchy and watches it. A
// disk that cannot be opened, or that fails later, is detached and retried with backoff. Only the
// pages on that disk become unavailable, and the node keeps serving.
package disks

import (
	"context"
	"errors"
	"log/slog"
	"sync"

	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/nvme"
	"github.com/kvtier/kvtier/tier/storage"
)

// OpenFunc opens the driver of one disk. It returns the same errors as nvme.Open.
type OpenFunc func(ctx context.Context, cfg nvme.Config) (storage.Durable, error)

// OpenNVMe is the production OpenFunc.
func OpenNVMe(ctx context.Context, cfg nvme.Config) (storage.Durable, error) {
	driver, err := nvme.Open(ctx, cfg)
	if err != nil {
		return nil, err
	}
	return driver, nil
}

// Manager owns the disks of a node, of which there may be none. After Start, it is safe for
// concurrent use.
type Manager struct {
	disks   []*supervisor
	budgets *budgetFile
	room    *roomKeeper // nil without KeepRoom
	stop    context.CancelFunc
	workers sync.WaitGroup
}

// New returns a Manager for the disks in cfg, which must have its defaults applied. It does not
// access the disks.
func New(cfg config.Config, open OpenFunc, log *slog.Logger) *Manager {
	m := &Manager{budgets: loadBudgets(cfg, log), stop: func() {}}
	for i, path := range cfg.DiskPaths() {
		m.disks = append(m.disks, &supervisor{
			index:  i,
			open:   open,
			budget: m.budgets.byDisk[path],
			loaded: make(chan struct{}),
			cfg: nvme.Config{
				Dir:         path,
				MustExist:   len(cfg.NVMeDirs) > 0,
				BudgetBytes: int64(cfg.NVMeBytes),
				ReadDepth:   cfg.NVMeReadDepth,
				WriteDepth:  cfg.NVMeWriteDepth,
				Logger:      log.With("disk", path),

				KeepFreePercent: cfg.KeepFreePercent(),
			},
		})
	}
	return m
}

// Configs returns the value for tier.Config.Disks.
func (m *Manager) Configs() (configs []tier.Disk) {
	for _, d := range m.disks {
		configs = append(configs, tier.Disk{
			Name:        d.cfg.Dir,
			BudgetBytes: d.cfg.BudgetBytes,
			ReadDepth:   d.cfg.ReadDepth,
			WriteBudget: d.budget,
		})
	}
	return configs
}

// Start attaches the disks in the background, and supervises them until Close. nodeID identifies
// this node. A disk that was written by another node is reset, unless nodeID is empty.
func (m *Manager) Start(ctx context.Context, hier *tier.Hierarchy, nodeID string) {
	ctx, m.stop = context.WithCancel(context.WithoutCancel(ctx))
	for _, d := range m.disks {
		d.hier = hier
		d.cfg.Owner = nodeID
		m.workers.Go(func() { d.run(ctx) })
	}
	m.workers.Go(func() { m.budgets.saveLoop(ctx) })
	if m.room != nil {
		m.workers.Go(func() { m.room.measureLoop(ctx) })
	}
}

// AwaitLoaded waits until each disk has loaded its index or failed once, or until ctx ends.
func (m *Manager) AwaitLoaded(ctx context.Context) {
	for _, d := range m.disks {
		select {
		case <-d.loaded:
		case <-ctx.Done():
		}
	}
}

// Statuses returns the status of each disk, in the configured order.
func (m *Manager) Statuses() (statuses []Status) {
	for _, d := range m.disks {
		statuses = append(statuses, d.status())
	}
	return statuses
}

// Close closes all disks concurrently. The hierarchy must be closed first.
func (m *Manager) Close() error {
	m.stop()
	m.workers.Wait()

	var errs []error
	for _, d := range m.disks {
		errs = append(errs, d.closeErr)
	}
	return errors.Join(errs...)
}
