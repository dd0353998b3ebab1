package server_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server"
	"github.com/kvtier/kvtier/server/attach"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/server/servertest"
	"github.com/kvtier/kvtier/tier/storage"
)

// tpEngine is a tensor-parallel engine on a node with one emulated GPU per rank. The ranks use the
// devices in reverse order, so the tests fail if the node assumes that rank i uses device i.
type tpEngine struct {
	node      testNode
	ns        paging.NamespaceID
	scheduler *client.Client
	ranks     []*client.Client
}

// startTPEngine starts a node with tp devices, and connects a scheduler and tp ranks to it.
func startTPEngine(t *testing.T, cfg config.Config, drivers server.Drivers, tp int) *tpEngine {
	t.Helper()
	ns := testNamespace(4096, tp)
	ns.Layout.TP = uint32(tp)
	cfg.HBMBytes = 16 << 20
	cfg.StagingBytes = 256 << 10
	for rank := range tp {
		cfg.Devices = append(cfg.Devices, fmt.Sprintf("host:%d", rank))
		ns.Layout.Parts[rank].Ranks = []uint32{uint32(rank)}
	}

	e := &tpEngine{node: testNode{servertest.Start(t, cfg, drivers)}}
	connect := func(cfg client.Config) *client.Client {
		cfg.Group, cfg.GroupSecret = "engine", make([]byte, 16)
		c := e.node.client(t, cfg)

		var err error
		if e.ns, err = c.RegisterNamespace(t.Context(), ns); err != nil {
			t.Fatal(err)
		}
		return c
	}

	e.scheduler = connect(client.Config{})
	for rank := range tp {
		device := cfg.Devices[tp-1-rank]
		rankConfig := client.Config{Ranks: []uint32{uint32(rank)}, Device: device, DevicePool: true}
		e.ranks = append(e.ranks, connect(rankConfig))
	}
	return e
}

// fetchAndVerify fetches a rank's pages into targetTier, verifies them and returns the number of
// blocks. With a zero timeout, it gets only the pages that are already in RAM or HBM.
func (e *tpEngine) fetchAndVerify(
	t *testing.T,
	rank int,
	hashes []paging.BlockHash,
	targetTier client.Tier,
	timeout time.Duration,
) int {
	t.Helper()
	lease, err := e.ranks[rank].Fetch(
		t.Context(),
		client.FetchRequest{
			Namespace:  e.ns,
			Hashes:     hashes,
			Parts:      paging.PartsOf(rank),
			TargetTier: targetTier,
			Timeout:    timeout,
		},
	)
	if err != nil {
		t.Fatal(err)
	}

	for row := range lease.UsableBlocks {
		page, _ := lease.Page(row, rank)
		if string(page.Bytes()) != string(expectedPage(4096, hashes[row], rank)) {
			t.Errorf("rank %d, block %d: wrong bytes", rank, row)
		}
		page.Close()
	}
	if err := lease.Release(t.Context()); err != nil {
		t.Error(err)
	}
	return lease.UsableBlocks
}

// checkResident checks that each device has its rank's pages and no others.
func (e *tpEngine) checkResident(t *testing.T, hashes []paging.BlockHash) {
	t.Helper()
	checkUsage := func() {
		for name, usage := range e.node.Metrics().Devices {
			if usage.Pages != int64(len(hashes)) {
				t.Errorf("%s holds %d pages, want %d", name, usage.Pages, len(hashes))
			}
		}
	}

	// A read promotes any page that is not on its device yet, which would raise the usage.
	checkUsage()
	for rank := range e.ranks {
		if got := e.fetchAndVerify(t, rank, hashes, client.TierHBM, 0); got != len(hashes) {
			t.Errorf("rank %d has %d of %d blocks in HBM", rank, got, len(hashes))
		}
	}
	checkUsage()
}

func TestPrefetchSendsEachRankToItsDevice(t *testing.T) {
	t.Parallel()
	e := startTPEngine(t, servertest.Config(t), servertest.Drivers(), 8)
	hashes := blockHashes(0, 6)
	write(t, e.scheduler, e.ns, hashes)

	ticket, err := e.scheduler.Prefetch(t.Context(),
		client.PrefetchRequest{Namespace: e.ns, Hashes: hashes, Tier: client.TierHBM, Timeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	reason, err := ticket.Wait(t.Context())
	if err != nil || reason != client.ReasonNone || ticket.AdmittedBlocks != 6 {
		t.Fatalf("prefetch admitted %d blocks and ended with %v, %v; want all 6 loaded",
			ticket.AdmittedBlocks, reason, err)
	}
	e.checkResident(t, hashes)
}

func TestMigrationSendsEachRankToItsDevice(t *testing.T) {
	t.Parallel()
	source := startTPEngine(t, clusterConfig(t, ""), servertest.Drivers(), 2)
	cfg := clusterConfig(t, source.node.PeerAddr())
	cfg.Name = "target"
	target := startTPEngine(t, cfg, servertest.Drivers(), 2)
	hashes := blockHashes(0, 6)
	write(t, source.scheduler, source.ns, hashes)

	var session *client.Session
	testutil.Eventually(t, "the session opens", func() bool {
		var err error
		session, err = source.scheduler.OpenSession(t.Context(), client.SessionOptions{Name: "s", Namespace: source.ns})
		return err == nil
	})
	if err := errors.Join(session.Append(0, hashes), session.Wait(t.Context())); err != nil {
		t.Fatal(err)
	}

	// Retry, because the target node may not be reachable yet.
	testutil.Eventually(t, "the session migrates", func() bool {
		_, err := source.scheduler.MigrateSession(
			t.Context(),
			client.MigrateRequest{
				Session: "s",
				To:      "target",
				Tier:    client.TierHBM,
			},
			func(*kvtierv1.MigrationPlan, *kvtierv1.MigrationProgress) {},
		)
		return err == nil
	})
	target.checkResident(t, hashes)
}

// failingHBM is a device that reports a failure on demand.
type failingHBM struct {
	attach.HBM
	failed *atomic.Bool
}

func (d failingHBM) Usage() storage.Usage {
	u := d.HBM.Usage()
	if d.failed.Load() {
		u.State, u.Reason = storage.Bypass, "fell off the bus"
	}
	return u
}

func TestFailedDeviceLeavesTheOthersServing(t *testing.T) {
	t.Parallel()
	var failed atomic.Bool
	drivers := servertest.Drivers()
	open := drivers.HBM

	// Device 0 fails to open, and device 1 fails once failed is set.
	drivers.HBM = func(
		ctx context.Context, cfg config.Config, d config.Device, log *slog.Logger, extentsChanged func(string),
	) (attach.HBM, error) {
		if d.Ordinal == 0 {
			return nil, paging.ErrUnavailable
		}
		hbm, err := open(ctx, cfg, d, log, extentsChanged)
		if d.Ordinal == 1 {
			return failingHBM{hbm, &failed}, err
		}
		return hbm, err
	}

	// Rank 0 has the healthy device, rank 1 loses its device, and rank 2 never had one.
	e := startTPEngine(t, servertest.Config(t), drivers, 3)
	hashes := blockHashes(0, 6)
	write(t, e.scheduler, e.ns, hashes)
	e.fetchAndVerify(t, 1, hashes, client.TierHBM, time.Minute)
	failed.Store(true)
	testutil.Eventually(t, "the failed device's pages are dropped",
		func() bool { return e.node.Metrics().Hierarchy.DeviceBlocks == 0 })

	// The failed device serves nothing, but every rank can still read from some tier.
	if got := e.fetchAndVerify(t, 1, hashes, client.TierHBM, time.Minute); got != 0 {
		t.Errorf("the failed device served %d blocks", got)
	}
	for rank, targetTier := range []client.Tier{client.TierHBM, client.TierRAM, client.TierRAM} {
		if got := e.fetchAndVerify(t, rank, hashes, targetTier, time.Minute); got != 6 {
			t.Errorf("rank %d read %d blocks from %v, want 6", rank, got, targetTier)
		}
	}

	status, err := e.node.adminClient(t).Status(t.Context())
	problems := strings.Join(status.Problems, "\n")
	if err != nil || !strings.Contains(problems, "host:0") || !strings.Contains(problems, "host:1: fell off") {
		t.Errorf("got problems %q, %v; want both failed devices named", problems, err)
	}
}

// numaRecorder records the NUMA node that each allocation prefers.
type numaRecorder struct {
	attach.RAM
	mu    sync.Mutex
	nodes []int
}

func (r *numaRecorder) Alloc(tenant string, bytes, owner uint32, node int) (storage.Ref, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.nodes = append(r.nodes, node)
	return r.RAM.Alloc(tenant, bytes, owner, node)
}

func TestPagesPreferTheNUMANodeOfTheirRank(t *testing.T) {
	t.Parallel()

	// Devices 0 and 1 are on NUMA node 0, and devices 2 and 3 on node 1. The ranks use them in
	// reverse order.
	var recorder numaRecorder
	base := servertest.Drivers()
	drivers := base
	drivers.Devices = func(cfg config.Config) (attach.Devices, error) {
		devices, err := base.Devices(cfg)
		for i, d := range devices {
			d.NUMANode = i / 2
		}
		return devices, err
	}
	drivers.RAM = func(
		ctx context.Context, cfg config.Config, log *slog.Logger, extentsChanged func(string),
	) (_ attach.RAM, err error) {
		recorder.RAM, err = base.RAM(ctx, cfg, log, extentsChanged)
		return &recorder, err
	}

	e := startTPEngine(t, servertest.Config(t), drivers, 4)
	write(t, e.scheduler, e.ns, blockHashes(0, 1))
	recorder.mu.Lock()
	defer recorder.mu.Unlock()
	if got := fmt.Sprint(recorder.nodes); got != "[1 1 0 0]" {
		t.Errorf("preferred NUMA node of each part: got %s, want [1 1 0 0]", got)
	}
}
