package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/server/config"
	"github.com/kvtier/kvtier/tier/policy"
	"github.com/kvtier/kvtier/tier/policy/sim"
	"github.com/kvtier/kvtier/tools/capacity"
	"github.com/kvtier/kvtier/tools/harness/replay"
)

// defaultBytesPerToken is the KV cache size of one token for Llama 70B in bfloat16.
const defaultBytesPerToken = 320 << 10

// capacityFlags holds the flags of "capacity". Some are bound directly to cfg, and load derives the
// rest of cfg from the others.
type capacityFlags struct {
	cfg capacity.Config

	trace, modelConfig, kvDType, html     string
	timeUnit                              time.Duration
	bytesPerToken                         units.Size
	spill                                 units.Size
	ram, nvme                             []string
	gpuLoad, diskRead, diskWrite, network cli.Bandwidth
}

// newCapacity returns the "capacity" command, which simulates a trace on a range of tier sizes.
func newCapacity(out *cli.Output, stderr io.Writer) *cobra.Command {
	f := &capacityFlags{
		bytesPerToken: defaultBytesPerToken,
		spill:         config.DefaultSpillBandwidth,
		gpuLoad:       100 << 30, diskRead: 20 << 30, diskWrite: 10 << 30, network: 10 << 30,
	}
	cmd := &cobra.Command{
		Use:   "capacity --trace FILE",
		Short: "Predict the hit rate and the prefill for RAM and NVMe sizes",
		Long: `Replay a trace through the eviction policy for every combination of --ram and --nvme, without
starting a node. Report the token hit rate, the tokens that the engines compute, the disk writes
per day and the busiest stage of the pipeline. Time saved is shown only with --prefill-rate.
The bandwidths are assumptions, and their defaults describe one 8-GPU server. The planner is
experimental.

A recording from kvtier trace record has the models' sizes, the nodes and the routing. Any other
trace in the Mooncake JSON Lines format is replayed for a full-attention model: Llama 70B, or that of
--model-config or --bytes-per-token. A model with sliding windows or recurrent layers needs a
recording. The exit code is 1 if no size reaches --target-hit-rate.`,
		Example: `  kvtier capacity --trace prod.jsonl --ram 256GiB,1TiB --nvme 0,8TiB,30TB --html report.html
  kvtier capacity --trace prod.jsonl --target-hit-rate 0.9 --prefill-rate 12000
  kvtier capacity --trace agent --nodes 4 --model-config config.json`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := f.load(cmd, stderr); err != nil {
				return &cli.UsageError{Err: err}
			}

			bar := cli.NewProgressBar(stderr, "capacity")
			report, err := capacity.Sweep(cmd.Context(), f.cfg, bar.Update)
			bar.Close()
			if err != nil {
				return err
			}
			return f.print(out, report)
		},
	}

	flags := cmd.Flags()
	flags.StringVar(&f.trace, "trace", "", replay.TraceUsage)
	flags.Int64Var(&f.cfg.BlockTokens, "block-tokens", 0, replay.BlockTokensUsage)
	flags.DurationVar(&f.timeUnit, "time-unit", time.Millisecond, "unit of the trace's timestamps, such as 1s")
	flags.StringVar(
		&f.modelConfig,
		"model-config",
		"",
		"a full-attention model's config.json `file`, instead of --bytes-per-token",
	)
	flags.StringVar(&f.kvDType, "kv-dtype", "", "data `type` of the KV cache, such as fp8 (default: the model's)")
	flags.Var(&f.bytesPerToken, "bytes-per-token",
		"KV cache size of one token of a full-attention model, over all layers and ranks; "+
			"the default yields to a recording")
	flags.IntVar(&f.cfg.Nodes, "nodes", 1, "number of nodes; the default yields to a recording")
	flags.IntVar(&f.cfg.EngineNodes, "engine-nodes", 0,
		"how many of the nodes get requests (default: as recorded, or all)")
	flags.Var(&f.spill, "spill-bandwidth", "bytes per second that a full node may hand to peers; 0 for none")
	flags.StringVar(&f.cfg.Route, "route", sim.RoutePrefix,
		"request routing: "+strings.Join(sim.Routes(), ", ")+"; the default yields to a recording of as many nodes")
	flags.StringVar(&f.cfg.Policy, "policy", policy.Default, "eviction policy: "+strings.Join(policy.Names(), ", "))
	flags.StringSliceVar(&f.ram, "ram", strings.Fields("64GiB 128GiB 256GiB 512GiB 1TiB"), "RAM `sizes` per node")
	flags.StringSliceVar(&f.nvme, "nvme", strings.Fields("0 2TiB 8TiB 30TB"), "NVMe `sizes` per node, over all disks")
	flags.Float64Var(&f.cfg.PrefillTokensPerSecond, "prefill-rate", 0,
		"`tokens` per second that one node's GPUs prefill (default: show tokens, and no time saved)")
	flags.Var(&f.gpuLoad, "gpu-bandwidth", "RAM to GPU bandwidth per node")
	flags.Var(&f.diskRead, "nvme-read-bandwidth", "disk read bandwidth per node")
	flags.Var(&f.diskWrite, "nvme-write-bandwidth", "disk write bandwidth per node")
	flags.Var(&f.network, "network-bandwidth", "network bandwidth per node")
	flags.Float64Var(&f.cfg.TargetHitRate, "target-hit-rate", 0,
		"find the smallest size with this token hit `fraction`")
	flags.StringVar(&f.html, "html", "", "also write a report with plots to this `file`")
	return cmd
}

// load validates the flags and completes f.cfg.
func (f *capacityFlags) load(cmd *cobra.Command, stderr io.Writer) (err error) {
	c, changed := &f.cfg, cmd.Flags().Changed
	c.BytesPerToken, c.SpillBytes = int64(f.bytesPerToken), int64(f.spill)
	c.GPULoadBytes, c.NetworkBytes = int64(f.gpuLoad), int64(f.network)
	c.DiskReadBytes, c.DiskWriteBytes = int64(f.diskRead), int64(f.diskWrite)

	// The floating-point ranges are written as negations so that they also reject NaN.
	switch {
	case f.trace == "":
		return fmt.Errorf("--trace is required; record one with kvtier trace record, or use %s or %s",
			replay.AgentWorkload, replay.ChatWorkload)
	case f.modelConfig != "" && changed("bytes-per-token"):
		return errors.New("--model-config and --bytes-per-token are mutually exclusive")
	case f.modelConfig == "" && f.kvDType != "":
		return errors.New("--kv-dtype requires --model-config")
	case sameFile(f.html, f.trace), sameFile(f.html, f.modelConfig):
		return fmt.Errorf("--html %s would overwrite an input file; choose another name", f.html)
	case !(c.TargetHitRate >= 0 && c.TargetHitRate <= 1):
		return errors.New("--target-hit-rate must be a fraction from 0 to 1")
	case f.timeUnit <= 0:
		return errors.New("--time-unit must be positive")
	case c.Nodes < 1 || c.Nodes > 1024:
		return errors.New("--nodes must be 1 to 1024")
	case changed("prefill-rate") && !(c.PrefillTokensPerSecond >= 1 && c.PrefillTokensPerSecond <= 1e12):
		return errors.New("--prefill-rate must be 1 to 1e12 tokens per second")
	case min(c.GPULoadBytes, c.NetworkBytes, c.DiskReadBytes, c.DiskWriteBytes) <= 0:
		return errors.New("the bandwidths must be positive")
	case c.BytesPerToken <= 0 || c.BytesPerToken > 1<<30 || c.BlockTokens < 0 || c.BlockTokens > 1<<20:
		return errors.New("--bytes-per-token or --block-tokens is out of range")
	case !slices.Contains(sim.Routes(), c.Route):
		return fmt.Errorf("--route %q: want one of %s", c.Route, strings.Join(sim.Routes(), ", "))
	case !slices.Contains(policy.Names(), c.Policy):
		return fmt.Errorf("--policy %q: want one of %s", c.Policy, strings.Join(policy.Names(), ", "))
	}

	if c.RAM, err = parseSizes("ram", f.ram, 1); err != nil {
		return err
	}
	if c.NVMe, err = parseSizes("nvme", f.nvme, 0); err != nil {
		return err
	}

	// The model's dimensions replace the default size per token.
	c.SizeOrigin = "assumed: Llama 70B"
	if changed("bytes-per-token") {
		c.SizeOrigin = "--bytes-per-token, for full attention only"
	}
	if f.modelConfig != "" {
		c.SizeOrigin = "--model-config"
		text, err := os.ReadFile(f.modelConfig)
		if err == nil {
			c.BytesPerToken, err = capacity.BytesPerToken(text, f.kvDType)
		}
		if err != nil {
			return fmt.Errorf("--model-config %s: %w", f.modelConfig, err)
		}
	}

	if err := f.loadTrace(changed, stderr); err != nil {
		return err
	}
	if c.EngineNodes < 0 || c.EngineNodes > c.Nodes {
		return errors.New("--engine-nodes must be 1 to --nodes")
	}
	for _, warning := range c.Warnings {
		fmt.Fprintln(stderr, "warning:", warning)
	}
	return nil
}

// sameFile reports whether two paths lead to one existing file, possibly through links.
func sameFile(a, b string) bool {
	infoA, errA := os.Stat(a)
	infoB, errB := os.Stat(b)
	return errA == nil && errB == nil && os.SameFile(infoA, infoB)
}

// loadTrace reads the trace into f.cfg and determines its block size. changed reports whether a flag is set.
func (f *capacityFlags) loadTrace(changed func(flag string) bool, stderr io.Writer) error {
	trace, err := replay.OpenTrace(f.trace, 1 /* seed */, f.cfg.BlockTokens)
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(trace.Requests, func(r sim.Request) bool { return len(r.Blocks) > 0 }) {
		return fmt.Errorf("trace %s has no hash_ids, so it does not show which prompts repeat", trace.Name)
	}

	// The parser takes a trace with a chat_id to be in seconds, as Alibaba's Bailian traces are. Only an
	// explicit --time-unit overrides that.
	for i := range trace.Requests {
		if r := &trace.Requests[i]; !r.InSeconds {
			r.Timestamp *= float64(f.timeUnit) / float64(time.Millisecond)
		} else if changed("time-unit") {
			r.Timestamp *= f.timeUnit.Seconds()
		}
	}

	// The models of a recording share the space whatever their block sizes, unless the flag selects one.
	isRecording := slices.ContainsFunc(trace.Requests, func(r sim.Request) bool { return r.Recording != nil })
	if !isRecording || f.cfg.BlockTokens > 0 {
		if f.cfg.BlockTokens, err = trace.ResolveBlockTokens(f.cfg.BlockTokens, stderr); err != nil {
			return err
		}
	}
	if err := sim.CheckPrefixes(trace.Requests); err != nil {
		return fmt.Errorf("trace %s: %w", trace.Name, err)
	}

	f.cfg.TraceName, f.cfg.Requests = trace.Name, trace.Requests
	if isRecording {
		return f.useRecording(changed)
	}
	return nil
}

// useRecording takes from a recording whatever the flags do not set.
func (f *capacityFlags) useRecording(changed func(flag string) bool) error {
	c := &f.cfg
	hasSize := changed("bytes-per-token") || f.modelConfig != ""
	if err := c.UseRecording(hasSize); err != nil {
		return fmt.Errorf("trace %s: %w", c.TraceName, err)
	}

	nodes, engineNodes := c.RecordedNodes()
	if !changed("nodes") {
		c.Nodes = nodes
	}
	if c.Nodes == nodes && !changed("engine-nodes") {
		c.EngineNodes = engineNodes
		if !changed("route") {
			c.Route = sim.RouteRecorded
		}
	}
	return nil
}

// parseSizes parses the values of a size list flag, each of which must be at least minimum.
func parseSizes(flag string, texts []string, minimum int64) (sizes []int64, _ error) {
	for _, text := range texts {
		size, err := units.ParseSize(text)
		if err != nil {
			return nil, fmt.Errorf("--%s: %w", flag, err)
		}
		sizes = append(sizes, int64(size))
	}
	if len(sizes) == 0 || slices.Min(sizes) < minimum {
		return nil, fmt.Errorf("--%s needs at least one size, and RAM cannot be 0", flag)
	}
	return sizes, nil
}

// print writes the report, and returns an error if no size reaches the target hit rate.
func (f *capacityFlags) print(out *cli.Output, report *capacity.Report) (err error) {
	if f.html != "" {
		writeHTML := func(file *os.File) error { return report.WriteHTML(file) }
		if err := atomicfile.Write(f.html, true /* replace */, writeHTML); err != nil {
			return fmt.Errorf("--html: %w", err)
		}
	}

	if out.IsJSON() {
		err = out.JSON(report)
	} else {
		fmt.Fprintf(out.W, "%s\n\n", strings.Join(report.Inputs(), "\n"))
		err = out.Table(report.Header(), report.Rows())
	}

	// A missed target turns the conclusion into the error, so that it is printed only once.
	if report.TargetHitRate > 0 && report.Smallest == nil {
		return errors.Join(err, errors.New(report.Conclusion()))
	}
	if !out.IsJSON() {
		fmt.Fprintf(out.W, "\n%s\n", report.Conclusion())
	}
	return err
}
