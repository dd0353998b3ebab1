package admincmd

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

const (
	purgePollInterval = 100 * time.Millisecond
	// pendingNodeTimeout is how long purge waits for a node that has not applied the purge, or for an
	// offline disk.
	pendingNodeTimeout = 10 * time.Second
)

// purgeCommand holds the flags and outputs of one "purge" invocation.
type purgeCommand struct {
	out    *cli.Output
	stderr io.Writer

	filter                             selectorFlags
	all, dryRun, confirmed, statusOnly bool
	timeout                            time.Duration
}

func newPurge(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	p := &purgeCommand{out: out, stderr: stderr}
	cmd := &cobra.Command{
		Use:   "purge",
		Short: "Remove a model's or a tenant's cache from every node",
		Long: `Remove the selected namespaces' pages from HBM, RAM and NVMe on every node, erase their bytes
from the disks, and close their sessions. Current readers finish, and engines can store again
at once. Reset the engines' own prefix caches first, or they will store the same pages again.
This is not a secure erase: a drive or a file system may keep old copies of overwritten bytes.

A node that is unreachable may serve its own copies until it reconnects, and then purges them.
It is listed as pending. A node with a disk that cannot be erased is listed as incomplete. The
exit code is then 1. Use --status to check again later.

If the object store keeps old versions or snapshots, or a node cannot tell, purge prints a warning.`,
		Example: `  kvtier purge --model meta-llama/Llama-3.1-70B --dry-run
  kvtier purge --tenant batch --yes
  kvtier purge --tenant chat --model Qwen/Qwen3-8B
  kvtier purge --status`,
		Args: cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := p.checkFlags(); err != nil {
				return err
			}
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				return p.run(ctx, cmd, a)
			})
		},
	}

	target.Bind(cmd)
	p.filter.bind(cmd)
	flags := cmd.Flags()
	flags.BoolVar(&p.all, "all", false, "select every namespace")
	flags.BoolVar(&p.dryRun, "dry-run", false, "show what would be purged without changing anything")
	flags.BoolVarP(&p.confirmed, "yes", "y", false, "do not ask for confirmation")
	flags.BoolVar(&p.statusOnly, "status", false, "show the progress of the latest purge instead of starting one")
	flags.DurationVar(&p.timeout, "timeout", 30*time.Minute, "how long to wait for the disks to be erased")
	return cmd
}

// checkFlags rejects a missing or contradictory selection.
func (p *purgeCommand) checkFlags() error {
	selected := p.filter != selectorFlags{}
	switch {
	case p.statusOnly && (selected || p.all || p.dryRun):
		return cli.Usagef("--status cannot be combined with a selection or --dry-run")
	case selected && p.all:
		return cli.Usagef("--all cannot be combined with --model, --tenant or --namespace")
	case !selected && !p.all && !p.statusOnly:
		return cli.Usagef("select what to purge with --model, --tenant, --namespace or --all")
	}
	return nil
}

// run shows the selected namespaces, asks for confirmation, starts the purge and waits for it.
func (p *purgeCommand) run(ctx context.Context, cmd *cobra.Command, a *admin.Client) error {
	if p.statusOnly {
		status, err := a.PurgeStatus(ctx, 0)
		if err != nil {
			return err
		}
		return errors.Join(p.report(nil, status), cli.RequireCurrent(a))
	}

	// Show what matches before asking for confirmation. A selector that matches nothing is probably
	// a typo, so it is an error, unless a node, a disk or the object store is missing from the list.
	selector, err := p.filter.resolve(ctx, cmd, a)
	if err != nil {
		return err
	}
	matched, err := a.Namespaces(ctx, selector)
	if err != nil {
		return err
	}
	if matched.UnknownStoredModels > 0 {
		fmt.Fprintf(
			p.stderr,
			"warning: the object store holds %d other model(s) that no node knows. If %q is a served "+
				"name or the shared path of one, its pages stay there: purge it by its real name, "+
				"or with --tenant and no --model\n",
			matched.UnknownStoredModels,
			selector.Model,
		)
	}
	complete := len(matched.UnreachableNodes) == 0 && len(matched.UnreadDisks) == 0 && !matched.InObjectStore
	if len(matched.Namespaces) == 0 && complete && !p.all {
		return fmt.Errorf("nothing matches %v; see kvtier namespaces", selector)
	}

	if !p.out.IsJSON() {
		if err := printNamespaces(p.out, p.stderr, matched); err != nil {
			return err
		}
	}
	if p.dryRun {
		return p.report(matched, nil)
	}
	if err := p.confirm(ctx, selector); err != nil {
		return err
	}

	// Once the purge has been accepted, it continues even if this command stops waiting.
	generation, err := a.Purge(ctx, selector)
	if err != nil {
		return err
	}
	status, err := p.awaitPurge(ctx, a, generation)
	if err != nil {
		return fmt.Errorf("%w\nthe purge continues in the background; see kvtier purge --status", err)
	}
	return p.report(matched, status)
}

// confirm returns nil if --yes was given or the user confirms at the terminal.
func (p *purgeCommand) confirm(ctx context.Context, selector paging.Selector) error {
	if p.confirmed {
		return nil
	}
	if !cli.IsTerminal(os.Stdin) {
		return cli.Usagef("nothing was purged: confirm with --yes, or run the command in a terminal")
	}

	fmt.Fprintf(p.stderr, "Purge %v on every node? This cannot be undone. [y/N] ", selector)

	// A read from the terminal cannot be cancelled, so it runs on its own goroutine to keep Ctrl-C
	// working.
	answers := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(os.Stdin).ReadString('\n')
		answers <- strings.ToLower(strings.TrimSpace(line))
	}()

	select {
	case answer := <-answers:
		if answer == "y" || answer == "yes" {
			return nil
		}
	case <-ctx.Done():
	}
	return errors.New("nothing was purged")
}

// awaitPurge polls the purge with the given generation (its sequence number) until every node is
// done, or until the wait for the remaining nodes times out.
func (p *purgeCommand) awaitPurge(
	ctx context.Context,
	a *admin.Client,
	generation uint64,
) (*kvtierv1.GetPurgeStatusResponse, error) {
	line := newStatusLine(p.stderr)
	defer line.close()

	for start := time.Now(); ; {
		status, err := a.PurgeStatus(ctx, generation)
		if err != nil {
			return nil, err
		}

		counts := map[string]int{}
		for _, n := range status.Nodes {
			counts[n.State]++
		}
		line.showPeriodically(fmt.Sprintf("purging: %d of %d nodes done, %d erasing, %d pending",
			counts[admin.PurgeDone], len(status.Nodes), counts[admin.PurgeErasing], counts[admin.PurgePending]),
			5*time.Second)

		// Wait until the timeout for nodes that are erasing, because they make progress. Wait only
		// briefly for a pending node, which has not applied the purge and may be down.
		waited := time.Since(start)
		stuck := counts[admin.PurgePending] + counts[admin.PurgeIncomplete]
		waiting := counts[admin.PurgeErasing] > 0 || (stuck > 0 && waited < pendingNodeTimeout)
		if !waiting || waited >= p.timeout {
			return status, nil
		}

		select {
		case <-ctx.Done():
			return nil, ctx.Err()
		case <-time.After(purgePollInterval):
		}
	}
}

// report prints the result, and returns an error unless every node is done. matched is the usage
// before the purge, and nil with --status. status is nil after a dry run.
func (p *purgeCommand) report(matched *kvtierv1.ListNamespacesResponse, status *kvtierv1.GetPurgeStatusResponse) error {
	// Each unfinished node becomes an error, so that scripts do not mistake a partial purge for a
	// complete one.
	var rows [][]string
	var errs []error
	warned := map[string]bool{}
	for _, n := range status.GetNodes() {
		note := n.Error
		if len(n.OfflineDisks) > 0 {
			note = "offline disks: " + strings.Join(n.OfflineDisks, ", ")
		}
		if n.Warning != "" {
			note = cmp.Or(note, "warning: copies may remain outside this node")
			if !warned[n.Warning] {
				fmt.Fprintln(p.stderr, "warning:", n.Warning)
			}
			warned[n.Warning] = true
		}
		rows = append(rows, []string{n.Name, n.State, note})

		switch {
		case n.State == admin.PurgePending && n.Generation >= status.Generation:
			errs = append(errs, fmt.Errorf("node %s no longer serves purged pages, but the purge is pending: %s",
				n.Name, n.Error))
		case n.State == admin.PurgePending:
			errs = append(errs, fmt.Errorf("node %s is pending: it may hold and serve purged pages until it is back; "+
				"to remove it for good, run \"kvtier nodes remove %s\" and wipe its disks", n.Name, n.Name))
		case n.State == admin.PurgeErasing:
			errs = append(errs, fmt.Errorf("node %s no longer serves purged pages, but is still erasing them", n.Name))
		}
		for _, disk := range n.OfflineDisks {
			errs = append(errs, fmt.Errorf("disk %s of node %s may hold purged bytes until it can be written again; "+
				"to remove it for good, take it out of nvme-dir, restart the node and wipe or destroy the disk",
				disk, n.Name))
		}
	}

	var err error
	switch {
	case p.out.IsJSON():
		err = p.out.JSON(map[string]cli.Message{"matched": {Message: matched}, "purge": {Message: status}})
	case status == nil:
		_, err = fmt.Fprintln(p.out.W, "dry run: nothing was purged")
	case status.Generation == 0:
		_, err = fmt.Fprintln(p.out.W, "nothing has been purged")
	default:
		err = p.out.Table([]string{"node", "purge", "note"}, rows)
	}

	// Generation 0 means that there has never been a purge, so no node can be behind.
	if status != nil && status.Generation == 0 {
		return err
	}
	return errors.Join(append(errs, err)...)
}
