package bench

import (
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging/units"
	"github.com/kvtier/kvtier/tier/policy/sim"
)

// HitByTier counts blocks by the tier they were served from.
type HitByTier struct {
	HBM    int64 `json:"hbm"`
	RAM    int64 `json:"ram"`
	NVMe   int64 `json:"nvme"`
	Remote int64 `json:"remote"`
}

// Sum is the blocks of all tiers.
func (h HitByTier) Sum() int64 { return h.HBM + h.RAM + h.NVMe + h.Remote }

// BytesByPath counts payload bytes by the way they went.
type BytesByPath struct {
	InPlace    int64 `json:"in_place"`    // read in the shared mapping, not copied
	Staged     int64 `json:"staged"`      // committed out of staging: copied once
	StreamRead int64 `json:"stream_read"` // read over the page stream
	StreamSent int64 `json:"stream_sent"` // written over the page stream
	NVMeRead   int64 `json:"nvme_read"`   // page bytes that the node read from its disk for requests
}

// ReplayReport is the answer of "bench replay".
type ReplayReport struct {
	Requests            int64            `json:"requests"`
	ServedRequests      int64            `json:"served_requests"`
	UnavailableRequests int64            `json:"unavailable_requests"` // asked while the node was down
	FailedRequests      int64            `json:"failed_requests"`      // any other error, or a missed deadline
	Blocks              int64            `json:"blocks"`
	HitBlocks           int64            `json:"hit_blocks"` // verified by the client
	Hit                 float64          `json:"hit"`
	BestHit             float64          `json:"best_hit"` // the most that any cache could hit
	HitByTier           HitByTier        `json:"hit_by_tier"`
	TokenHit            float64          `json:"token_hit"`
	BestTokenHit        float64          `json:"best_token_hit"`
	WrongPages          int64            `json:"wrong_pages"`         // bytes that are not the page's
	LostPages           int64            `json:"lost_pages"`          // reused under a lease
	PhantomBlocks       int64            `json:"phantom_blocks"`      // served though never committed
	CorruptPages        int64            `json:"corrupt_pages"`       // found by the node and turned into misses
	DurableBlocks       int64            `json:"durable_blocks"`      // acknowledged as durable before a kill
	LostDurableBlocks   int64            `json:"lost_durable_blocks"` // of these, absent after the restart
	CommittedBlocks     int64            `json:"committed_blocks"`    // stored new
	RefusedBlocks       int64            `json:"refused_blocks"`      // not stored: no room in time
	RecoveredPages      int64            `json:"recovered_pages"`     // verified right after the last restart
	AuditedPages        int64            `json:"audited_pages"`       // stored before that restart
	Kills               int64            `json:"kills"`               // daemon killed and started again
	FlippedBits         int64            `json:"flipped_bits"`        // in segment files, on purpose
	Seconds             float64          `json:"seconds"`             // of the whole run
	RestartSeconds      float64          `json:"restart_seconds"`     // the longest, kill to ready
	FetchUS             report.Quantiles `json:"fetch_us"`            // lookup of the prefix to lease
	CommitUS            report.Quantiles `json:"commit_us"`           // per round
	BytesByPath         BytesByPath      `json:"bytes_by_path"`
	DecodedRequests     int64            `json:"decoded_requests"`       // attention over fetched pages, in place
	WrongDecodes        int64            `json:"wrong_decodes"`          // of these, further from float64 than the tolerance; wrong_pages counts them too
	DecodeRelErr        float64          `json:"decode_relerr"`          // the worst of them
	FirstErrors         []string         `json:"first_errors,omitempty"` // at most maxErrors
}

// Rows implements Report.
func (r *ReplayReport) Rows() []report.Row {
	rows := []report.Row{
		report.NewRow("requests", fmt.Sprint(r.Requests), fmt.Sprintf("%d served, %d while the node was down, %d failed", r.ServedRequests, r.UnavailableRequests, r.FailedRequests)),
		report.NewRow("hit rate, blocks", report.FormatFraction(r.Hit), fmt.Sprintf("of at most %s with any cache (%d of %d blocks)", report.FormatFraction(r.BestHit), r.HitBlocks, r.Blocks)),
		report.NewRow("hit rate, tokens", report.FormatFraction(r.TokenHit), fmt.Sprintf("of at most %s", report.FormatFraction(r.BestTokenHit))),
		report.NewRow("  hits from HBM", fmt.Sprint(r.HitByTier.HBM), report.FormatPercent(r.HitByTier.HBM, r.HitBlocks)),
		report.NewRow("  hits from RAM", fmt.Sprint(r.HitByTier.RAM), report.FormatPercent(r.HitByTier.RAM, r.HitBlocks)),
		report.NewRow("  hits from NVMe", fmt.Sprint(r.HitByTier.NVMe), report.FormatPercent(r.HitByTier.NVMe, r.HitBlocks)),
		report.NewRow("stored", fmt.Sprint(r.CommittedBlocks), fmt.Sprintf("%d blocks found no room", r.RefusedBlocks)),
		report.NewRow("read in place", units.FormatBytes(r.BytesByPath.InPlace), "copied: nothing"),
		report.NewRow("written", units.FormatBytes(r.BytesByPath.Staged), "copied once, out of staging"),
	}
	if n := r.BytesByPath.StreamRead + r.BytesByPath.StreamSent; n > 0 {
		rows = append(rows, report.NewRow("streamed", units.FormatBytes(n), "client is not co-located"))
	}
	rows = append(rows,
		report.NewRow("fetch", r.FetchUS.String(), ""),
		report.NewRow("commit", r.CommitUS.String(), ""),
		report.NewRow("wrong pages", fmt.Sprint(r.WrongPages), "must be 0"),
		report.NewRow("lost pages", fmt.Sprint(r.LostPages), "must be 0: a leased page stays"),
		report.NewRow("phantom blocks", fmt.Sprint(r.PhantomBlocks), "must be 0"),
		report.NewRow("corrupt pages", fmt.Sprint(r.CorruptPages), "found by the node, served as misses"),
	)
	if r.DecodedRequests > 0 {
		rows = append(rows, report.NewRow("attention in place", fmt.Sprintf("%d requests", r.DecodedRequests), fmt.Sprintf("%d wrong; relative error at most %.1g against float64", r.WrongDecodes, r.DecodeRelErr)))
	}
	if r.FlippedBits > 0 {
		rows = append(rows, report.NewRow("bits flipped on disk", fmt.Sprint(r.FlippedBits), "on purpose, while the node was down"))
	}
	if r.Kills > 0 {
		rows = append(rows,
			report.NewRow("kills (SIGKILL)", fmt.Sprint(r.Kills), fmt.Sprintf("ready again after at most %.2f s", r.RestartSeconds)),
			report.NewRow("recovered pages", fmt.Sprint(r.RecoveredPages), fmt.Sprintf("of the %d that were stored before it, all verified", r.AuditedPages)),
			report.NewRow("lost durable blocks", fmt.Sprint(r.LostDurableBlocks), fmt.Sprintf("of %d, must be 0", r.DurableBlocks)),
		)
	}
	rows = append(rows, report.NewRow("time", fmt.Sprintf("%.1f s", r.Seconds), ""))
	for _, e := range r.FirstErrors {
		rows = append(rows, report.NewRow("error", e, ""))
	}
	return rows
}

// Err implements Report.
func (r *ReplayReport) Err() error {
	var errs []error
	if r.Requests != r.ServedRequests+r.UnavailableRequests+r.FailedRequests {
		errs = append(errs, fmt.Errorf("%d requests are not %d served + %d unavailable + %d failed", r.Requests, r.ServedRequests, r.UnavailableRequests, r.FailedRequests))
	}
	if r.HitBlocks != r.HitByTier.Sum() {
		errs = append(errs, fmt.Errorf("%d hits are not the %d of the tiers", r.HitBlocks, r.HitByTier.Sum()))
	}
	for _, c := range []struct {
		n    int64
		what string
	}{
		{r.WrongPages, "wrong pages"}, {r.LostPages, "pages lost under a lease"}, {r.PhantomBlocks, "phantom blocks"},
		{r.LostDurableBlocks, "lost durable blocks"}, {r.FailedRequests, "failed requests"},
		{r.undamaged(), "corrupt pages although nothing was damaged"},
	} {
		if c.n != 0 {
			errs = append(errs, fmt.Errorf("%d %s", c.n, c.what))
		}
	}
	return errors.Join(errs...)
}

// undamaged is the corrupt pages that nobody asked for: a killed process loses
// no byte that it wrote, so a page is right or absent.
func (r *ReplayReport) undamaged() int64 {
	if r.FlippedBits > 0 {
		return 0
	}
	return r.CorruptPages
}

// report is what the clients saw; best is what a cache without limit would hit, loaded
// the bytes that the nodes read from disk.
func newReplayReport(t *workload.Tally, requests int64, best sim.Result, loaded int64) *ReplayReport {
	return &ReplayReport{
		Requests:       requests,
		ServedRequests: t.Served.Load(), UnavailableRequests: t.Unavailable.Load(), FailedRequests: t.Failed.Load(),
		Blocks: t.Blocks.Load(), HitBlocks: t.HitBlocks.Load(),
		Hit: sim.Rate(t.HitBlocks.Load(), t.Blocks.Load()), BestHit: best.HitRate(),
		TokenHit: sim.Rate(t.HitTokens.Load(), t.Tokens.Load()), BestTokenHit: best.TokenHitRate(),
		HitByTier: HitByTier{
			HBM: t.HitTier[client.TierHBM].Load(), RAM: t.HitTier[client.TierRAM].Load(),
			NVMe: t.HitTier[client.TierNVMe].Load(), Remote: t.HitTier[client.TierRemote].Load(),
		},
		WrongPages: t.Wrong.Load(), LostPages: t.Lost.Load(), PhantomBlocks: t.Phantom.Load(), CorruptPages: t.Corrupt.Load(),
		DurableBlocks: t.Durable.Load(), CommittedBlocks: t.Committed.Load(), RefusedBlocks: t.Refused.Load(),
		FetchUS: t.Fetch.Quantiles(), CommitUS: t.Commit.Quantiles(),
		BytesByPath: BytesByPath{
			InPlace: t.InPlace.Load(), Staged: t.Staged.Load(), StreamRead: t.Read.Load(), StreamSent: t.Written.Load(),
			NVMeRead: loaded,
		},
		DecodedRequests: t.Decoded.Load(), WrongDecodes: t.WrongDecodes.Load(), DecodeRelErr: t.RelErr,
		FirstErrors: t.Errors(),
	}
}
