package bench

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/internal/units"
)

const (
	stripedLinks = 4
	// stripedRate is low enough that two cores can fill every link.
	stripedRate = "1gbit"
	// linkLossDelay is how long after the start of a fetch a link is cut.
	linkLossDelay = 100 * time.Millisecond
)

// LinksReport is the result of "bench links". Rates are medians over rounds.
type LinksReport struct {
	PageBytes              int64   `json:"page_bytes"`
	Bytes                  int64   `json:"bytes"` // per round
	Rounds                 int     `json:"rounds"`
	OneLinkBytesPerSecond  float64 `json:"one_link_bytes_per_s"`
	AllLinksBytesPerSecond float64 `json:"all_links_bytes_per_s"`
	LinkLossBytesPerSecond float64 `json:"link_loss_bytes_per_s"` // in the round in which a link is cut
	Ratio                  float64 `json:"ratio"`
}

// Links compares fetching from a peer over four rate-limited links and over one. It fails if a page is
// wrong or missing, also when a link is cut during a fetch.
func Links(ctx context.Context, cfg TransferConfig) (_ *LinksReport, err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 4*cfg.Bytes)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, work.Close()) }()

	link, err := harness.NewSlowLink(ctx, work.Dir, stripedRate, stripedLinks)
	if err != nil {
		return nil, fmt.Errorf("create rate-limited links, which needs root and iproute2: %w", err)
	}
	defer func() { err = errors.Join(err, link.Close(ctx)) }()

	one, all := &transferBench{cfg: &cfg, link: link}, &transferBench{cfg: &cfg, link: link}
	all.pairArgs = []string{"--peer-links", harness.SlowLinkSubnet}
	defer func() { err = errors.Join(err, one.close(ctx), all.close(ctx)) }()

	r := &LinksReport{PageBytes: cfg.PageBytes, Bytes: cfg.Bytes, Rounds: cfg.Rounds}
	step := report.Stepper(cfg.Progress, int64(2*(cfg.Rounds+1)))
	for i, rate := range []*float64{&r.OneLinkBytesPerSecond, &r.AllLinksBytesPerSecond} {
		b := []*transferBench{one, all}[i]
		if err := b.openPair(ctx, filepath.Join(work.Dir, fmt.Sprint(i))); err != nil {
			return nil, err
		}
		if err := b.prepare(ctx); err != nil {
			return nil, err
		}
		if *rate, err = b.medianRate(ctx, step); err != nil {
			return nil, err
		}
	}
	r.Ratio = r.AllLinksBytesPerSecond / r.OneLinkBytesPerSecond

	cut := make(chan error, 1)
	time.AfterFunc(linkLossDelay, func() { cut <- link.Cut(ctx, stripedLinks-1) })
	r.LinkLossBytesPerSecond, err = all.fetchRate(ctx)
	return r, errors.Join(err, <-cut)
}

// medianRate fetches the data set once to warm up, and then once per round.
func (b *transferBench) medianRate(ctx context.Context, step func()) (float64, error) {
	rates := make([]float64, b.cfg.Rounds+1)
	for round := range rates {
		var err error
		if rates[round], err = b.fetchRate(ctx); err != nil {
			return 0, err
		}
		step()
	}
	return report.Median(rates[1:]), nil
}

// fetchRate fetches the data set once and returns the bytes per second. A wrong page is an error.
func (b *transferBench) fetchRate(ctx context.Context) (float64, error) {
	b.elapsed = 0
	if err := b.fetch(ctx); err != nil {
		return 0, err
	}
	if b.wrongPages > 0 {
		return 0, fmt.Errorf("%d wrong pages", b.wrongPages)
	}
	return float64(len(b.hashes)) * float64(b.cfg.PageBytes) / b.elapsed.Seconds(), nil
}

// Rows implements Report.
func (r *LinksReport) Rows() []report.Row {
	return []report.Row{
		report.NewRow("workload", units.FormatBytes(r.Bytes),
			fmt.Sprintf("pages of %s, all verified; medians of %d rounds", units.FormatBytes(r.PageBytes), r.Rounds)),
		report.NewRow("one link", report.FormatRate(r.OneLinkBytesPerSecond), "veth, limited to 1 Gbit/s"),
		report.NewRow("four links", report.FormatRate(r.AllLinksBytesPerSecond), ""),
		report.NewRow("ratio", report.FormatRatio(r.Ratio), report.FormatTarget(r.Ratio >= 3, "at least 3")),
		report.NewRow("one of four cut", report.FormatRate(r.LinkLossBytesPerSecond), "during a fetch; no misses"),
	}
}

// Err implements Report.
func (r *LinksReport) Err() error { return nil }
