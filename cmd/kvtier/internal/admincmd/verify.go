package admincmd

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

const defaultScrubBandwidth = 256 << 20

// nodeVerification is one row of the output of verify.
type nodeVerification struct {
	Node []byte `json:"node"`
	Name string `json:"name"`
	admin.Verification
	Error string `json:"error"` // why the node could not be verified completely

	storedBytes uint64 // in all tiers, to estimate the progress of a scrub
	done        bool
}

// newVerify returns the "verify" command. It compares the directory's claims (its records of which
// node holds which block) with what the nodes store. With --scrub it also reads and checksums every
// page.
func newVerify(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var options admin.VerifyOptions
	var node string
	bandwidth := cli.Bandwidth(defaultScrubBandwidth)
	cmd := &cobra.Command{
		Use:   "verify",
		Short: "Check the directory and the stored pages for discrepancies",
		Long: `Compare the directory with the blocks that each node stores. A missing claim hides a block
from other nodes, and a stale claim sends them to a node that does not have it. With --scrub,
also read every page in HBM, RAM and NVMe and verify its checksum.

It is safe to run under load, and changes nothing without --repair. The exit code is 1 if a
discrepancy remains or a node could not be verified.`,
		Example: `  kvtier verify
  kvtier verify --scrub --max-bandwidth 1GiB/s
  kvtier verify --node gpu-7 --scrub --repair`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if cmd.Flags().Changed("max-bandwidth") && !options.Scrub {
				return cli.Usagef("--max-bandwidth requires --scrub")
			}
			options.BytesPerSecond = int64(bandwidth)

			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				rows, err := nodesToVerify(ctx, a, node)
				if err != nil {
					return err
				}

				// A node that is behind may not know all nodes.
				if err := cli.RequireCurrent(a); err != nil {
					return err
				}

				verifyNodes(ctx, a, rows, options, newStatusLine(stderr))
				if err := printVerification(out, rows, options); err != nil {
					return err
				}
				return verificationResult(rows, options)
			})
		},
	}

	target.Bind(cmd)
	flags := cmd.Flags()
	flags.StringVar(&node, "node", "", "verify only the node with this `name` or ID")
	flags.BoolVar(&options.Scrub, "scrub", false, "also verify the checksum of every stored page")
	flags.Var(&bandwidth, "max-bandwidth", "per-node read limit of the scrub; 0 is unlimited")
	flags.BoolVar(&options.Repair, "repair", false, "correct the directory and drop damaged pages")
	target.CompleteNodeFlag(cmd, "node")
	return cmd
}

// nodesToVerify returns the named node, or else all nodes except drained ones that have stopped.
func nodesToVerify(ctx context.Context, a *admin.Client, name string) ([]nodeVerification, error) {
	nodes, err := a.Nodes(ctx)
	if err != nil {
		return nil, err
	}

	if name == "" {
		nodes = slices.DeleteFunc(nodes, func(n *kvtierv1.NodeStatus) bool { return isOutOfService(n) && !n.InGossip })
	} else {
		id, err := nodeList(nodes).find(name)
		if err != nil {
			return nil, err
		}
		i := slices.IndexFunc(nodes, func(n *kvtierv1.NodeStatus) bool { return bytes.Equal(n.Node, id[:]) })
		if i < 0 {
			return nil, fmt.Errorf("node %s is not in the cluster", id)
		}
		nodes = nodes[i : i+1]
	}

	// A node's stored bytes are the total against which the progress of its scrub is shown.
	rows := make([]nodeVerification, len(nodes))
	for i, n := range nodes {
		rows[i] = nodeVerification{Node: n.Node, Name: nodeList(nodes).displayName(n.Node)}
		for _, t := range n.Tiers {
			rows[i].storedBytes += t.PageBytes
		}
	}
	return rows, nil
}

// verifyNodes fills in rows, verifying all nodes at once.
func verifyNodes(ctx context.Context, a *admin.Client, rows []nodeVerification, o admin.VerifyOptions, l *statusLine) {
	defer l.close()

	// The progress line reads every row, so all changes to the rows go through one lock.
	var mu sync.Mutex
	update := func(change func()) {
		mu.Lock()
		defer mu.Unlock()
		change()
		l.showPeriodically(verifyProgress(rows, o), 5*time.Second)
	}
	update(func() {}) // show the initial progress

	// A node that fails records the error in its own row, and does not stop the others.
	var wg sync.WaitGroup
	for i := range rows {
		row := &rows[i]
		wg.Go(func() {
			result, err := a.Verify(ctx, row.Node, o, func(v admin.Verification) {
				update(func() { row.Verification = v })
			})
			update(func() {
				row.Verification, row.done = result, true
				if err != nil {
					row.Error = err.Error()
				}
			})
		})
	}
	wg.Wait()
}

// verifyProgress formats the progress of all nodes as one line.
func verifyProgress(rows []nodeVerification, o admin.VerifyOptions) string {
	var done, discrepancies, scrubbed, stored uint64
	for i := range rows {
		row := &rows[i]
		if row.done {
			done++
		}
		discrepancies += row.Discrepancies()
		scrubbed += row.ScrubbedBytes
		stored += max(row.storedBytes, row.ScrubbedBytes)
	}

	line := fmt.Sprintf("verifying: %d of %d nodes done", done, len(rows))
	if o.Scrub {
		line += fmt.Sprintf(", %s of %s scrubbed", units.FormatBytes(int64(scrubbed)), units.FormatBytes(int64(stored)))
	}
	return line + ", " + units.Count(int(discrepancies), "discrepancy")
}

// printVerification prints one row per node, followed by the details of the discrepancies.
func printVerification(out *cli.Output, rows []nodeVerification, o admin.VerifyOptions) error {
	if out.IsJSON() {
		return out.JSON(map[string][]nodeVerification{"nodes": rows})
	}

	var table [][]string
	var notes []string
	for i := range rows {
		row := &rows[i]
		scrubbed, damaged := "-", "-"
		if o.Scrub {
			scrubbed, damaged = units.FormatBytes(int64(row.ScrubbedBytes)), fmt.Sprint(row.DamagedPages)
		}
		table = append(table, []string{
			row.Name, fmt.Sprint(row.Blocks), fmt.Sprint(row.MissingClaims), fmt.Sprint(row.StaleClaims),
			scrubbed, damaged, row.verdict(),
		})

		for _, detail := range row.Details {
			notes = append(notes, row.Name+": "+detail)
		}

		// The details are capped, but the counts are complete.
		if omitted := row.Discrepancies() - uint64(len(row.Details)); omitted > 0 {
			notes = append(notes, fmt.Sprintf("%s: and %d more", row.Name, omitted))
		}
	}

	header := []string{"node", "blocks", "missing claims", "stale claims", "scrubbed", "damaged", "result"}
	if err := out.Table(header, table); err != nil {
		return err
	}
	for _, note := range notes {
		fmt.Fprintln(out.W, note)
	}
	return nil
}

// verdict returns the text of the RESULT column.
func (v *nodeVerification) verdict() string {
	switch {
	case v.Error != "":
		return "not verified"
	case v.Discrepancies() > v.Repaired:
		return "failed"
	case v.Repaired > 0:
		return "repaired"
	}
	return "ok"
}

// verificationResult returns an error unless every node was verified and no discrepancy remains.
func verificationResult(rows []nodeVerification, o admin.VerifyOptions) error {
	var errs []error
	var remaining uint64
	for i := range rows {
		row := &rows[i]
		remaining += row.Discrepancies() - row.Repaired
		if row.Error != "" {
			errs = append(errs, fmt.Errorf("node %s was not verified: %s", row.Name, row.Error))
		}
	}

	count := units.Count(int(remaining), "discrepancy")
	switch {
	case remaining > 0 && o.Repair:
		errs = append(errs, fmt.Errorf("%s could not be repaired; see kvtier status", count))
	case remaining > 0:
		errs = append(errs, fmt.Errorf("found %s; run again with --repair", count))
	}
	return errors.Join(errs...)
}
