package replay

import (
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/harness/report"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// TierHits counts blocks by the tier they were served from.
type TierHits struct {
	HBM    int64 `json:"hbm"`
	RAM    int64 `json:"ram"`
	NVMe   int64 `json:"nvme"`
	Remote int64 `json:"remote"`
}

// Sum returns the total across tiers.
func (h TierHits) Sum() int64 { return h.HBM + h.RAM + h.NVMe + h.Remote }

// BytesByPath counts payload bytes by data path.
type BytesByPath struct {
	InPlace    int64 `json:"in_place"`    // read in the shared mapping, not copied
	Staged     int64 `json:"staged"`      // copied once from staging
	StreamRead int64 `json:"stream_read"` // read over the page stream
	StreamSent int64 `json:"stream_sent"` // written over the page stream
	NVMeRead   int64 `json:"nvme_read"`   // read from disk to serve requests
}

// Report is the result of "kvtier-bench replay".
type Report struct {
	Trace               string           `json:"trace"`
	Requests            int64            `json:"requests"`
	ServedRequests      int64            `json:"served_requests"`
	UnavailableRequests int64            `json:"unavailable_requests"` // sent during an outage
	FailedRequests      int64            `json:"failed_requests"`      // any other error, or a missed deadline
	Blocks              int64            `json:"blocks"`
	HitBlocks           int64            `json:"hit_blocks"` // verified by the client
	HitRate             float64          `json:"hit"`
	MaxHitRate          float64          `json:"best_hit"` // with an unlimited cache
	HitsByTier          TierHits         `json:"hit_by_tier"`
	Tokens              int64            `json:"tokens"`     // in all prompts
	HitTokens           int64            `json:"hit_tokens"` // needed no prefill
	TokenHitRate        float64          `json:"token_hit"`
	MaxTokenHitRate     float64          `json:"best_token_hit"`
	WrongPages          int64            `json:"wrong_pages"`         // content mismatches
	LeaseViolations     int64            `json:"lost_pages"`          // reused while leased
	PhantomBlocks       int64            `json:"phantom_blocks"`      // served though never committed
	CorruptPages        int64            `json:"corrupt_pages"`       // detected by the node; became misses
	DurableBlocks       int64            `json:"durable_blocks"`      // acknowledged as durable before a kill
	LostDurableBlocks   int64            `json:"lost_durable_blocks"` // durable but missing after restart
	CommittedBlocks     int64            `json:"committed_blocks"`
	RefusedBlocks       int64            `json:"refused_blocks"`  // rejected for lack of space
	RecoveredPages      int64            `json:"recovered_pages"` // verified right after the last restart
	ReadBackPages       int64            `json:"read_back_pages"` // stored before that restart
	Kills               int64            `json:"kills"`           // kill and restart cycles
	FlippedBits         int64            `json:"flipped_bits"`    // injected into segment files
	Seconds             float64          `json:"seconds"`         // total run time
	RestartSeconds      float64          `json:"restart_seconds"` // maximum, from kill to ready
	FetchUS             report.Quantiles `json:"fetch_us"`        // per Fetch call
	CommitUS            report.Quantiles `json:"commit_us"`       // per Commit call
	BytesByPath         BytesByPath      `json:"bytes_by_path"`
	DecodedRequests     int64            `json:"decoded_requests"` // attention over fetched pages, in place
	WrongDecodes        int64            `json:"wrong_decodes"`    // above tolerance; included in WrongPages
	DecodeRelErr        float64          `json:"decode_relerr"`    // maximum relative error
	FirstErrors         []string         `json:"first_errors,omitempty"`
}

// Rows implements report.Report.
func (r *Report) Rows() []report.Row {
	rows := []report.Row{
		report.NewRow("prefill tokens saved", fmt.Sprint(r.HitTokens),
			fmt.Sprintf("%s of %d prompt tokens", report.FormatPercent(r.HitTokens, r.Tokens), r.Tokens)),
		report.NewRow("trace", "", r.Trace),
		report.NewRow(
			"requests",
			fmt.Sprint(r.Requests),
			fmt.Sprintf("%d served, %d while the node was down, %d failed",
				r.ServedRequests, r.UnavailableRequests, r.FailedRequests),
		),
		report.NewRow(
			"hit rate, blocks",
			report.FormatFraction(r.HitRate),
			fmt.Sprintf(
				"upper bound %s (%d of %d blocks)",
				report.FormatFraction(r.MaxHitRate),
				r.HitBlocks,
				r.Blocks,
			),
		),
		report.NewRow("hit rate, tokens", report.FormatFraction(r.TokenHitRate),
			fmt.Sprintf("upper bound %s", report.FormatFraction(r.MaxTokenHitRate))),
		report.NewRow("  hits from emulated HBM", fmt.Sprint(r.HitsByTier.HBM),
			report.FormatPercent(r.HitsByTier.HBM, r.HitBlocks)),
		report.NewRow("  hits from RAM", fmt.Sprint(r.HitsByTier.RAM),
			report.FormatPercent(r.HitsByTier.RAM, r.HitBlocks)),
		report.NewRow("  hits from NVMe", fmt.Sprint(r.HitsByTier.NVMe),
			report.FormatPercent(r.HitsByTier.NVMe, r.HitBlocks)),
		report.NewRow("stored", fmt.Sprint(r.CommittedBlocks),
			fmt.Sprintf("%d blocks rejected for lack of space", r.RefusedBlocks)),
		report.NewRow("read in place", units.FormatBytes(r.BytesByPath.InPlace), "zero-copy"),
		report.NewRow("written", units.FormatBytes(r.BytesByPath.Staged), "copied once from staging"),
	}

	if n := r.BytesByPath.StreamRead + r.BytesByPath.StreamSent; n > 0 {
		rows = append(rows, report.NewRow("streamed", units.FormatBytes(n), "over TCP"))
	}

	rows = append(rows,
		report.NewRow("fetch", r.FetchUS.String(), ""),
		report.NewRow("commit", r.CommitUS.String(), ""),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
		report.NewRow("lost pages", fmt.Sprint(r.LeaseViolations), "reused while leased; must be 0"),
		report.NewRow("phantom blocks", fmt.Sprint(r.PhantomBlocks), "served but never stored; must be 0"),
		report.NewRow("corrupt pages", fmt.Sprint(r.CorruptPages), "detected by the node and treated as misses"),
	)
	if r.DecodedRequests > 0 {
		rows = append(
			rows,
			report.NewRow("attention in place", fmt.Sprintf("%d requests", r.DecodedRequests),
				fmt.Sprintf("on the CPU; %d wrong; max relative error %.1g against float64",
					r.WrongDecodes, r.DecodeRelErr)),
		)
	}

	if r.FlippedBits > 0 {
		rows = append(rows,
			report.NewRow("bits flipped on disk", fmt.Sprint(r.FlippedBits), "injected while the node was down"))
	}
	if r.Kills > 0 {
		rows = append(
			rows,
			report.NewRow("kills (SIGKILL)", fmt.Sprint(r.Kills),
				fmt.Sprintf("slowest restart %.2f s", r.RestartSeconds)),
			report.NewRow("recovered pages", fmt.Sprint(r.RecoveredPages),
				fmt.Sprintf("verified, of %d stored before the kill", r.ReadBackPages)),
			report.NewRow("lost durable blocks", fmt.Sprint(r.LostDurableBlocks),
				fmt.Sprintf("of %d, must be 0", r.DurableBlocks)),
		)
	}

	rows = append(rows, report.NewRow("time", fmt.Sprintf("%.1f s", r.Seconds), ""))
	for _, e := range r.FirstErrors {
		rows = append(rows, report.NewRow("error", e, ""))
	}
	return rows
}

// Err implements report.Report.
func (r *Report) Err() error {
	// Check that the benchmark's own counts add up, and then that every failure count is zero.
	var errs []error
	if r.Requests != r.ServedRequests+r.UnavailableRequests+r.FailedRequests {
		errs = append(
			errs,
			fmt.Errorf("request count mismatch: %d != %d served + %d unavailable + %d failed",
				r.Requests, r.ServedRequests, r.UnavailableRequests, r.FailedRequests),
		)
	}

	if r.HitBlocks != r.HitsByTier.Sum() {
		errs = append(errs,
			fmt.Errorf("hit count mismatch: %d in total, %d summed over tiers", r.HitBlocks, r.HitsByTier.Sum()))
	}

	for _, c := range []struct {
		n    int64
		what string
	}{
		{r.WrongPages, "wrong pages"},
		{r.LeaseViolations, "pages reused while leased"},
		{r.PhantomBlocks, "phantom blocks"},
		{r.LostDurableBlocks, "lost durable blocks"},
		{r.FailedRequests, "failed requests"},
		{r.unexpectedCorruption(), "unexpected corrupt pages"},
	} {
		if c.n != 0 {
			errs = append(errs, fmt.Errorf("%d %s", c.n, c.what))
		}
	}
	return errors.Join(errs...)
}

// unexpectedCorruption returns the corrupt page count unless corruption was injected. SIGKILL does
// not lose completed writes, so it must never corrupt a page.
func (r *Report) unexpectedCorruption() int64 {
	if r.FlippedBits > 0 {
		return 0
	}
	return r.CorruptPages
}

// newReport builds a report from the engines' statistics. best is the result with an
// unlimited cache, and diskReadBytes is how much the nodes read from disk.
func newReport(
	trace *Trace,
	stats *workload.Stats,
	requests int64,
	best sim.Result,
	diskReadBytes int64,
) *Report {
	return &Report{
		Trace:               trace.Name,
		Requests:            requests,
		ServedRequests:      stats.ServedRequests.Load(),
		UnavailableRequests: stats.UnavailableRequests.Load(),
		FailedRequests:      stats.FailedRequests.Load(),
		Blocks:              stats.Blocks.Load(),
		HitBlocks:           stats.HitBlocks.Load(),
		HitRate:             sim.Rate(stats.HitBlocks.Load(), stats.Blocks.Load()),
		MaxHitRate:          best.HitRate(),
		Tokens:              stats.Tokens.Load(),
		HitTokens:           stats.HitTokens.Load(),
		TokenHitRate:        sim.Rate(stats.HitTokens.Load(), stats.Tokens.Load()),
		MaxTokenHitRate:     best.TokenHitRate(),
		HitsByTier: TierHits{
			HBM: stats.HitsByTier[client.TierHBM].Load(), RAM: stats.HitsByTier[client.TierRAM].Load(),
			NVMe: stats.HitsByTier[client.TierNVMe].Load(), Remote: stats.HitsByTier[client.TierRemote].Load(),
		},
		WrongPages:      stats.WrongPages.Load(),
		LeaseViolations: stats.LeaseViolations.Load(),
		PhantomBlocks:   stats.PhantomBlocks.Load(),
		CorruptPages:    stats.CorruptPages.Load(),
		DurableBlocks:   stats.DurableBlocks.Load(),
		CommittedBlocks: stats.CommittedBlocks.Load(),
		RefusedBlocks:   stats.RefusedBlocks.Load(),
		FetchUS:         stats.FetchLatency.Quantiles(),
		CommitUS:        stats.CommitLatency.Quantiles(),
		BytesByPath: BytesByPath{
			InPlace:    stats.InPlaceBytes.Load(),
			Staged:     stats.StagedBytes.Load(),
			StreamRead: stats.StreamReadBytes.Load(),
			StreamSent: stats.StreamWrittenBytes.Load(),
			NVMeRead:   diskReadBytes,
		},
		DecodedRequests: stats.DecodedRequests.Load(),
		WrongDecodes:    stats.WrongDecodes.Load(),
		DecodeRelErr:    stats.RelErr,
		FirstErrors:     stats.Errors(),
	}
}
