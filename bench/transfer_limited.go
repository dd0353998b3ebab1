package bench

import (
	"context"
	"errors"
	"fmt"
	"os/exec"

	"github.com/kvtier/kvtier/bench/baseline"
	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
)

// limitedRate is that of a link at which the network, and not the machine, is what
// limits a transfer.
const limitedRate = "5gbit"

// LimitedTransfer is the same transfer over a link of 5 Gbit/s between two network
// namespaces, alternating with iperf3: medians of rounds.
type LimitedTransfer struct {
	LimitedBytesPerS       float64 `json:"limited_bytes_per_s"`
	LimitedIPerf3BytesPerS float64 `json:"limited_iperf3_bytes_per_s"`
	LimitedRatioToIPerf3   float64 `json:"limited_ratio_to_iperf3"` // 0: not measured
	LimitedNotMeasured     string  `json:"limited_not_measured"`    // why; empty: it was
}

// limitedRounds is how often each side of the limited link is measured.
const limitedRounds = 5

// runLimitedTransfer measures a transfer over a limited link, if one can be had.
func runLimitedTransfer(ctx context.Context, cfg TransferConfig, open transferOpen) (r LimitedTransfer, _ error) {
	if _, err := exec.LookPath("iperf3"); err != nil {
		r.LimitedNotMeasured = "there is no iperf3 beside which to measure: " + err.Error()
		return r, nil
	}
	cfg.Bytes = max(cfg.PageBytes, cfg.Bytes/2)
	work, err := harness.NewWorkspace(cfg.TempDir, 2*cfg.Bytes)
	if err != nil {
		return r, err
	}
	defer func() { _ = work.Close() }() // temporary files; the system removes what is left
	l, err := harness.NewSlowLink(ctx, work.Dir, limitedRate)
	if err != nil {
		if ctx.Err() != nil {
			return r, ctx.Err()
		}
		r.LimitedNotMeasured = "no limited link between two network namespaces: " + err.Error()
		return r, nil
	}
	b := &transfer{cfg: &cfg, link: l}
	err = open(b, ctx, work.Dir)
	if err == nil {
		err = b.ready(ctx)
	}
	if err == nil {
		err = b.measureLimited(ctx, &r)
	}
	return r, errors.Join(err, b.close(ctx), l.Close(ctx))
}

func (b *transfer) measureLimited(ctx context.Context, r *LimitedTransfer) error {
	var rates, iperfs []float64
	for round := range limitedRounds + 1 {
		if round == 1 { // the one before it touched all memory
			rates, iperfs = nil, nil
		}
		b.took = 0
		if err := b.fetch(ctx); err != nil {
			return err
		}
		rates = append(rates, float64(len(b.names))*float64(b.cfg.PageBytes)/b.took.Seconds())
		rate, err := baseline.IPerfOverLink(ctx, b.link)
		if err != nil {
			return err
		}
		iperfs = append(iperfs, rate)
	}
	if b.wrong > 0 {
		return fmt.Errorf("%d wrong pages over the limited link", b.wrong)
	}
	r.LimitedBytesPerS = report.Median(rates)
	r.LimitedIPerf3BytesPerS = report.Median(iperfs)
	r.LimitedRatioToIPerf3 = r.LimitedBytesPerS / r.LimitedIPerf3BytesPerS
	return nil
}
