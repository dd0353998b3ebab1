package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/kvtier/internal/admincmd"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/benchcmd"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/cli"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/doctor"
	"github.com/kvtier/kvtier/paging"
)

// Exit codes.
const (
	exitOK     = 0
	exitFailed = 1
	exitUsage  = 2
)

// run executes a command line. SIGINT or SIGTERM cancels the command, and a second signal kills the
// process.
func run(args []string, stdout, stderr io.Writer) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop)
	root := newRoot(stdout, stderr)
	if err := cli.RejectRepeatedFlags(root, args); err != nil {
		return exitCode(err, stderr)
	}
	root.SetArgs(args)
	return exitCode(root.ExecuteContext(ctx), stderr)
}

// exitCode prints err and returns the matching exit code.
func exitCode(err error, stderr io.Writer) int {
	if err == nil {
		return exitOK
	}
	for line := range strings.SplitSeq(err.Error(), "\n") {
		fmt.Fprintln(stderr, "kvtier:", trimSentinel(line))
	}
	var usage *cli.UsageError
	if errors.As(err, &usage) {
		return exitUsage
	}
	return exitFailed
}

// trimSentinel removes the text of a wrapped sentinel error from the end of a message that already
// explains the problem. The sentinel is there for errors.Is, and would read oddly after a suggested
// fix.
func trimSentinel(line string) string {
	for _, sentinel := range []error{paging.ErrInvalid, paging.ErrUnavailable, paging.ErrIncompatible} {
		message, found := strings.CutSuffix(line, ": "+sentinel.Error())

		// Keep the sentinel after a short clause, as in "open /x: invalid argument", where it is the
		// only stated cause.
		lastClause := message[strings.LastIndexAny(message, ":;")+1:]
		if found && len(strings.Fields(lastClause)) > 3 {
			return message
		}
	}
	return line
}

// newRoot returns the "kvtier" command with all its subcommands.
func newRoot(stdout, stderr io.Writer) *cobra.Command {
	out := &cli.Output{W: stdout}
	root := &cobra.Command{
		Use:   "kvtier",
		Short: "A tiered KV cache for LLM inference",
		Long: `kvtier caches the KV pages of inference engines in GPU memory, RAM and NVMe. Engines on the
same machine read them without copying, and the nodes of a cluster share them.

  kvtier demo      replay agent traffic through a crash and a restart
  kvtier serve     run a node
  kvtier doctor    check this machine and suggest fixes`,
		Version:       version,
		Args:          cli.NoArgs,
		RunE:          cli.ShowHelp,
		SilenceUsage:  true,
		SilenceErrors: true,
	}

	root.SetOut(stdout)
	root.SetErr(stderr)

	// Flag errors become usage errors, so that they exit with code 2.
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return cli.Usagef("%w (see %s --help)", err, cmd.CommandPath())
	})

	root.PersistentFlags().VarP(&out.Format, "output", "o", "output `format`: table, json or yaml")
	_ = root.RegisterFlagCompletionFunc("output",
		cobra.FixedCompletions([]string{"table", "json", "yaml"}, cobra.ShellCompDirectiveNoFileComp))

	root.AddCommand(
		newServe(out, stderr),
		doctor.Command(out),
		newCluster(out, stderr),
		cli.ContextCommand(out),
		newVersion(out),
	)
	root.AddCommand(admincmd.Commands(out, stderr)...)
	root.AddCommand(benchcmd.Commands(out, stderr)...)
	groupCommands(root)
	return root
}

// commandGroups are the sections of the help. Other commands appear under "Additional Commands".
var commandGroups = []struct{ title, commands string }{
	{"Set up:", "serve doctor cert cluster"},
	{"Inspect:", "status health top nodes tiers tenants namespaces blocks sessions explain audit"},
	{"Operate:", "drain undrain migrate rebalance purge verify snapshot"},
	{"Evaluate:", "demo bench capacity trace"},
}

// groupCommands assigns the subcommands of root to commandGroups.
func groupCommands(root *cobra.Command) {
	for _, group := range commandGroups {
		root.AddGroup(&cobra.Group{ID: group.title, Title: group.title})
		for _, cmd := range root.Commands() {
			if slices.Contains(strings.Fields(group.commands), cmd.Name()) {
				cmd.GroupID = group.title
			}
		}
	}
}
