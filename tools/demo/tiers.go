package demo

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// promptPages is the length of the prompt that visits every tier. A block has one page in the demo.
const promptPages = 256

// visitTiers stores the prompt on the first node, and fetches it once from each tier.
func (s *sessionScenario) visitTiers(ctx context.Context) (err error) {
	s.prompt = s.newBlocks(promptPages)
	if err := s.WriteBlocks(ctx, 0, 0, s.prompt); err != nil {
		return err
	}

	// New pages are in RAM. The first fetch promotes them to HBM, where the second finds them.
	hits := &s.result.PromptHits
	toHBM := client.FetchRequest{Hashes: s.prompt, TargetTier: client.TierHBM, Timeout: workload.FetchTimeout}
	if hits.RAM, err = s.countHits(ctx, 0, toHBM, client.TierRAM); err != nil {
		return err
	}
	if hits.HBM, err = s.countHits(ctx, 0, toHBM, client.TierHBM); err != nil {
		return err
	}

	if err := s.demotePrompt(ctx); err != nil {
		return err
	}
	hits.NVMe, err = s.countHits(ctx, 0, toHBM, client.TierNVMe)
	return err
}

// prefetch loads the prompt from NVMe before the engine fetches it.
func (s *sessionScenario) prefetch(ctx context.Context) error {
	if err := s.demotePrompt(ctx); err != nil {
		return err
	}

	ticket, err := s.Nodes[0].Prefetch(ctx, client.PrefetchRequest{Namespace: s.Namespace, Hashes: s.prompt})
	if err != nil {
		return err
	}
	if _, err := ticket.Wait(ctx); err != nil {
		return err
	}

	// A fetch without a timeout loads nothing, so it gets only what the prefetch has loaded.
	s.result.PrefetchedPages, err = s.countHits(ctx, 0, client.FetchRequest{Hashes: s.prompt}, client.TierRAM)
	return err
}

// fetchFromPeer fetches the prompt on the second node, which has never stored it.
func (s *sessionScenario) fetchFromPeer(ctx context.Context) (err error) {
	if err := s.awaitVisible(ctx, s.prompt); err != nil {
		return err
	}
	request := client.FetchRequest{Hashes: s.prompt, Timeout: workload.FetchTimeout}
	s.result.PromptHits.Remote, err = s.countHits(ctx, 1, request, client.TierRemote)
	return err
}

// demotePrompt evicts the prompt from the first node's HBM and RAM, as newer prompts would, and
// waits until it is only on NVMe.
func (s *sessionScenario) demotePrompt(ctx context.Context) error {
	engine := s.Nodes[0]
	return await(ctx, "the prompt to move to NVMe", func() (bool, error) {
		for _, from := range []client.Tier{client.TierHBM, client.TierRAM} {
			if _, err := engine.Demote(ctx, s.Namespace, s.prompt, from); err != nil {
				return false, err
			}
		}
		located, err := engine.Lookup(ctx, s.Namespace, s.prompt, paging.PartSet{})
		return countTier(located.Tiers, client.TierNVMe) == promptPages, err
	})
}

// countHits fetches blocks on a node and verifies them. It returns how many came from source.
func (s *sessionScenario) countHits(
	ctx context.Context,
	node int,
	request client.FetchRequest,
	source client.Tier,
) (int64, error) {
	request.Namespace = s.Namespace
	lease, err := s.Nodes[node].Fetch(ctx, request)
	if err != nil {
		return 0, err
	}
	hits := countTier(lease.Tiers[:lease.UsableBlocks], source)
	return hits, s.verifyGranted(ctx, lease, request.Hashes)
}

func countTier(tiers []client.Tier, want client.Tier) (n int64) {
	for _, tier := range tiers {
		if tier == want {
			n++
		}
	}
	return n
}

// awaitVisible waits until the second node can locate the blocks. The directory learns of new
// blocks in the background, and until then a fetch would miss.
func (s *sessionScenario) awaitVisible(ctx context.Context, hashes []paging.BlockHash) error {
	return await(ctx, "the blocks of n1 to reach the directory", func() (bool, error) {
		located, err := s.Nodes[1].Lookup(ctx, s.Namespace, hashes, paging.PartSet{})
		return located.UsableBlocks == len(hashes), err
	})
}

// await polls done until the step's context ends. what names the condition in the error.
func await(ctx context.Context, what string, done func() (bool, error)) error {
	if err := harness.Poll(ctx, done); err != nil {
		return fmt.Errorf("wait for %s: %w", what, err)
	}
	return nil
}
