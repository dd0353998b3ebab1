package admincmd

import (
	"context"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// selectorFlags holds the flags that select namespaces. A namespace is the set of blocks that one
// tenant has cached for one model and KV layout.
type selectorFlags struct{ tenant, model, namespace string }

func (f *selectorFlags) bind(cmd *cobra.Command) {
	flags := cmd.Flags()
	flags.StringVar(&f.tenant, "tenant", "", "select the namespaces of this `tenant`")
	flags.StringVar(&f.model, "model", "", "select the namespaces of this `model`, as shown by kvtier namespaces")
	flags.StringVar(&f.namespace, "namespace", "", "select the namespace with this `id` or unique prefix")
}

// resolve returns the selector. An empty value is refused, because an unset shell variable must not
// widen the selection.
func (f *selectorFlags) resolve(ctx context.Context, cmd *cobra.Command, a *admin.Client) (paging.Selector, error) {
	for name, value := range map[string]string{"tenant": f.tenant, "model": f.model, "namespace": f.namespace} {
		if cmd.Flags().Changed(name) && value == "" {
			return paging.Selector{}, cli.Usagef("--%s must not be empty", name)
		}
	}

	id, err := findNamespace(ctx, a, f.namespace)
	if err == nil && f.namespace != "" && id == (paging.NamespaceID{}) {
		err = fmt.Errorf("namespace %s: %w", f.namespace, paging.ErrUnknownNamespace)
	}
	return paging.Selector{Tenant: f.tenant, Model: f.model, Namespace: id}, err
}

func newNamespaces(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	var filter selectorFlags
	cmd := &cobra.Command{
		Use:   "namespaces",
		Short: "List the cached models and how much each stores",
		Long: `List the namespaces of the cluster. A namespace holds the pages of one tenant for one model
and KV layout. Usage is summed over all nodes, so a block on two nodes counts twice.`,
		Example: "  kvtier namespaces\n  kvtier namespaces --tenant chat -o json",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				selector, err := filter.resolve(ctx, cmd, a)
				if err != nil {
					return err
				}
				list, err := a.Namespaces(ctx, selector)
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(list)
				}
				return printNamespaces(out, stderr, list)
			})
		},
	}

	target.Bind(cmd)
	filter.bind(cmd)
	return cmd
}

// usageHeader names the columns that usageCells fills.
var usageHeader = []string{"blocks", "hbm", "ram", "nvme", "sessions"}

func usageCells(u *kvtierv1.StorageUsage) []string {
	return []string{
		fmt.Sprint(u.GetBlocks()),
		units.FormatBytes(int64(u.GetHbmBytes())),
		units.FormatBytes(int64(u.GetRamBytes())),
		units.FormatBytes(int64(u.GetNvmeBytes())),
		fmt.Sprint(u.GetSessions()),
	}
}

func printNamespaces(out *cli.Output, stderr io.Writer, list *kvtierv1.ListNamespacesResponse) error {
	var rows [][]string
	for _, ns := range list.Namespaces {
		model := ns.Model
		if len(ns.Aliases) > 0 {
			model += " (" + strings.Join(ns.Aliases, ", ") + ")"
		}
		rows = append(rows, append([]string{shortHex(ns.NamespaceId, 16), ns.Tenant, model}, usageCells(ns.Usage)...))
	}
	err := out.Table(append([]string{"namespace", "tenant", "model"}, usageHeader...), rows)

	if list.Truncated {
		fmt.Fprintln(stderr, "the smallest namespaces are not shown; narrow the list with --tenant or --model")
	}
	if len(list.UnreadDisks) > 0 {
		fmt.Fprintln(stderr, "the list does not include unused, failed or loading disks:",
			strings.Join(list.UnreadDisks, ", "))
	}
	if list.InObjectStore {
		fmt.Fprintln(stderr, "the list does not include the pages in the object store")
	}
	warnUnreachable(stderr, list.UnreachableNodes)
	return err
}

// warnUnreachable lists the nodes, if any, that are missing from the usage totals.
func warnUnreachable(stderr io.Writer, nodes []string) {
	if len(nodes) > 0 {
		fmt.Fprintln(stderr, "usage does not include unreachable nodes:", strings.Join(nodes, ", "))
	}
}

func newTenants(out *cli.Output, stderr io.Writer) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "tenants",
		Short: "List the tenants with their usage and quotas",
		Long: `List the tenants that are configured or still have data. Usage is summed over all nodes.
Quotas apply to each node, and are shown as configured on the connected one.
Engine URLs that were registered over HTTP are listed below the tenants.`,
		Example: "  kvtier tenants",
		Args:    cli.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
				list, err := a.Tenants(ctx)
				if err != nil {
					return err
				}
				if out.IsJSON() {
					return out.JSON(list)
				}

				var rows [][]string
				for _, t := range list.Tenants {
					rows = append(rows, append(append([]string{t.Name}, usageCells(t.Usage)...), quotaCell(t)))
				}

				// The warning is deferred so that it appears below the table.
				defer warnUnreachable(stderr, list.UnreachableNodes)
				if err := out.Table(
					append(append([]string{"tenant"}, usageHeader...), "quota per node"),
					rows,
				); err != nil {
					return err
				}
				return printEngineURLs(out, list.EngineUrls)
			})
		},
	}

	target.Bind(cmd)
	return cmd
}

// printEngineURLs prints a second table, unless it would be empty.
func printEngineURLs(out *cli.Output, urls []*kvtierv1.EngineURL) error {
	if len(urls) == 0 {
		return nil
	}

	var rows [][]string
	for _, u := range urls {
		expires := u.Expires.AsTime().Local().Format(time.TimeOnly)
		rows = append(rows, []string{u.Tenant, u.Url, u.Model, u.Node, u.RegisteredBy, expires})
	}
	fmt.Fprintln(out.W)
	return out.Table([]string{"tenant", "engine url", "model", "node", "registered by", "expires"}, rows)
}

// quotaCell formats a tenant's non-zero quotas.
func quotaCell(t *kvtierv1.TenantStatus) string {
	if !t.Configured {
		return "not configured"
	}

	var quotas []string
	for i, bytes := range []uint64{t.HbmQuotaBytes, t.RamQuotaBytes, t.NvmeQuotaBytes} {
		if bytes > 0 {
			quotas = append(quotas, []string{"hbm ", "ram ", "nvme "}[i]+units.FormatBytes(int64(bytes)))
		}
	}
	if t.MaxAgeSeconds > 0 {
		quotas = append(quotas, fmt.Sprint("max-age ", time.Duration(t.MaxAgeSeconds)*time.Second))
	}
	if t.RamOnly {
		quotas = append(quotas, "ram-only")
	}
	if len(quotas) == 0 {
		return "none"
	}
	return strings.Join(quotas, ", ")
}
