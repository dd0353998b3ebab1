//go:build e2e

package tier_test

import (
	"cmp"
	"compress/gzip"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/tiertest"
	"github.com/kvtier/kvtier/tier/writebudget"
)

// The replay imitates a server with 1 TiB of RAM and 30 TB of disks that saves 2 GB/s of Llama-70B's blocks. One
// page of 4 KiB stands for a block.
const (
	wearBlockTokens = 12288
	wearBlockBytes  = wearBlockTokens * 320 << 10
	wearRAMBytes    = (1 << 40) / wearBlockBytes * paging.UnitBytes
	wearDiskBytes   = 30_000_000_000_000 / wearBlockBytes * paging.UnitBytes
	wearSaveRate    = 2e9
	wearWarmUp      = 24 * time.Hour
	wearEnd         = 72 * time.Hour
)

// agentTurn is one request of an agent.
type agentTurn struct {
	at        time.Duration
	session   int
	blocks    []int
	newBlocks int // those that no earlier turn has
}

// readAgentSessions returns the turns of each session in the public trace, timed from the session's start.
func readAgentSessions(t *testing.T) (sessions [][]agentTurn, newBlocks int) {
	t.Helper()
	file, err := os.Open(testutil.PublicTrace(t, "agent_trace.jsonl.gz"))
	if err != nil {
		t.Skip(err)
	}
	defer file.Close()
	text, err := gzip.NewReader(file)
	if err != nil {
		t.Fatal(err)
	}

	numbers, starts, seen := map[string]int{}, map[string]float64{}, map[[2]int]bool{}
	for decoder := json.NewDecoder(text); decoder.More(); {
		var row struct {
			Millis  float64 `json:"timestamp"`
			Session string  `json:"session"`
			Tokens  int     `json:"input_length"`
			IDs     []int   `json:"hash_ids"` // one per 512 tokens
		}
		if err := decoder.Decode(&row); err != nil {
			t.Fatal(err)
		}
		if row.Tokens > 256<<10 || row.Tokens < wearBlockTokens {
			continue
		}
		if _, ok := numbers[row.Session]; !ok {
			numbers[row.Session], starts[row.Session] = len(sessions), row.Millis
			sessions = append(sessions, nil)
		}

		number := numbers[row.Session]
		turn := agentTurn{at: time.Duration(row.Millis-starts[row.Session]) * time.Millisecond}
		for end := wearBlockTokens; end <= row.Tokens; end += wearBlockTokens {
			id := row.IDs[end/512-1]
			turn.blocks = append(turn.blocks, id)
			if key := [2]int{number, id}; !seen[key] {
				seen[key] = true
				turn.newBlocks++
			}
		}
		sessions[number] = append(sessions[number], turn)
	}
	return sessions, len(seen)
}

// daysOfAgents starts copies of the trace's sessions at random times, and returns their turns in order.
func daysOfAgents(t *testing.T) (turns []agentTurn) {
	t.Helper()
	sessions, newBlocks := readAgentSessions(t)
	meanGap := float64(newBlocks) / float64(len(sessions)) * wearBlockBytes / wearSaveRate * float64(time.Second)
	rng := rand.New(rand.NewPCG(1, 1))
	for number, start := 1, time.Duration(0); start < wearEnd; number++ {
		for _, turn := range sessions[rng.IntN(len(sessions))] {
			turn.at, turn.session = start+turn.at, number
			if turn.at < wearEnd {
				turns = append(turns, turn)
			}
		}
		start += time.Duration(rng.ExpFloat64() * meanGap)
	}
	slices.SortStableFunc(turns, func(a, b agentTurn) int { return cmp.Compare(a.at, b.at) })
	return turns
}

// serveTurn reads a turn's stored prefix, saves the other blocks and returns their number.
func serveTurn(cache *testCache, turn agentTurn) (prefilled int) {
	hashes := make([]paging.BlockHash, len(turn.blocks))
	for i, id := range turn.blocks {
		hashes[i] = promptHashesFrom(turn.session, id, 1)[0]
	}
	hits := cache.lookupPrefixLen(hashes)
	if hits > 0 {
		pinned, err := cache.Fetch(cache.t.Context(), tier.FetchRequest{Namespace: cache.nsID, Hashes: hashes[:hits]})
		if err != nil {
			cache.t.Fatal(err)
		}
		hits = pinned.UsableBlocks
		pinned.Release()
	}

	cache.write.Parent = paging.BlockHash{}
	if hits > 0 {
		cache.write.Parent = hashes[hits-1]
	}
	if hits < len(hashes) {
		cache.put(hashes[hits:], hits, allParts, tier.CommitOptions{})
	}
	return len(hashes) - hits
}

// A write budget costs agents no more prefill than docs/guides/disks.md says. 0 drive writes means no budget.
func TestPrefillUnderAWriteBudget(t *testing.T) {
	testutil.SkipIfShort(t)
	turns := daysOfAgents(t)
	maxPrefills := map[int64]float64{0: 1.05, 1: 7.8, 3: 4.8}
	for _, driveWrites := range testutil.StudyCases([]int64{3, 1, 0}) {
		maxPrefill := maxPrefills[driveWrites]
		t.Run(fmt.Sprint(driveWrites), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				budget := writebudget.New(driveWrites * wearDiskBytes)
				disk := tier.Disk{BudgetBytes: wearDiskBytes, WriteBudget: budget}
				cache := openCache(t, singlePartNamespace(paging.UnitBytes), wearRAMBytes,
					tier.Config{Disks: []tier.Disk{disk}}, tiertest.NewMap(wearDiskBytes))

				var prefilled, minimum int
				start, lastTick := time.Now(), time.Now()
				for _, turn := range turns {
					time.Sleep(turn.at - time.Since(start))
					if time.Since(lastTick) > 10*time.Second {
						cache.Tick()
						lastTick = time.Now()
					}
					if blocks := serveTurn(cache, turn); turn.at >= wearWarmUp {
						prefilled += blocks
						minimum += turn.newBlocks
					}
				}

				prefill := float64(prefilled) / float64(minimum)
				t.Logf("prefill is %.2f times the minimum", prefill)
				if prefill > maxPrefill {
					t.Errorf("want at most %.2f", maxPrefill)
				}
			})
		})
	}
}
