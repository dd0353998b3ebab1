package harness

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/paging"
)

// Bounds of the waits for tiers: a machine that has not backed the memory of a RAM tier
// yet needs one to two seconds per GiB, and a disk that others use is slow.
const (
	growWithin  = 60 * time.Second
	writeWithin = 60 * time.Second
)

// AwaitGrown waits until the RAM tier has all the memory that pages may use: a
// node is ready with its first extent, and evicts before it has the others.
func AwaitGrown(ctx context.Context, socket string) error {
	return awaitTiers(ctx, socket, growWithin, "the RAM tier is still growing", func(tiers []admin.TierStatus) bool {
		return !slices.ContainsFunc(tiers, func(t admin.TierStatus) bool { return t.State == "growing" })
	})
}

// AwaitOnDisk waits until the disk of a node has so many blocks.
func AwaitOnDisk(ctx context.Context, socket string, blocks int) error {
	return awaitTiers(ctx, socket, writeWithin, fmt.Sprintf("not all of %d blocks are on disk", blocks), func(tiers []admin.TierStatus) bool {
		return slices.ContainsFunc(tiers, func(t admin.TierStatus) bool {
			return t.Tier == client.TierNVMe.String() && t.Blocks >= uint64(blocks) //nolint:gosec // a length
		})
	})
}

// awaitTiers waits until the tiers of a node are as wanted; not says how they are else.
func awaitTiers(ctx context.Context, socket string, within time.Duration, not string, wanted func([]admin.TierStatus) bool) error {
	adminClient, err := admin.Open(client.Config{Socket: socket})
	if err != nil {
		return err
	}
	defer adminClient.Close() //nolint:errcheck // only asked
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		tiers, err := adminClient.Tiers(ctx)
		if err != nil {
			return err
		}
		if wanted(tiers) {
			return nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return fmt.Errorf("%s after %v: %w", not, within, paging.ErrUnavailable)
		}
	}
}
