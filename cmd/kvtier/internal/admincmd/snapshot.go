package admincmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/atomicfile"
	"github.com/kvtier/kvtier/internal/units"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// A snapshot is a copy of the cluster directory: the Raft-replicated record of nodes, namespaces,
// claims (which node holds which block), sessions and plans. It contains no page data.

func newSnapshot(out *cli.Output) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "snapshot",
		Short: "Save, inspect and restore the cluster directory",
		Args:  cli.NoArgs,
		RunE:  cli.ShowHelp,
	}
	cmd.AddCommand(newSnapshotSave(out), newSnapshotInspect(out), newSnapshotRestore(out))
	return cmd
}

// snapshotOutput is the JSON output of "snapshot inspect".
type snapshotOutput struct {
	File       string              `json:"file"`
	Complete   bool                `json:"complete"` // complete, with a valid checksum
	Bytes      int64               `json:"bytes"`
	Version    uint32              `json:"version"`
	Time       time.Time           `json:"time"`
	LogIndex   uint64              `json:"logIndex"` // 0 if not recorded
	LogTerm    uint64              `json:"logTerm"`
	Commands   uint64              `json:"commands"`
	Claims     int64               `json:"claims"`
	Sessions   int64               `json:"sessions"`
	Plans      int64               `json:"plans"` // running and finished
	Nodes      []snapshotNode      `json:"nodes"`
	Namespaces []snapshotNamespace `json:"namespaces"`
}

type snapshotNode struct {
	ID            string `json:"id"`
	Name          string `json:"name"`
	Incarnation   uint64 `json:"incarnation"`
	Address       string `json:"address"`
	State         string `json:"state"`
	MissedUpdates bool   `json:"missedUpdates"` // the directory missed some of the node's claim updates
	Claims        int64  `json:"claims"`
}

type snapshotNamespace struct {
	ID     string `json:"id"`
	Tenant string `json:"tenant"`
	Model  string `json:"model"`
}

func newSnapshotInspect(out *cli.Output) *cobra.Command {
	return &cobra.Command{
		Use:     "inspect FILE",
		Short:   "Summarize and verify a snapshot file offline",
		Example: "  kvtier snapshot inspect directory.snap",
		Args:    cli.OneArg("a snapshot file"),
		RunE: func(_ *cobra.Command, args []string) error {
			f, err := os.Open(args[0])
			if err != nil {
				return cli.Usagef("%w", err)
			}
			defer f.Close()

			// A damaged file still yields a partial summary. Print it, and then report the damage.
			s, readErr := dirstate.InspectSnapshot(f)
			if readErr != nil && s.Version == 0 { // not even the header is readable
				return cli.Usagef("%s: %w", args[0], readErr)
			}
			if err := printSnapshot(out, args[0], s, readErr == nil); err != nil {
				return err
			}
			if readErr != nil {
				return fmt.Errorf("%s: %w", args[0], readErr)
			}
			return nil
		},
	}
}

// printSnapshot prints a snapshot's summary and nodes. complete is false if the file is damaged.
func printSnapshot(out *cli.Output, file string, s *dirstate.Summary, complete bool) error {
	output := snapshotOutput{
		File:       file,
		Complete:   complete,
		Bytes:      s.Bytes,
		Version:    s.Version,
		Time:       s.Time.UTC(),
		LogIndex:   s.LogIndex,
		LogTerm:    s.LogTerm,
		Commands:   s.Applied,
		Claims:     s.Claims,
		Sessions:   s.Sessions,
		Plans:      s.Plans,
		Nodes:      []snapshotNode{},
		Namespaces: []snapshotNamespace{},
	}

	for i := range s.Nodes {
		n := &s.Nodes[i]
		state := enumName(n.State)
		output.Nodes = append(output.Nodes,
			snapshotNode{n.ID.String(), n.Name, uint64(n.Incarnation), n.PeerAddress, state, n.MissedBatch, n.Claims})
	}

	for _, ns := range s.Namespaces {
		output.Namespaces = append(output.Namespaces, snapshotNamespace{ns.ID.String(), ns.Tenant, ns.Model})
	}

	if out.IsJSON() {
		return out.JSON(&output)
	}

	state := "intact"
	if !complete {
		state = "DAMAGED"
	}

	err := out.Table(nil, [][]string{
		{"snapshot", file, state},
		{"size", units.FormatBytes(output.Bytes), fmt.Sprintf("format version %d", output.Version)},
		{
			"last change",
			output.Time.Format(time.RFC3339),
			fmt.Sprintf("log index %d, term %d", output.LogIndex, output.LogTerm),
		},
		{"claims", fmt.Sprint(output.Claims), fmt.Sprintf("%d commands", output.Commands)},
		{"sessions", fmt.Sprint(output.Sessions), units.Count(int(output.Plans), "plan") + ", running or ended"},
		{"namespaces", fmt.Sprint(len(output.Namespaces))},
	})
	if err != nil || len(output.Nodes) == 0 {
		return err
	}

	fmt.Fprintln(out.W)
	var rows [][]string
	for _, n := range output.Nodes {
		rows = append(rows,
			[]string{n.Name, n.ID[:8], n.State, fmt.Sprint(n.Incarnation), fmt.Sprint(n.Claims), n.Address})
	}
	return out.Table([]string{"node", "id", "state", "incarnation", "claims", "address"}, rows)
}

func newSnapshotSave(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "save FILE",
		Short: "Save a node's replica of the directory to a file",
		Long: `Write the node's replica of the directory to a new file: nodes, namespaces, claims,
sessions, plans and the audit log. It includes everything committed before the command.
If FILE is -, the snapshot goes to standard output.

This requires a quorum. Without one, or if the node does not catch up, the command fails
and writes no file. To recover from a lost quorum, use "kvtier cluster recover".`,
		Example: "  kvtier snapshot save directory.snap",
		Args:    cli.OneArg("the file to write"),
		RunE: func(cmd *cobra.Command, args []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				// The snapshot is the only output here, because a summary would corrupt it.
				if args[0] == "-" {
					_, err := a.SaveSnapshot(ctx, out.W)
					return err
				}

				// The file is created atomically, so a failed download leaves no partial snapshot.
				bytes, err := createFile(args[0], func(f *os.File) (int64, error) { return a.SaveSnapshot(ctx, f) })
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(map[string]any{"file": args[0], "bytes": bytes})
				}

				_, err = fmt.Fprintf(out.W, "saved %s to %s; check it with: kvtier snapshot inspect %s\n",
					units.FormatBytes(bytes), args[0], args[0])
				return err
			})
		},
	}
	target.Bind(cmd)
	return cmd
}

// createFile atomically creates a new file and returns the size reported by write.
func createFile(path string, write func(*os.File) (int64, error)) (n int64, err error) {
	// Fail before a long download. Write checks again, atomically.
	errExists := cli.Usagef("%s already exists", path)
	if _, err := os.Lstat(path); err == nil {
		return 0, errExists
	}

	opened := false
	err = atomicfile.Write(path, false /* replace */, func(f *os.File) (err error) {
		opened = true
		n, err = write(f)
		return err
	})

	// If the file could not even be opened, the path is at fault.
	if !opened {
		return 0, cli.Usagef("cannot create %s: %w", path, err)
	}
	if errors.Is(err, fs.ErrExist) {
		return 0, errExists
	}
	return n, err
}

func newSnapshotRestore(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "restore FILE",
		Short: "Replace the cluster directory with a snapshot",
		Long: `Replace the directory of a cluster with a snapshot. The node must be the cluster's only member,
as it is after "kvtier cluster init --force". Start the other nodes afterwards. They register
again and rebuild their claims from what they hold.

Sessions opened since the snapshot are lost, migrated sessions return to their earlier
owner, and newer audit records are discarded. Purges stay in force, and every session moves to
a new epoch. Use this only if no replica is intact; otherwise "kvtier cluster recover" loses
less.`,
		Example: "  kvtier snapshot restore directory.snap",
		Args:    cli.OneArg("a snapshot file"),
		RunE: func(cmd *cobra.Command, args []string) error {
			f, err := os.Open(args[0])
			if err != nil {
				return cli.Usagef("%w", err)
			}
			defer f.Close()

			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				restored, err := a.RestoreSnapshot(ctx, f)
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(restored)
				}

				_, err = fmt.Fprintf(out.W,
					"restored: %d nodes, %d claims; later session changes and audit records were discarded\n",
					restored.Nodes, restored.Claims)
				return err
			})
		},
	}

	target.Bind(cmd)
	return cmd
}
