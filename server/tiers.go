package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"slices"
	"syscall"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/placement"
	"github.com/kvtier/kvtier/tier"
)

// Drivers open the storage tiers. The server closes what they return.
//
// An arena must call added whenever it assigns memory to a tenant, without holding its own locks.
type Drivers struct {
	// RAM is required.
	RAM func(ctx context.Context, cfg config.Config, log *slog.Logger, added func(tenant string)) (attach.RAM, error)
	// HBM is used if Config.HBMBytes is set. It is opened before RAM and closed after it.
	HBM func(ctx context.Context, cfg config.Config, log *slog.Logger, added func(tenant string)) (attach.HBM, error)
	// NVMe is used if Config.NVMeBytes is set.
	NVMe func(ctx context.Context, cfg config.Config, dir string, log *slog.Logger) (tier.Durable, error)
}

// tierSet owns the tier drivers and the hierarchy over them. It does not change after open.
type tierSet struct {
	cfg  config.Config
	opts Options

	hier *tier.Hierarchy
	ram  attach.RAM
	hbm  attach.HBM   // optional
	nvme tier.Durable // optional

	diskFailure     string // why the configured disk tier is disabled, if it is
	diskIndexResets uint64
}

// open opens all tiers and loads the disk index. peers is nil on a standalone node. The caller must
// call close even if open fails.
func (t *tierSet) open(ctx context.Context, peers tier.Peers, extentsAdded func(tenant string)) error {
	if t.cfg.HBMBytes > 0 {
		if t.opts.Drivers.HBM == nil {
			return fmt.Errorf("hbm: no device driver is available; set hbm to 0: %w", paging.ErrInvalid)
		}
		hbm, err := t.opts.Drivers.HBM(ctx, t.cfg, t.opts.Logger, extentsAdded)
		if err != nil {
			return fmt.Errorf("hbm tier: %w", err)
		}
		t.hbm = hbm
	}

	ram, err := t.opts.Drivers.RAM(ctx, t.cfg, t.opts.Logger, extentsAdded)
	if err != nil {
		return fmt.Errorf("ram tier: %w", err)
	}

	t.ram = ram
	if err := t.openDisk(ctx); err != nil {
		return err
	}

	quotas := map[string]tier.Quota{}
	for _, tenant := range t.cfg.Tenants {
		quotas[tenant.Name] = tier.Quota{
			RAMBytes:    int64(tenant.RAMBytes),
			DiskBytes:   int64(tenant.NVMeBytes),
			DeviceBytes: int64(tenant.HBMBytes),
		}
	}

	err = t.openHierarchy(ctx, tier.Config{
		Arena:        t.ram,
		Peers:        peers,
		TrackChanges: peers != nil,
		RAMPolicy:    t.cfg.Policy,
		DiskPolicy:   t.cfg.Policy,
		Quotas:       quotas,
		MaxPageBytes: t.ram.MaxPageBytes(),
		FlushDelay:   t.cfg.FlushAfter,
		Logger:       t.opts.Logger,
	})
	if err != nil {
		return fmt.Errorf("tiers: %w", err)
	}
	return nil
}

// openDisk opens the disk tier, if configured. A full, read-only or failing disk only disables the
// tier, and its contents are left untouched.
func (t *tierSet) openDisk(ctx context.Context) error {
	if t.cfg.NVMeBytes == 0 {
		return nil
	}
	if t.opts.Drivers.NVMe == nil {
		return fmt.Errorf("nvme: no disk driver is available; set nvme to 0: %w", paging.ErrInvalid)
	}

	disk, err := t.opts.Drivers.NVMe(ctx, t.cfg, t.cfg.NVMeDir(), t.opts.Logger)
	if errors.Is(err, paging.ErrCorrupt) {
		// After reporting a corrupt index, the driver starts empty on the next open.
		t.recordIndexReset(err)
		disk, err = t.opts.Drivers.NVMe(ctx, t.cfg, t.cfg.NVMeDir(), t.opts.Logger)
	}

	switch {
	case err == nil:
		t.nvme = disk
	case ctx.Err() == nil && isDiskFault(err):
		t.disableDisk(err)
	default:
		return fmt.Errorf("nvme tier: %w", err)
	}
	return nil
}

// openHierarchy opens the hierarchy, which reads the whole disk index. A corrupt index resets the
// disk tier once. Any other disk fault disables it.
func (t *tierSet) openHierarchy(ctx context.Context, cfg tier.Config) (err error) {
	if t.hbm != nil {
		cfg.Devices = []tier.Device{t.hbm}
	}
	for retried := false; ; retried = true {
		var disks []tier.Durable
		if t.nvme != nil {
			disks = append(disks, t.nvme)
		}
		t.hier, err = tier.OpenWithDisks(ctx, cfg, disks...)
		if err == nil || t.nvme == nil || ctx.Err() != nil || !isDiskFault(err) {
			return err
		}

		closeErr := t.nvme.Close()
		t.nvme = nil
		if retried || closeErr != nil || !errors.Is(err, paging.ErrCorrupt) {
			t.disableDisk(errors.Join(err, closeErr))
			continue
		}

		t.recordIndexReset(err)
		if err := t.openDisk(ctx); err != nil {
			return err
		}
	}
}

func (t *tierSet) recordIndexReset(cause error) {
	t.diskIndexResets++
	t.opts.Logger.Error("nvme index is corrupt; starting with an empty tier", "reason", cause)
}

func (t *tierSet) disableDisk(cause error) {
	t.diskFailure = fmt.Sprintf("running with RAM only: %v; fix the disk and restart the node",
		withRemediation(t.cfg.Dir, cause))
	t.opts.Logger.Error("nvme tier is disabled", "reason", t.diskFailure)
}

// usage returns the budget and the used bytes of each tier, for the planner.
func (t *tierSet) usage() (budget, used placement.TierBytes) {
	u := t.ram.Usage()
	budget[placement.RAM], used[placement.RAM] = u.BudgetBytes, u.PageBytes
	if t.nvme != nil {
		u = t.nvme.Usage()
		budget[placement.NVMe], used[placement.NVMe] = u.BudgetBytes, u.PageBytes
	}
	if t.hbm != nil {
		u = t.hbm.Usage()
		budget[placement.HBM], used[placement.HBM] = u.BudgetBytes, u.PageBytes
	}
	return budget, used
}

// capacity returns the tier sizes that the node announces to its cluster.
func (t *tierSet) capacity() []*kvtierv1.TierCapacity {
	out := []*kvtierv1.TierCapacity{{Tier: kvtierv1.Tier_TIER_RAM, Bytes: uint64(t.cfg.RAMBytes)}}
	if t.nvme != nil {
		out = append(out, &kvtierv1.TierCapacity{Tier: kvtierv1.Tier_TIER_NVME, Bytes: uint64(t.cfg.NVMeBytes)})
	}
	return out
}

// close flushes dirty pages until ctx ends, then closes the drivers.
func (t *tierSet) close(ctx context.Context) error {
	var errs []error
	if t.hier != nil {
		errs = append(errs, t.hier.Close(ctx))
	}
	for _, driver := range []io.Closer{t.nvme, t.ram, t.hbm} {
		if driver != nil {
			errs = append(errs, driver.Close())
		}
	}
	return errors.Join(errs...)
}

// isDiskFault distinguishes a failing disk from a misconfiguration, which should abort startup.
func isDiskFault(err error) bool {
	isAny := func(targets ...error) bool {
		return slices.ContainsFunc(targets, func(target error) bool { return errors.Is(err, target) })
	}
	if isAny(fs.ErrPermission, syscall.EMFILE, syscall.ENFILE) {
		return false
	}
	return isAny(paging.ErrNoSpace, paging.ErrIO, paging.ErrCorrupt,
		syscall.ENOSPC, syscall.EDQUOT, syscall.EROFS, syscall.EIO)
}

// withRemediation adds advice to an error caused by a full or read-only file system.
func withRemediation(dir string, err error) error {
	if errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT) {
		return fmt.Errorf("the file system of %s is full; free some space: %w", dir, err)
	}
	if errors.Is(err, syscall.EROFS) {
		return fmt.Errorf("the file system of %s is read-only; check dmesg and remount it: %w", dir, err)
	}
	return err
}
