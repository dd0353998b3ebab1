// Package servertest runs in-process nodes for tests.
package servertest

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/host"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/disks"
	"github.com/kvtier/kvtier/tier/hbm"
	"github.com/kvtier/kvtier/tier/ram"
	"github.com/kvtier/kvtier/tier/storage"
)

// Node is a running in-process node.
type Node struct {
	*server.Server
	Config config.Config // with defaults applied

	stop context.CancelFunc
	done chan struct{}
	err  error // the result of Serve; valid once done is closed
}

// Config returns the configuration of a small RAM-only node without HTTP.
func Config(t testing.TB) config.Config {
	t.Helper()

	// t.TempDir can exceed the length limit of a socket path.
	dir, err := os.MkdirTemp("", "kvt")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { os.RemoveAll(dir) })
	return config.Config{
		Socket: filepath.Join(dir, "s"), HTTPListen: config.Off,
		RAMBytes: 32 << 20, StagingBytes: 1 << 20, ShutdownTimeout: 40 * time.Second,

		// A busy test machine must not look like a failed node.
		ElectionTimeout: 4 * time.Second, PeerTimeout: 20 * time.Second, AuthTimeout: 10 * time.Minute,
	}
}

// Drivers returns the production RAM and NVMe drivers, and an HBM driver on an emulated device.
func Drivers() server.Drivers {
	d := new(drivers)
	return server.Drivers{Devices: findDevices, HBM: d.openHBM, RAM: d.openRAM, NVMe: disks.OpenNVMe}
}

// findDevices returns the configured devices without probing any hardware.
func findDevices(cfg config.Config) (devices attach.Devices, _ error) {
	names, err := cfg.ParseDevices()
	for _, name := range names {
		devices = append(devices, &attach.Device{Device: name, NUMANode: storage.AnyNUMANode})
	}
	return devices, err
}

// drivers remembers the HBM arenas it opened, so that RAM can be registered with them.
type drivers struct{ hbm hbm.Arenas }

// deviceTier is an HBM arena that owns its device.
type deviceTier struct {
	*hbm.Arena
	device gpu.Device
}

func (t *deviceTier) Close() error { return errors.Join(t.Arena.Close(), t.device.Close()) }

func (d *drivers) openHBM(
	ctx context.Context,
	cfg config.Config,
	name config.Device,
	log *slog.Logger,
	changed func(string),
) (attach.HBM, error) {
	hostCfg := host.Config{Ordinal: name.Ordinal, MemoryBytes: int64(cfg.HBMBytes) + 1<<20}
	device, err := host.Open(hostCfg)
	if err != nil {
		return nil, err
	}

	quotas := map[string]int64{}
	for _, t := range cfg.Tenants {
		quotas[t.Name] = int64(t.HBMBytes)
	}
	arena, err := hbm.Open(ctx,
		hbm.Config{Device: device, BudgetBytes: int64(cfg.HBMBytes), Quotas: quotas, Changed: changed, Logger: log})
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}
	d.hbm = append(d.hbm, arena)
	return &deviceTier{arena, device}, nil
}

func (d *drivers) openRAM(
	ctx context.Context,
	cfg config.Config,
	log *slog.Logger,
	changed func(string),
) (attach.RAM, error) {
	quotas := map[string]int64{}
	for _, t := range cfg.Tenants {
		quotas[t.Name] = int64(t.RAMBytes)
	}

	c := ram.Config{
		BudgetBytes:     int64(cfg.RAMBytes),
		Quotas:          quotas,
		HugePages:       cfg.HugePages,
		WritableTenants: cfg.WritableTenants(),
		Changed:         changed,
		Logger:          log,
	}

	if d.hbm != nil {
		c.Mapped = func(extent []byte, _ int) func() { return d.hbm.Register(extent) }
	}

	arena, err := ram.Open(ctx, c)
	if err != nil {
		return nil, err
	}
	return arena, nil
}

// Start runs a node until the test ends, and waits for its disks to load. The test fails if the node
// does not shut down cleanly.
func Start(t testing.TB, cfg config.Config, drivers server.Drivers) *Node {
	t.Helper()
	n := StartLoading(t, cfg, drivers)
	n.AwaitDisks(t.Context())
	return n
}

// StartLoading is like Start, but does not wait for the disks.
func StartLoading(t testing.TB, cfg config.Config, drivers server.Drivers) *Node {
	t.Helper()
	srv, err := server.Open(t.Context(), cfg, server.Options{Drivers: drivers, Version: "test"})
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(context.Background())
	node := &Node{Server: srv, Config: cfg.WithDefaults(), stop: cancel, done: make(chan struct{})}
	go func() {
		defer close(node.done)
		node.err = srv.Serve(ctx)
	}()

	t.Cleanup(func() {
		if err := node.Stop(); err != nil {
			t.Errorf("the node did not shut down cleanly: %v", err)
		}
	})

	// Writers with a short timeout would otherwise find the memory tiers smaller than configured.
	testutil.Eventually(t, "the memory tiers reach their full size", func() bool {
		stats := srv.Metrics()
		return !isGrowing(&stats.RAM) && !isGrowing(stats.HBM)
	})
	return node
}

// isGrowing reports whether a memory tier is still being allocated and has not failed to grow.
func isGrowing(u *storage.Usage) bool {
	return u != nil && u.Growing && u.Reason == ""
}

// Stop shuts the node down and returns the result of Serve. It is idempotent.
func (n *Node) Stop() error {
	n.stop()
	<-n.done
	return n.err
}
