package main

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"os/user"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/server/formation"
)

// newCluster returns the "cluster" command, which groups init, finalize and recover.
func newCluster(out *cli.Output, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cluster",
		Short: "Manage the cluster as a whole",
		Args:  cli.NoArgs,
		RunE:  cli.ShowHelp,
	}
	cmd.AddCommand(newClusterInit(out, stderr), newClusterFinalize(out), newClusterRecover(out))
	return cmd
}

// newClusterRecover returns "cluster recover". It works on the data directory of a stopped node.
func newClusterRecover(out *cli.Output) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Start a new cluster from one node after quorum is permanently lost",
		Long: `Make a stopped node the only voter of a new cluster. Use this only if most voters are
permanently lost, and run it on one node only: the survivor whose --dry-run shows the highest
term and log index.

The node's whole Raft log is verified, backed up and kept. The cluster gets a new ID, so
nodes of the old one cannot interfere, and every session moves to a new epoch. Changes that
never reached this node, such as later session appends, are lost. A purge is reinstated
when a node that knows of it rejoins.

When the node starts, it claims the object store's next epoch if the old cluster owns the latest.

The data directory comes from --dir, KVTIER_DIR or the configuration file, as for serve.`,
		Example: "  kvtier cluster recover --dir /var/lib/kvtier --dry-run\n  kvtier cluster recover --dir /var/lib/kvtier",
		Args:    cli.NoArgs,
	}

	loadConfig := cli.ConfigFlags(cmd)
	hideSettingsExcept(cmd, "config", "dir")
	var options formation.RecoverOptions
	cmd.Flags().BoolVar(&options.DryRun, "dry-run", false,
		"verify the log and show what would be kept, but change nothing")
	cmd.Flags().StringVar(&options.BackupDir, "backup-dir", "",
		"write the backup under this `directory` (default: backup in the data directory)")

	cmd.RunE = func(*cobra.Command, []string) error {
		cfg, err := loadConfig()
		if err != nil {
			return err
		}

		// Resolve the directory as serve does, so that both commands find the same one.
		if options.Dir = cfg.WithDefaults().Dir; options.Dir == "" {
			return cli.Usagef("cluster recover needs the node's data directory; set --dir")
		}

		options.Requester = localUser()
		result, err := formation.RecoverCluster(options)
		if err != nil {
			return err
		}
		return printRecovery(out, result, options.DryRun)
	}
	return cmd
}

// hideSettingsExcept keeps the node's other settings out of a command's help. They are still
// accepted, so that the command can be given the same arguments as serve.
func hideSettingsExcept(cmd *cobra.Command, shown ...string) {
	cmd.Flags().VisitAll(func(flag *pflag.Flag) { flag.Hidden = !slices.Contains(shown, flag.Name) })
}

// localUser describes the OS user who runs the command, for the audit log.
func localUser() string {
	if u, err := user.Current(); err == nil {
		return "user " + u.Username
	}
	return fmt.Sprintf("uid %d", os.Geteuid())
}

// recoveryOutput is the JSON output of "cluster recover".
type recoveryOutput struct {
	DryRun       bool      `json:"dryRun"`
	Node         string    `json:"node"`
	OldCluster   string    `json:"oldCluster"`
	NewCluster   string    `json:"newCluster,omitempty"`
	Backup       string    `json:"backup,omitempty"`
	LastLogIndex uint64    `json:"lastLogIndex"`
	LastLogTerm  uint64    `json:"lastLogTerm"`
	LastChange   time.Time `json:"lastChange"`
	Sessions     int       `json:"sessions"`
	SessionEpoch uint64    `json:"sessionEpoch"`
	Claims       int64     `json:"claims"`
	OtherNodes   []string  `json:"otherNodes"`
	Warning      string    `json:"warning"`
}

// printRecovery prints what a recovery kept, or would keep, and the operator's next steps.
func printRecovery(out *cli.Output, r *formation.Recovery, dryRun bool) error {
	output := recoveryOutput{
		DryRun:       dryRun,
		Node:         r.Node.String(),
		OldCluster:   r.OldCluster,
		NewCluster:   r.NewCluster,
		Backup:       r.Backup,
		LastLogIndex: r.LastIndex,
		LastLogTerm:  r.LastTerm,
		LastChange:   r.LastChange.UTC(),
		Sessions:     r.Sessions,
		SessionEpoch: r.Epoch,
		Claims:       r.Claims,
		OtherNodes:   []string{},
		Warning: fmt.Sprintf("session appends, purges and other changes after log index %d may be lost, "+
			"even if they were acknowledged", r.LastIndex),
	}
	for _, n := range r.Nodes {
		if n.ID != r.Node {
			output.OtherNodes = append(output.OtherNodes, cmp.Or(n.Name, n.ID.Short()))
		}
	}
	if out.IsJSON() {
		return out.JSON(&output)
	}

	rows := [][]string{
		{"node", r.Node.Short()},
		{
			"last log index",
			fmt.Sprintf("%d (term %d, %s)", r.LastIndex, r.LastTerm, output.LastChange.Format(time.RFC3339)),
		},
		{"sessions", fmt.Sprintf("%d, fenced at epoch %d", r.Sessions, r.Epoch)},
		{"claims", fmt.Sprint(r.Claims)},
		{"other nodes", cmp.Or(strings.Join(output.OtherNodes, ", "), "none")},
		{"old cluster", r.OldCluster},
	}

	// The new cluster and the backup exist only after a real recovery.
	nextSteps := "Dry run: nothing was changed."
	if !dryRun {
		rows = append(rows, []string{"new cluster", r.NewCluster}, []string{"backup", r.Backup})
		nextSteps = "Recovered. Start this node. Then stop each other node, remove cluster.json and directory/ from\n" +
			"its data directory, and start it with --join set to this node's peer address."
	}

	if err := out.Table(nil, rows); err != nil {
		return err
	}
	_, err := fmt.Fprintf(out.W, "\nWarning: %s.\n%s\n", output.Warning, nextSteps)
	return err
}
