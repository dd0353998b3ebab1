package demo

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// The operator's commands. The demo prints and runs the same strings.
const (
	migrateCommand = "kvtier migrate " + sessionName + " --to n2 --tier hbm"
	planCommand    = "kvtier rebalance plan -f moves"
	applyCommand   = "kvtier rebalance apply moves"
	drainCommand   = "kvtier drain n1"
)

const (
	// The first node gets these sessions before the rebalance. With the one that has migrated, there
	// are three for each node.
	extraSessions     = 8
	extraSessionBytes = 4 << 20

	scenarioUniqueBytes = 32 << 20 // non-session blocks held only by the first node
	scenarioFetchBlocks = 64       // blocks per background fetch
)

// runCommand runs an operator's command against the third node, which stays up throughout, and
// decodes its JSON output.
func (s *sessionScenario) runCommand(ctx context.Context, command string, output any) error {
	words := strings.Fields(command + " --output json")
	stdout, err := s.Daemons[2].RunCommand(ctx, words[1:]...)
	if err == nil {
		err = json.Unmarshal(stdout, output)
	}
	if err != nil {
		return fmt.Errorf("%s: %w", command, err)
	}
	return nil
}

// planOutput is what the demo reads of the result of a rebalance or a drain.
type planOutput struct {
	Record struct {
		MigratedSessions int    `json:"migratedSessions,string"`
		CopiedBytes      uint64 `json:"copiedBytes,string"`
	} `json:"record"`
}

// SessionCounts holds the number of sessions that each node owns.
type SessionCounts [scenarioNodes]int

func (c SessionCounts) total() int { return c[0] + c[1] + c[2] }

// String lists the counts for use in a sentence.
func (c SessionCounts) String() string { return fmt.Sprintf("%d, %d and %d", c[0], c[1], c[2]) }

// countSessions reads the sessions' owners from the directory. A node's replica may lag behind the
// leader, so it first waits until the replica shows every session, and every move in s.moves.
func (s *sessionScenario) countSessions(ctx context.Context) (counts SessionCounts, err error) {
	err = await(ctx, "the directory to show the sessions' owners", func() (bool, error) {
		sessions, _, err := s.Admin.Sessions(ctx, client.SessionFilter{})
		counts = SessionCounts{}
		moves := 0
		for _, session := range sessions {
			moves += int(session.Epoch) - 1 // an epoch starts at 1, and rises with each new owner
			for node := range counts {
				if session.OwnerName == harness.NodeName(node) {
					counts[node]++
				}
			}
		}
		return len(sessions) == len(s.sessions) && moves >= s.moves, err
	})
	return counts, err
}

// rebalance crowds the first node with sessions, and then plans and applies a rebalance.
func (s *sessionScenario) rebalance(ctx context.Context) (err error) {
	for range extraSessions {
		name := fmt.Sprintf("chat-%d", len(s.sessions)+1)
		if err := s.createSession(ctx, name, extraSessionBytes); err != nil {
			return err
		}
	}
	if s.result.SessionsBeforeRebalance, err = s.countSessions(ctx); err != nil {
		return err
	}

	if err := s.runCommand(ctx, planCommand, &struct{}{}); err != nil {
		return err
	}
	var output planOutput
	if err := s.runCommand(ctx, applyCommand, &output); err != nil {
		return err
	}

	s.moves += output.Record.MigratedSessions
	s.result.SessionsAfterRebalance, err = s.countSessions(ctx)
	return err
}

// drain drains the first node while the second fetches some of its blocks. It then stops the node
// and verifies that all of its blocks survive.
func (s *sessionScenario) drain(ctx context.Context) error {
	// Store blocks that only the first node holds. The load fetches a quarter of them, so the drain
	// must copy the rest.
	uniqueBlocks := s.newBlocks(int(scenarioUniqueBytes / s.PageBytes))
	if err := s.WriteBlocks(ctx, 0, 0, uniqueBlocks); err != nil {
		return err
	}
	if err := s.awaitVisible(ctx, uniqueBlocks[:len(uniqueBlocks)/4]); err != nil {
		return err
	}

	// Fetch from the second node for as long as the drain runs.
	loadCtx, stop := context.WithCancel(ctx)
	defer stop()

	loadDone := make(chan error, 1)
	go func() { loadDone <- s.fetchUntilCanceled(ctx, loadCtx, uniqueBlocks[:len(uniqueBlocks)/4]) }()
	start := time.Now()
	var output struct {
		Plan planOutput `json:"plan"`
	}
	err := s.runCommand(ctx, drainCommand, &output)
	s.result.DrainSeconds = time.Since(start).Seconds()
	stop()
	if err = errors.Join(err, <-loadDone); err != nil {
		return err
	}

	s.result.DrainedBytes = output.Plan.Record.CopiedBytes
	s.moves += output.Plan.Record.MigratedSessions
	if s.result.SessionsAfterDrain, err = s.countSessions(ctx); err != nil {
		return err
	}
	if err := errors.Join(s.Nodes[0].Close(), s.Daemons[0].Stop(ctx)); err != nil {
		return err
	}

	// With the first node stopped, every block must come from a copy.
	s.Nodes[0] = nil
	chains := [][]paging.BlockHash{s.prompt, uniqueBlocks}
	for _, writer := range s.sessions {
		chains = append(chains, writer.Hashes)
	}
	for _, chain := range chains {
		for hashes := range slices.Chunk(chain, scenarioFetchBlocks) {
			misses, err := s.countMisses(ctx, hashes)
			if err != nil {
				return err
			}
			s.result.AbsentBlocks += int64(misses)
		}
	}
	return nil
}

// countMisses fetches blocks on the second node, verifies the hits and returns the number of misses.
func (s *sessionScenario) countMisses(ctx context.Context, hashes []paging.BlockHash) (int, error) {
	lease, err := s.Nodes[1].Fetch(ctx, client.FetchRequest{
		Namespace: s.Namespace, Hashes: hashes, Mode: client.ModeSet, Timeout: workload.FetchTimeout,
	})
	if err != nil {
		return 0, err
	}
	misses := len(hashes) - lease.UsableBlocks
	return misses, s.verifyGranted(ctx, lease, hashes)
}

// fetchUntilCanceled fetches blocks on the second node until loadCtx ends. Any miss counts as a
// failure.
func (s *sessionScenario) fetchUntilCanceled(ctx, loadCtx context.Context, hashes []paging.BlockHash) error {
	for first := 0; loadCtx.Err() == nil; first = (first + scenarioFetchBlocks) % len(hashes) {
		misses, err := s.countMisses(ctx, hashes[first:min(first+scenarioFetchBlocks, len(hashes))])
		if err != nil {
			return err
		}

		s.result.Fetches++
		if misses > 0 {
			s.result.FailedFetches++
		}
	}
	return nil
}
