package main

import (
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/admincmd"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/doctor"
	"github.com/kvtier/kvtier/cmd/kvtier/internal/runcmd"
)

// newRoot returns the "kvtier" command with all its subcommands.
func newRoot(stdout, stderr io.Writer) *cobra.Command {
	out := &cli.Output{W: stdout}
	root := &cobra.Command{
		Use:   "kvtier",
		Short: "A tiered KV cache for LLM inference",
		Long: `kvtier caches the KV pages of inference engines in RAM, on NVMe and optionally in GPU memory.
Engines on the same machine load them from shared memory, and the nodes of a cluster share them.

  kvtier demo      see what it does, on three local nodes
  kvtier run       run vLLM or SGLang with a cache
  kvtier serve     run a node
  kvtier doctor    check this machine and suggest fixes`,
		Version: version,
	}
	cli.InitRoot(root, out, stderr)

	root.AddCommand(
		newServe(out, stderr),
		runcmd.Command(out, stderr),
		doctor.Command(out),
		newCluster(out, stderr),
		newDemo(out, stderr),
		newCapacity(out, stderr),
		cli.ContextCommand(out),
		newVersion(out),
	)
	root.AddCommand(admincmd.Commands(out, stderr)...)
	groupCommands(root)
	return root
}

// commandGroups are the sections of the help. Other commands appear under "Additional Commands".
var commandGroups = []struct{ title, commands string }{
	{"Set up:", "run serve doctor cert cluster"},
	{"Inspect:", "status health top nodes tiers tenants namespaces blocks sessions explain audit"},
	{"Operate:", "drain undrain migrate rebalance purge verify snapshot"},
	{"Evaluate:", "demo capacity trace"},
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
