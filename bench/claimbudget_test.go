package bench

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/claimset"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

const (
	referenceServers = 64
	llamaBlockBytes  = 8 * 640 << 10                        // Llama-70B: 8 ranks with pages of 640 KiB
	blocksPerServer  = 30_000_000_000_000 / llamaBlockBytes // 30 TB

	claimsPerServer = config.DefaultMaxClaims * 31 / 32 / referenceServers // nodes leave some slack
)

// BenchmarkClaimBudget reports the fraction of the blocks of 64 full servers that the default claim
// budget lists. Their shares are equal, so it simulates either all of them, scaled down, or one.
func BenchmarkClaimBudget(b *testing.B) {
	for name, workload := range map[string]sim.Workload{"agent": sim.Agent(), "chat": sim.Chat()} {
		for _, servers := range []int{referenceServers, 1} {
			b.Run(fmt.Sprintf("traffic=%s/servers=%d", name, servers), func(b *testing.B) {
				for b.Loop() {
					stored, listed, claims := simulateClaims(workload, servers, servers)
					b.ReportMetric(float64(listed)/float64(stored), "listed")
					b.ReportMetric(float64(listed)/float64(claims), "blocks/claim")
				}
			})
		}
	}
}

func TestDefaultClaimBudgetListsFullServers(t *testing.T) {
	testutil.SkipIfShort(t)
	const servers, scale = 4, 64
	stored, listed, _ := simulateClaims(sim.Agent(), servers, scale)
	if stored != servers*(blocksPerServer/scale) || listed < stored*9/10 {
		t.Errorf("%d of %d blocks are listed, want 90%% of %d full servers", listed, stored, servers)
	}
}

// simulatedServer stores blocks in the order of their writes, and claims them as the daemon does.
type simulatedServer struct {
	stored   *runs.Table
	claimed  *claimset.Set
	oldest   []ids.BlockKey // the stored blocks
	evicted  int
	capacity int
}

// write stores the blocks of a prompt that follow its last stored one.
func (s *simulatedServer) write(trace uint64, blocks []uint64, now uint32) {
	keyAt := func(position int) (k ids.BlockKey) {
		if position >= 0 {
			binary.LittleEndian.PutUint64(k[:], blocks[position])
			binary.LittleEndian.PutUint64(k[8:], trace)
		}
		return k
	}

	first := len(blocks)
	for ; first > 0; first-- {
		if _, isStored := s.stored.Anchor(keyAt(first - 1)); isStored {
			break
		}
	}

	for i := first; i < len(blocks); i++ {
		rank := claimset.Rank{LastUsed: now, Position: uint32(i)}
		s.stored.Put(runs.Block{Key: keyAt(i), Parent: keyAt(i - 1), Parts: paging.AllParts(8), Rank: rank})
		if s.oldest = append(s.oldest, keyAt(i)); len(s.oldest) > s.capacity {
			s.stored.Put(runs.Block{Key: s.oldest[0]})
			s.oldest = s.oldest[1:]
			s.evicted++
		}
	}

	s.stored.TakeChanged(func(k ids.BlockKey) {
		if claim, rank := s.stored.Claim(k); claim.Parts.IsEmpty() {
			s.claimed.Remove(k)
		} else {
			s.claimed.Offer(k, rank, 1)
		}
	})
}

// simulateClaims sends requests to random servers, whose capacity and claims are 1/scale of the
// reference, until each has replaced half of its blocks.
func simulateClaims(workload sim.Workload, count, scale int) (stored, listed, claims int) {
	servers := make([]*simulatedServer, count)
	for i := range servers {
		servers[i] = &simulatedServer{
			stored:   runs.NewTable(),
			claimed:  claimset.New(int64(claimsPerServer/scale), func(ids.BlockKey) {}),
			capacity: blocksPerServer / scale,
		}
	}

	random := rand.New(rand.NewPCG(1, 2))
	isFresh := func(s *simulatedServer) bool { return s.evicted < s.capacity/2 }
	var now uint32
	for trace := uint64(1); slices.ContainsFunc(servers, isFresh); trace++ {
		for _, r := range workload.Generate(trace, 16).Requests {
			if s := servers[random.IntN(count)]; isFresh(s) {
				now++
				s.write(trace, r.Blocks, now)
			}
		}
	}

	for _, s := range servers {
		stored += s.stored.Len()
		for k := range s.stored.Anchors() {
			if claim, _ := s.stored.Claim(k); s.claimed.Has(k) {
				listed += claim.Run.Len()
				claims++
			}
		}
	}
	return stored, listed, claims
}
