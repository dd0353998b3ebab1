package harness

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// These timeouts allow for slow page faults (1-2 s per GiB) and shared disks.
const (
	growTimeout  = 60 * time.Second
	flushTimeout = 60 * time.Second
)

// AwaitRAMAllocated waits until the RAM tier reaches its full size. A node reports ready after its
// first extent and would evict early until then.
func AwaitRAMAllocated(ctx context.Context, socket string) error {
	return awaitTiers(
		ctx,
		socket,
		growTimeout,
		"the RAM tier is still growing",
		func(tiers []*kvtierv1.TierStatus) bool {
			return !slices.ContainsFunc(tiers, func(t *kvtierv1.TierStatus) bool { return t.State == "growing" })
		},
	)
}

// awaitDisksLoaded waits until no disk is loading its index.
func awaitDisksLoaded(ctx context.Context, socket string) error {
	return awaitTiers(
		ctx,
		socket,
		startTimeout,
		"a disk index is still loading",
		func(tiers []*kvtierv1.TierStatus) bool {
			return !slices.ContainsFunc(tiers, func(t *kvtierv1.TierStatus) bool { return t.State == "loading" })
		},
	)
}

// AwaitOnDisk waits until the NVMe tier holds at least the given number of blocks.
func AwaitOnDisk(ctx context.Context, socket string, blocks int) error {
	failure := fmt.Sprintf("fewer than %d blocks are on disk", blocks)
	return awaitTiers(ctx, socket, flushTimeout, failure, func(tiers []*kvtierv1.TierStatus) bool {
		return slices.ContainsFunc(tiers, func(t *kvtierv1.TierStatus) bool {
			return t.Tier == kvtierv1.Tier_TIER_NVME && t.Blocks >= uint64(blocks)
		})
	})
}

// BytesOnDisk returns the usage of the NVMe tier.
func BytesOnDisk(ctx context.Context, socket string) (bytes int64, err error) {
	err = awaitTiers(ctx, socket, flushTimeout, "no tier status", func(tiers []*kvtierv1.TierStatus) bool {
		for _, t := range tiers {
			if t.Tier == kvtierv1.Tier_TIER_NVME {
				bytes += int64(t.PageBytes)
			}
		}
		return true
	})
	return bytes, err
}

// awaitTiers polls the node's tiers until cond holds. On timeout it returns an error containing
// failure.
func awaitTiers(
	ctx context.Context,
	socket string,
	timeout time.Duration,
	failure string,
	cond func([]*kvtierv1.TierStatus) bool,
) error {
	adminClient, err := admin.Open(client.Config{Socket: socket})
	if err != nil {
		return err
	}
	defer adminClient.Close() //nolint:errcheck // read-only use

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()

	for {
		tiers, err := adminClient.Tiers(ctx)
		if err != nil {
			return err
		}
		if cond(tiers) {
			return nil
		}

		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("%s after %v: %w", failure, timeout, paging.ErrUnavailable)
		}
	}
}
