package admincmd

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// newTrace returns the "trace" command with its subcommand "record".
func newTrace(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var filter selectorFlags
	var options admin.TraceOptions
	record := &cobra.Command{
		Use:   "record [FILE]",
		Short: "Record an anonymized trace of the cluster's requests",
		Long: `Record a trace for kvtier capacity from all nodes, to a new file or to standard output. It has
one line for each request that looks something up. Block hashes, tenants and nodes are replaced by
sequence numbers, so the trace shows only times, sizes, and which requests share a prefix. It
needs the operator role. Interrupting keeps what was recorded.

A warning names each node that could not be recorded, and counts the requests that were left
out. The exit code is 1 if nothing was recorded.`,
		Example: "  kvtier trace record prod.jsonl --duration 1h\n  kvtier trace record --model Qwen/Qwen3-8B --max-requests 1000",
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return nil
			}
			return cli.OneArg("the file to write")(cmd, args)
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if options.Duration <= 0 || options.MaxRequests == 0 {
				return cli.Usagef("--duration and --max-requests must be positive")
			}

			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) (err error) {
				if options.Selector, err = filter.resolve(ctx, cmd, a); err != nil {
					return err
				}
				if err := checkTraceSelector(ctx, a, options.Selector, stderr); err != nil {
					return err
				}
				if len(args) == 0 || args[0] == "-" {
					_, err := recordTrace(ctx, a, options, out.W, stderr)
					return err
				}
				return recordTraceFile(ctx, a, options, args[0], stderr)
			})
		},
	}

	filter.bind(record)
	record.Flags().DurationVar(&options.Duration, "duration", 10*time.Minute, "stop after this long, at most 24h")
	record.Flags().Uint64Var(&options.MaxRequests, "max-requests", 100000, "stop after this many requests")

	cmd := &cobra.Command{
		Use:   "trace",
		Short: "Record traces for capacity planning",
		Args:  cli.NoArgs,
		RunE:  cli.ShowHelp,
	}
	target.Bind(cmd)
	cmd.AddCommand(record)
	return cmd
}

// checkTraceSelector refuses an unknown tenant. An unknown model only gets a warning, because its
// engines may start later. The recording proceeds if the cluster cannot be queried.
func checkTraceSelector(ctx context.Context, a *admin.Client, selector paging.Selector, stderr io.Writer) error {
	if selector.Tenant != "" {
		list, err := a.Tenants(ctx)
		selected := func(t *kvtierv1.TenantStatus) bool { return t.Name == selector.Tenant }
		if err != nil {
			fmt.Fprintln(stderr, "warning: cannot check --tenant:", err)
		} else if !slices.ContainsFunc(list.Tenants, selected) {
			return fmt.Errorf("unknown tenant %q; see kvtier tenants", selector.Tenant)
		}
	}

	if selector.Model != "" {
		list, err := a.Namespaces(ctx, selector)
		if err != nil {
			fmt.Fprintln(stderr, "warning: cannot check --model:", err)
		} else if len(list.Namespaces) == 0 {
			fmt.Fprintf(stderr, "warning: no selected namespace has model %q yet; see kvtier namespaces\n",
				selector.Model)
		}
	}
	return nil
}

// recordTraceFile writes a new file, and removes it again if nothing was recorded.
func recordTraceFile(ctx context.Context, a *admin.Client, o admin.TraceOptions, path string, stderr io.Writer) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return &cli.UsageError{Err: err}
	}

	requests, err := recordTrace(ctx, a, o, f, stderr)
	if requests == 0 {
		os.Remove(path)
	}
	return errors.Join(err, f.Close())
}

// interruptGrace is how long a recording goes on after an interrupt, so that the latest requests arrive.
const interruptGrace = 500 * time.Millisecond

// recordTrace writes requests to w as JSON Lines and returns their number. An interrupt is not an
// error, but an empty trace is.
func recordTrace(ctx context.Context, a *admin.Client, o admin.TraceOptions, w, stderr io.Writer) (uint64, error) {
	recordCtx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	stop := context.AfterFunc(ctx, func() { time.AfterFunc(interruptGrace, cancel) })
	defer stop()

	hasStarted := false
	o.Started = func() {
		hasStarted = true
		fmt.Fprintf(stderr, "recording for up to %v; interrupt to stop early\n", o.Duration)
	}
	encoder := json.NewEncoder(w)
	summary, err := a.RecordTrace(recordCtx, o, func(r *admin.TraceRequest) error { return encoder.Encode(r) })
	if hasStarted {
		printTraceSummary(stderr, &summary, o.Duration)
	}

	// An error after an interrupt is expected, and the requests written so far are a valid trace.
	if err != nil && ctx.Err() == nil {
		return summary.Requests, err
	}
	if summary.Requests == 0 {
		return 0, errors.New("no trace was written, because no recorded node received a matching prompt")
	}
	return summary.Requests, nil
}

// printTraceSummary says what a recording has covered, and warns about all that it has missed.
func printTraceSummary(w io.Writer, summary *admin.TraceSummary, duration time.Duration) {
	coverage := summary.Coverage
	line := "recorded " + units.Count(int(summary.Requests), "request")
	line += " from " + units.Count(int(coverage.GetNodes()), "node")
	switch summary.StopReason {
	case "duration":
		line += fmt.Sprintf("; stopped after %v (--duration)", duration)
	case "requests":
		line += "; stopped at --max-requests"
	case "distinct blocks":
		line += "; stopped early because the node cannot track more distinct blocks"
	}
	fmt.Fprintln(w, line)

	for _, node := range coverage.GetMissedNodes() {
		when := ""
		if node.GetPartly() {
			when = " for a part of the time"
		}
		fmt.Fprintf(w, "warning: missed node %s%s: %s\n", node.GetName(), when, node.GetCause())
	}

	warn := func(count uint64, noun, format string) {
		if count > 0 {
			fmt.Fprintf(w, "warning: "+format+"\n", units.Count(int(count), noun))
		}
	}
	warn(summary.DroppedCalls, "request", "missed %s, because the recording could not keep up")
	warn(coverage.GetDroppedSaves(), "save", "missed %s, because the recording could not keep up")
	warn(coverage.GetSetLookups(), "lookup", "missed %s, because LMCache and vLLM's offloading name no prompts")
	warn(summary.Obstacles[kvtierv1.TraceObstacle_TRACE_OBSTACLE_NO_START], "request",
		"missed the start of %s, which the engine had in its own cache")
	warn(summary.Obstacles[kvtierv1.TraceObstacle_TRACE_OBSTACLE_PIECES], "request",
		"recorded only a piece of %s, because SGLang's storage backend looks up no whole prompts")
}
