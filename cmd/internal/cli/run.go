package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/paging"
)

// Exit codes.
const (
	ExitOK     = 0
	ExitFailed = 1
	ExitUsage  = 2
)

// ExitError sets the exit code of the program. Err is printed unless it is nil.
type ExitError struct {
	Code int
	Err  error
}

func (e *ExitError) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("exit code %d", e.Code)
	}
	return e.Err.Error()
}

// InitRoot gives a program's root command its output streams and the --output flag.
func InitRoot(root *cobra.Command, out *Output, stderr io.Writer) {
	root.Args, root.RunE = NoArgs, ShowHelp
	root.SilenceUsage, root.SilenceErrors = true, true
	root.SetOut(out.W)
	root.SetErr(stderr)

	printHelp := root.HelpFunc()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		cmd.Flags().VisitAll(hideBoolValues)
		printHelp(cmd, args)
	})

	// Flag errors become usage errors, so that they exit with code 2.
	root.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return Usagef("%w (see %s --help)", err, cmd.CommandPath())
	})

	root.PersistentFlags().VarP(&out.Format, "output", "o", "output `format`: table, json or yaml")
	_ = root.RegisterFlagCompletionFunc("output",
		cobra.FixedCompletions([]string{"table", "json", "yaml"}, cobra.ShellCompDirectiveNoFileComp))
}

// Run executes a command line and returns its exit code. SIGINT or SIGTERM cancels the command, and a
// second signal kills the process.
func Run(root *cobra.Command, args []string) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop)

	err := rejectRepeatedFlags(root, args)
	if err == nil {
		root.SetArgs(args)
		err = root.ExecuteContext(ctx)
	}
	return exitCode(root.Name(), err, root.ErrOrStderr())
}

// exitCode prints err and returns the matching exit code.
func exitCode(program string, err error, stderr io.Writer) int {
	if err == nil {
		return ExitOK
	}
	if exit, ok := errors.AsType[*ExitError](err); ok {
		exitCode(program, exit.Err, stderr)
		return exit.Code
	}
	for line := range strings.SplitSeq(err.Error(), "\n") {
		fmt.Fprintln(stderr, program+":", trimSentinel(line))
	}
	var usage *UsageError
	if errors.As(err, &usage) {
		return ExitUsage
	}
	return ExitFailed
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
