package bench

import (
	"context"
	"errors"
	"os/exec"

	"github.com/kvtier/kvtier/bench/baseline"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
)

// limitedRate is low enough that the network, not the CPU, is the bottleneck.
const limitedRate = "5gbit"

// LimitedTransfer compares median throughput with iperf3 over a 5 Gbit/s link.
type LimitedTransfer struct {
	LimitedBytesPerSecond       float64 `json:"limited_bytes_per_s"`
	LimitedIPerf3BytesPerSecond float64 `json:"limited_iperf3_bytes_per_s"`
	LimitedRatioToIPerf3        float64 `json:"limited_ratio_to_iperf3"` // 0 if skipped
	LimitedNotMeasured          string  `json:"limited_not_measured"`    // reason for skipping, if any
}

// limitedRounds is the number of measured rounds.
const limitedRounds = 5

// runLimitedTransfer measures a transfer over a rate-limited link. If iperf3 or namespaces are
// unavailable, it records the reason and succeeds.
func runLimitedTransfer(ctx context.Context, cfg TransferConfig, open openFunc) (r LimitedTransfer, _ error) {
	if _, err := exec.LookPath("iperf3"); err != nil {
		r.LimitedNotMeasured = "iperf3 is unavailable: " + err.Error()
		return r, nil
	}

	// The link is much slower than loopback, so use half of the data.
	cfg.Bytes = max(cfg.PageBytes, cfg.Bytes/2)
	work, err := harness.NewWorkspace(cfg.TempDir, 2*cfg.Bytes)
	if err != nil {
		return r, err
	}
	defer func() { _ = work.Close() }() // best-effort cleanup

	link, err := harness.NewSlowLink(ctx, work.Dir, limitedRate, 1)
	if err != nil {
		if ctx.Err() != nil {
			return r, ctx.Err()
		}
		r.LimitedNotMeasured = "cannot create a rate-limited link: " + err.Error()
		return r, nil
	}

	b := &transferBench{cfg: &cfg, link: link}
	err = open(b, ctx, work.Dir)
	if err == nil {
		err = b.prepare(ctx)
	}
	if err == nil {
		err = b.measureLimited(ctx, &r)
	}

	// Stop the daemons before removing the namespaces that they run in.
	return r, errors.Join(err, b.close(ctx), link.Close(ctx))
}

// measureLimited alternates between kvtier and iperf3 on the link, and stores the medians in r.
func (b *transferBench) measureLimited(ctx context.Context, r *LimitedTransfer) error {
	var rates, iperfRates []float64
	for round := range limitedRounds + 1 {
		if round == 1 { // discard the warm-up round
			rates = nil
			iperfRates = nil
		}

		rate, err := b.fetchRate(ctx)
		if err != nil {
			return err
		}

		rates = append(rates, rate)
		rate, err = baseline.IPerfOverLink(ctx, b.link)
		if err != nil {
			return err
		}
		iperfRates = append(iperfRates, rate)
	}

	r.LimitedBytesPerSecond = report.Median(rates)
	r.LimitedIPerf3BytesPerSecond = report.Median(iperfRates)
	r.LimitedRatioToIPerf3 = r.LimitedBytesPerSecond / r.LimitedIPerf3BytesPerSecond
	return nil
}
