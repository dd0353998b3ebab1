package bench

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/kvtier/kvtier/bench/harness"
	"github.com/kvtier/kvtier/bench/report"
	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/paging"
)

const (
	promptBlocks       = 64
	promptSamples      = 20
	promptPageBytes    = 4 << 10
	promptPollInterval = time.Millisecond
)

// promptProbe writes prompts on one node and looks them up on another.
type promptProbe struct {
	writer, reader *client.Client
	ns             paging.NamespaceID
	nextBlockID    uint64 // nextBlockID block ID
}

// measureFullDirectory measures how soon another node finds a new prompt, first while the directory
// has room and then while it is full, which is its normal state in a large cluster. Unlike the other
// stages it runs whole nodes, because they decide which claims to withdraw.
func (b *directoryRun) measureFullDirectory(ctx context.Context) (err error) {
	budget := int(b.cfg.FullBudget)
	node := harness.NodeConfig{
		Program: b.cfg.Program,
		RAM:     max(localRAM, 4*b.cfg.FullBudget*paging.RunBlocks*promptPageBytes),
		NVMe:    64 << 20,
		Args:    []string{"--http-listen", "off", "--flush-after", "24h", "--max-claims", strconv.Itoa(budget)},
	}
	fleet, err := harness.StartFleet(ctx, node, b.dir, DirectoryNodes, false)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, fleet.Close(ctx)) }()

	// The writer and the reader use different nodes, so the reader can only find a prompt through
	// the directory.
	var probe promptProbe
	for i, c := range []**client.Client{&probe.writer, &probe.reader} {
		socket := fleet.Nodes[i].Daemon.Socket()
		if err := harness.AwaitRAMAllocated(ctx, socket); err != nil {
			return err
		}
		if *c, err = workload.OpenClient(ctx, client.Config{Socket: socket, Engine: "bench"}); err != nil {
			return err
		}
		defer (*c).Close() //nolint:errcheck // results are already recorded

		probe.ns, err = (*c).RegisterNamespace(ctx, workload.NewNamespace("directory", 16, promptPageBytes))
		if err != nil {
			return err
		}
	}

	if b.rep.PromptVisibleMS, err = probe.measureVisibility(ctx); err != nil {
		return fmt.Errorf("directory with room: %w", err)
	}

	// Store 1.5 times as many blocks as the directory can list.
	for range budget * paging.RunBlocks * 3 / 2 / promptBlocks {
		if _, err := probe.writePrompt(ctx); err != nil {
			return err
		}
	}

	b.rep.FullBudget = b.cfg.FullBudget
	if b.rep.FullPromptVisibleMS, err = probe.measureVisibility(ctx); err != nil {
		return fmt.Errorf("full directory: %w", err)
	}
	b.reportProgress(directorySteps)
	return nil
}

// writePrompt stores a new prompt and returns its blocks.
func (p *promptProbe) writePrompt(ctx context.Context) ([]paging.BlockHash, error) {
	hashes := make([]paging.BlockHash, promptBlocks)
	for i := range hashes {
		hashes[i] = workload.TraceBlock(p.nextBlockID)
		p.nextBlockID++
	}

	request := client.ReserveRequest{Namespace: p.ns, Hashes: hashes, Timeout: workload.ReserveTimeout}
	_, err := p.writer.WriteBlocks(ctx, request, client.CommitOptions{}, func(int, int, []byte) error { return nil })
	return hashes, err
}

// measureVisibility returns the time in milliseconds from a write until the reader finds the whole
// prompt.
func (p *promptProbe) measureVisibility(ctx context.Context) (report.Quantiles, error) {
	ctx, cancel := context.WithTimeout(ctx, convergeTimeout)
	defer cancel()

	var delays report.Latency
	for sample := range promptSamples + 1 {
		hashes, err := p.writePrompt(ctx)
		if err != nil {
			return report.Quantiles{}, err
		}

		start := time.Now()
		for {
			found, err := p.reader.Lookup(ctx, p.ns, hashes, paging.PartSet{})
			if err != nil {
				return report.Quantiles{}, fmt.Errorf("wait for a new prompt to become visible: %w", err)
			}
			if found.UsableBlocks == len(hashes) {
				break
			}
			time.Sleep(promptPollInterval)
		}

		// The first sample also waits for the cluster to form, or for the claims that overfill the
		// directory, so it is discarded.
		if sample > 0 {
			delays.Add(time.Since(start))
		}
	}
	return toMillis(delays.Quantiles()), nil
}
