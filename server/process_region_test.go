//go:build e2e

package server_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/server/servertest"
)

// regionMemfdName identifies the engine's region among the node's memory mappings.
const regionMemfdName = "kvtier-killed-engine-region"

// runRegionEngine acts as an engine that holds three resources until it is killed: a lease, staging
// memory in HBM, and a region (engine memory that the node maps in order to copy pages into it).
func runRegionEngine(socket string) error {
	ctx, cancel := context.WithTimeout(context.Background(), maxChildLifetime)
	defer cancel()

	cfg := client.Config{
		Socket:             socket,
		Engine:             "region",
		StagingBytes:       1 << 20,
		DevicePool:         true,
		DeviceStagingBytes: 1 << 20,
	}
	c, err := client.Open(ctx, withLongTimeouts(cfg))
	if err != nil {
		return err
	}
	defer c.Close()

	if _, err := leaseInHBM(ctx, c, blockHashes(0, decodeBlocks)); err != nil {
		return err
	}

	ns, err := c.RegisterNamespace(ctx, decodeNamespace())
	if err != nil {
		return err
	}

	// Register a memory file as the region. On the emulated GPU, it stands in for device memory.
	pageBytes := decodeLayout.PageStride
	memory, err := shm.CreateStaging(regionMemfdName, 16*pageBytes)
	if err != nil {
		return err
	}
	defer memory.Close()

	f, err := os.OpenFile(fmt.Sprintf("/proc/self/fd/%d", memory.FD()), os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close()

	region, err := c.RegisterRegion(
		ctx,
		client.RegionRequest{
			Namespace: ns,
			File:      f,
			Bytes:     memory.Size(),
			Blocks:    16,
			Parts:     []client.RegionPart{{BlockStride: pageBytes}},
		},
	)
	if err != nil {
		return err
	}

	got, err := c.FetchInto(
		ctx,
		client.FetchIntoRequest{
			Namespace: ns,
			Hashes:    blockHashes(0, 1),
			Region:    region,
			Blocks:    []int{3},
			Timeout:   20 * time.Second,
		},
	)
	if err != nil || got.UsableBlocks != 1 {
		return fmt.Errorf("fetched into the region: %+v: %w", got, err)
	}

	fmt.Println("ready")
	_, err = io.Copy(io.Discard, os.Stdin)
	return err
}

// Killing an engine frees its leases, its device staging and the mapping of its region.
func TestDeviceMemoryOfAKilledEngine(t *testing.T) {
	cfg := servertest.Config(t)
	cfg.HBMBytes = devicePoolBytes
	n := startNode(t, cfg)
	c := n.client(t, client.Config{DevicePool: true})
	ns, err := c.RegisterNamespace(t.Context(), decodeNamespace())
	if err := errors.Join(err, writeKV(t.Context(), c, ns, blockHashes(0, decodeBlocks))); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the HBM tier has finished growing", func() bool { return !n.Metrics().HBM.Growing })
	regionIsMapped := func() bool {
		maps, err := os.ReadFile("/proc/self/maps")
		if err != nil {
			t.Fatal(err)
		}
		return strings.Contains(string(maps), regionMemfdName)
	}

	before := n.Metrics().HBM.AllocatedBytes
	engine := n.startEngine(t, "region")
	if allocated := n.Metrics().HBM.AllocatedBytes; allocated != before+1<<20 || !regionIsMapped() {
		t.Fatalf("%d bytes allocated with device staging, %d before; region mapped: %v",
			allocated, before, regionIsMapped())
	}

	engine.signal(t, syscall.SIGKILL)
	testutil.Eventually(t, "all resources are released", func() bool {
		m := n.Metrics()
		return m.Leases == 0 && m.Attachments == 1 && m.OrphanedClients == 0 && m.HBM.AllocatedBytes == before &&
			!regionIsMapped()
	})
}
