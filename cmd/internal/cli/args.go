package cli

import (
	"fmt"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/server/config"
)

// UsageError marks an error in the arguments or the configuration. It results in exit code 2.
type UsageError struct{ Err error }

func (e *UsageError) Error() string { return e.Err.Error() }

func (e *UsageError) Unwrap() error { return e.Err }

// Usagef returns a formatted UsageError.
func Usagef(format string, args ...any) error {
	return &UsageError{Err: fmt.Errorf(format, args...)}
}

// ShowHelp is the RunE function of a command that only groups subcommands.
func ShowHelp(cmd *cobra.Command, _ []string) error { return cmd.Help() }

// NoArgs rejects positional arguments, suggesting a subcommand if one has a similar name.
func NoArgs(cmd *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	if !cmd.HasSubCommands() {
		return Usagef("%s takes no argument, got %q", cmd.Name(), args[0])
	}

	hint := "see " + cmd.CommandPath() + " --help"
	var names []string
	for _, sub := range cmd.Commands() {
		names = append(names, sub.Name())
	}

	if nearest := config.Nearest(args[0], names); nearest != "" {
		hint = fmt.Sprintf("did you mean %q?", nearest)
	}
	return Usagef("unknown command %q: %s", args[0], hint)
}

// OneArg requires exactly one positional argument, described by what.
func OneArg(what string) cobra.PositionalArgs {
	return func(cmd *cobra.Command, args []string) error {
		if len(args) != 1 {
			return Usagef("%s requires one argument, %s; got %d", cmd.CommandPath(), what, len(args))
		}
		return nil
	}
}

// rejectRepeatedFlags returns a UsageError if args give a single-value flag more than once, which
// would silently discard all values but the last. It leaves other mistakes to root.Execute.
func rejectRepeatedFlags(root *cobra.Command, args []string) (repeated error) {
	cmd, args, _ := root.Find(args)
	cmd.InitDefaultHelpFlag() // also adds the inherited flags

	seen := map[string]bool{}
	_ = cmd.Flags().ParseAll(args, func(flag *pflag.Flag, _ string) error {
		_, isSlice := flag.Value.(pflag.SliceValue)
		if seen[flag.Name] && !isSlice && flag.Value.Type() != config.ListType {
			repeated = Usagef("--%s is given more than once, but takes a single value", flag.Name)
		}
		seen[flag.Name] = true
		return repeated
	})
	return repeated
}
