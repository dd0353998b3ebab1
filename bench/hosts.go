package bench

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/report"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// This file is "kvtier-bench remote" between two machines, each of which runs one node of a temporary cluster.

// ServeRemote starts a node at the IP address host, stores the data set and calls ready with the node's
// peer address. It serves the pages until ctx ends.
func ServeRemote(ctx context.Context, cfg TransferConfig, host string, ready func(address string)) error {
	return withHostNode(ctx, &cfg, host, "", func(b *transferBench) error {
		if err := b.prepare(ctx); err != nil {
			return err
		}
		ready(b.Daemons[0].ReadyField("peers"))
		<-ctx.Done()
		return ctx.Err()
	})
}

// FetchRemote starts a node at the IP address host, and measures fetching from the node of ServeRemote.
// Both need the same page size and data set.
func FetchRemote(ctx context.Context, cfg TransferConfig, host, source string) (*HostsReport, error) {
	r := &HostsReport{PageBytes: cfg.PageBytes, Bytes: cfg.Bytes, Rounds: cfg.Rounds}
	return r, withHostNode(ctx, &cfg, host, source, func(b *transferBench) (err error) {
		socket := b.Daemons[0].Socket()
		if err := errors.Join(harness.AwaitRAMAllocated(ctx, socket), b.define(ctx, b.reader)); err != nil {
			return err
		}
		if err := b.awaitLocated(ctx); err != nil {
			return fmt.Errorf("%w; use the same --page-bytes and --full on both machines", err)
		}
		if r.BytesPerSecond, err = b.medianRate(ctx, report.Stepper(cfg.Progress, int64(cfg.Rounds+1))); err != nil {
			return err
		}

		all, allErr := harness.SumCounters(ctx, socket, "kvtier_transport_received_bytes_total")
		byRDMA, err := harness.SumCounters(ctx, socket, "kvtier_transport_rdma_received_bytes_total")
		r.RDMAShare = float64(byRDMA) / float64(max(all, 1))
		return errors.Join(allErr, err)
	})
}

// withHostNode calls run with a node that joins source, or else creates a cluster, and a reader on it.
func withHostNode(
	ctx context.Context,
	cfg *TransferConfig,
	host, source string,
	run func(*transferBench) error,
) (err error) {
	work, err := harness.NewWorkspace(cfg.TempDir, 2*cfg.Bytes)
	if err != nil {
		return err
	}
	b := &transferBench{cfg: cfg, readsFromPeer: true, durable: true}
	defer func() { err = errors.Join(err, b.close(ctx), work.Close()) }()

	args := []string{"--insecure-listener", "peer,gossip"}
	if err := b.startMember(ctx, cfg.Node, work.Dir, host, source, args); err != nil {
		return err
	}
	b.reader, err = workload.OpenClient(ctx, client.Config{Socket: b.Daemons[0].Socket(), Engine: "bench"})
	if err != nil {
		return err
	}
	return run(b)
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
	if b.WrongPages > 0 {
		return 0, fmt.Errorf("%d wrong pages", b.WrongPages)
	}
	return float64(len(b.hashes)) * float64(b.cfg.PageBytes) / b.elapsed.Seconds(), nil
}

// HostsReport is the result of "kvtier-bench remote" between two machines.
type HostsReport struct {
	PageBytes      int64   `json:"page_bytes"`
	Bytes          int64   `json:"bytes"` // per round
	Rounds         int     `json:"rounds"`
	BytesPerSecond float64 `json:"bytes_per_s"` // median over rounds
	RDMAShare      float64 `json:"rdma_share"`  // of the bytes
}

// Rows implements Report.
func (r *HostsReport) Rows() []report.Row {
	return []report.Row{
		report.NewRow("workload", units.FormatBytes(r.Bytes),
			fmt.Sprintf("pages of %s, all verified; median of %d rounds", units.FormatBytes(r.PageBytes), r.Rounds)),
		report.NewRow("fetched", report.FormatRate(r.BytesPerSecond), "from another machine, plaintext"),
		report.NewRow("read by RDMA", fmt.Sprintf("%.0f%%", 100*r.RDMAShare), "the rest came over TCP"),
	}
}

// Err implements Report.
func (r *HostsReport) Err() error { return nil }
