package demo

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kvtier/kvtier/tools/harness/replay"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// The texts in this file are broken by hand to fit 80 columns. The README quotes some of them.

// Emulation says which parts of every demo are not real.
const Emulation = `The nodes are real processes on this machine, and the engines are simulated.
No GPU is used: HBM is emulated in host memory, and NVMe is a temporary folder.
`

// TryNext ends a demo that has succeeded. Its argument is the name of the program.
const TryNext = `Try next: %s demo --ui shows a busy cluster in your browser,
          and docs/quickstart.md gives vLLM a cache, also without a GPU.
`

// Step is one step of the cluster demo.
type Step struct {
	Name    string `json:"name"`
	Command string `json:"command,omitempty"` // that the demo ran, as an operator would type it
	Text    string `json:"text"`              // the measured result
	Failure string `json:"failure,omitempty"` // why the step does not count as done; empty if it does
}

// require fails the step unless ok is true. The first failure is kept.
func (s *Step) require(ok bool, format string, args ...any) {
	if !ok && s.Failure == "" {
		s.Failure = fmt.Sprintf(format, args...)
	}
}

// String returns the step's lines, with its name in the margin. A failure replaces the text, which
// would claim a success.
func (s Step) String() string {
	const margin = 10

	text := s.Text
	if s.Failure != "" {
		text = "FAILED: " + s.Failure
	}
	if s.Command != "" {
		text = "$ " + s.Command + "\n" + text
	}
	text = strings.ReplaceAll(text, "\n", "\n"+strings.Repeat(" ", margin))
	return fmt.Sprintf("%-*s%s", margin, s.Name, text)
}

func (r *SessionReport) tiersStep() Step {
	hits := r.PromptHits
	s := Step{Name: "Tiers", Text: fmt.Sprintf(
		"An engine stored a prompt's KV cache, %d pages, on node n1 of three.\n"+
			"It then got %d from RAM, %d from emulated HBM and %d from NVMe.",
		promptPages, hits.RAM, hits.HBM, hits.NVMe)}
	s.require(hits.RAM == promptPages, "%d of %d pages came from RAM", hits.RAM, promptPages)
	s.require(hits.HBM == promptPages, "%d of %d pages came from HBM", hits.HBM, promptPages)
	s.require(hits.NVMe == promptPages, "%d of %d pages came from NVMe", hits.NVMe, promptPages)
	return s
}

func (r *SessionReport) prefetchStep() Step {
	s := Step{Name: "Prefetch", Text: fmt.Sprintf(
		"A prefetch loaded %d pages from NVMe into RAM ahead of the request.", r.PrefetchedPages)}
	s.require(r.PrefetchedPages == promptPages, "%d of %d pages reached RAM", r.PrefetchedPages, promptPages)
	return s
}

func (r *SessionReport) peerStep() Step {
	hits := r.PromptHits.Remote
	s := Step{Name: "Share", Text: fmt.Sprintf(
		"Given the same prompt, node n2 fetched %d pages from its peer n1.", hits)}
	s.require(hits == promptPages, "%d of %d pages came from a peer", hits, promptPages)
	return s
}

func (r *SessionReport) attentionStep() Step {
	s := Step{Name: "Attend", Text: fmt.Sprintf(
		"Attention, run on the CPU, read %d pages in place, without a copy.", r.Decodes*workload.MaxDecodeBlocks)}
	s.require(r.Decodes > 0, "attention did not run")
	s.require(r.RelErr <= workload.DecodeTolerance, "the result has a relative error of %.1g", r.RelErr)
	return s
}

func (r *SessionReport) migrationStep() Step {
	s := Step{Name: "Migrate", Command: migrateCommand, Text: fmt.Sprintf(
		"A live conversation (a session) moved with %d MiB, pausing %.0f ms.", r.BytesCopied>>20, r.PauseMS)}
	s.require(r.RecomputedBlocks == 0, "%d pages were missing on the target", r.RecomputedBlocks)
	s.require(r.BytesCopied >= sessionBytes, "%d of %d bytes were copied", r.BytesCopied, sessionBytes)
	return s
}

func (r *SessionReport) rebalanceStep() Step {
	before := r.SessionsBeforeRebalance
	after := r.SessionsAfterRebalance
	s := Step{Name: "Rebalance", Command: planCommand + " && " + applyCommand, Text: fmt.Sprintf(
		"The nodes had %v sessions, and now have %v.", before, after)}
	s.require(after.total() == before.total(), "%d of %d sessions remain", after.total(), before.total())
	s.require(slices.Max(after[:]) < slices.Max(before[:]), "the nodes still have %v sessions", after)
	return s
}

func (r *SessionReport) drainStep() Step {
	before := r.SessionsAfterRebalance
	after := r.SessionsAfterDrain
	s := Step{Name: "Drain", Command: drainCommand, Text: fmt.Sprintf(
		"n1 moved %d sessions and %d MiB, and stopped. No page was lost.", before[0], r.DrainedBytes>>20)}
	s.require(after[0] == 0, "n1 still has %d sessions", after[0])
	s.require(after.total() == before.total(), "%d of %d sessions remain", after.total(), before.total())
	s.require(r.DrainedBytes > 0, "no page was copied")
	s.require(r.AbsentBlocks == 0, "%d pages were lost when n1 stopped", r.AbsentBlocks)
	s.require(r.FailedFetches == 0, "%d of %d fetches missed during the drain", r.FailedFetches, r.Fetches)
	return s
}

func (r *ClusterReport) replayStep(in Input) Step {
	requests := "requests of your trace"
	if in.Workload != "" {
		requests = "generated " + in.Workload + " requests"
	}
	if in.Omitted > 0 {
		requests = fmt.Sprintf("of your %d requests", int(r.Requests)+in.Omitted)
	}

	hits := r.HitsByTier
	share := func(blocks int64) float64 { return 100 * float64(blocks) / float64(max(1, r.HitBlocks)) }
	s := Step{Name: "Replay", Text: fmt.Sprintf(
		"%d %s went to %d new nodes at random.\n"+
			"The cache saved %.0f%% of the prefill; unconnected nodes saved %.0f%%.\n"+
			"Hits: %.0f%% emulated HBM, %.0f%% RAM, %.0f%% NVMe, %.0f%% other nodes.",
		r.Requests, requests, r.Nodes, 100*r.TokenHitRate, 100*r.TokenHitRateWithoutDirectory,
		share(hits.HBM), share(hits.RAM), share(hits.NVMe), share(hits.Remote))}

	// A generated workload repeats its prefixes on other nodes. A user's trace need not.
	if in.Workload != "" {
		s.require(hits.Remote > 0, "no hit came from another node")
	}
	return s
}

func (r *ClusterReport) crashStep() Step {
	s := Step{Name: "Crash"}
	i := slices.IndexFunc(r.Outages, func(o replay.Outage) bool { return o.Leader })
	if i < 0 {
		s.Failure = "the Raft leader was not killed"
		return s
	}

	// The replay records an outage only after the directory has accepted a new block, and the killed
	// node has restarted.
	leader := r.Outages[i]
	s.Text = fmt.Sprintf(
		"Meanwhile the Raft leader was killed. The cluster was sharing\n"+
			"new pages again after %.1f s, and the node's NVMe cache survived.",
		leader.FailoverMS/1e3)
	s.require(r.LostDurableBlocks == 0, "%d pages on NVMe were lost", r.LostDurableBlocks)
	return s
}

// verifyStep covers the checks that run throughout the demo. standalone is the baseline's report.
func (r *ClusterReport) verifyStep(standalone *replay.Report) Step {
	s := Step{Name: "Verify", Text: fmt.Sprintf(
		"The engines checked every byte of %d hits, and none was wrong.", r.HitBlocks)}

	err := r.Report.Err()
	s.require(err == nil, "%v\n%s", err, strings.Join(r.FirstErrors, "\n"))
	err = standalone.Err()
	s.require(err == nil, "on unconnected nodes: %v\n%s", err, strings.Join(standalone.FirstErrors, "\n"))
	s.require(r.Session.WrongPages == 0, "%d wrong pages before the replay", r.Session.WrongPages)
	return s
}
