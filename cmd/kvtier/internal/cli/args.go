package cli

import (
	"fmt"

	"github.com/spf13/cobra"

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
		return Usagef("%s takes no argument, got %q", cmd.CommandPath(), args[0])
	}

	hint := "see " + cmd.CommandPath() + " --help"
	var names []string
	for _, sub := range cmd.Commands() {
		names = append(names, sub.Name())
	}

	if near := config.Nearest(args[0], names); near != "" {
		hint = fmt.Sprintf("did you mean %q?", near)
	}
	return Usagef("%s has no command %q: %s", cmd.CommandPath(), args[0], hint)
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
