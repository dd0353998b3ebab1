package cli

import (
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/server/config"
)

// usageColumns is the width at which the help of a flag wraps.
const usageColumns = 110

// hideBoolValues makes the help show a boolean flag without "[=true|false]", which pflag appends if the
// value has the method IsBoolFlag.
func hideBoolValues(f *pflag.Flag) {
	if f.Value.Type() == "bool" {
		f.Value = struct{ pflag.Value }{f.Value}
	}
}

// printGroupedUsage prints the usage of a command that takes the node's settings, with a section for
// each group.
func printGroupedUsage(cmd *cobra.Command) error {
	w := cmd.OutOrStderr()
	fmt.Fprintf(w, "Usage:\n  %s\n", cmd.UseLine())
	if cmd.HasExample() {
		fmt.Fprintf(w, "\nExamples:\n%s\n", cmd.Example)
	}

	for _, group := range groupFlags(cmd.Flags()) {
		if group.HasAvailableFlags() {
			fmt.Fprintf(w, "\n%s flags:\n%s", group.Name(), group.FlagUsagesWrapped(usageColumns))
		}
	}
	return nil
}

// groupFlags splits flags by the groups of the settings. Flags that are not settings go in the first.
func groupFlags(flags *pflag.FlagSet) (groups []*pflag.FlagSet) {
	settings := new(config.Config).Settings()
	for i, s := range settings {
		if i == 0 || s.Group != settings[i-1].Group {
			group := pflag.NewFlagSet(s.Group, pflag.ContinueOnError)
			group.SortFlags = false
			groups = append(groups, group)
		}
		groups[len(groups)-1].AddFlag(flags.Lookup(s.FlagName()))
	}

	flags.VisitAll(func(f *pflag.Flag) {
		if !slices.ContainsFunc(settings, func(s config.Setting) bool { return s.FlagName() == f.Name }) {
			groups[0].AddFlag(f)
		}
	})
	return groups
}
