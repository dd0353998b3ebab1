package admincmd

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/internal/units"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// newBlocks returns the "blocks" command, which groups list and inspect.
func newBlocks(out *cli.Output) *cobra.Command {
	var target cli.Target
	cmd := &cobra.Command{
		Use:   "blocks",
		Short: "List and inspect the blocks of a node",
		Args:  cli.NoArgs,
		RunE:  cli.ShowHelp,
	}
	target.Bind(cmd)
	cmd.AddCommand(newBlocksList(out, &target), newBlocksInspect(out, &target))
	return cmd
}

func newBlocksList(out *cli.Output, target *cli.Target) *cobra.Command {
	var filter selectorFlags
	var tierName string
	var limit int
	cmd := &cobra.Command{
		Use:     "list",
		Short:   "List the blocks of the connected node",
		Example: "  kvtier blocks list --tier nvme --limit 20",
		Args:    cli.NoArgs,
	}

	filter.bind(cmd)
	cmd.Flags().StringVar(&tierName, "tier", "", "filter by `tier`: hbm, ram or nvme")
	cmd.Flags().IntVarP(&limit, "limit", "n", 100, "maximum number of blocks; 0 for all")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		req, err := newBlocksRequest(tierName, limit)
		if err != nil {
			return err
		}

		return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
			// Resolving --namespace may query the node, so the selector is added only after
			// connecting.
			if req.Selector, err = filter.resolve(ctx, cmd, a); err != nil {
				return err
			}
			list, err := listBlocks(ctx, a, req, limit)
			if err != nil {
				return err
			}
			if out.IsJSON() {
				return out.JSON(list)
			}
			return printBlocks(out, list)
		})
	}
	return cmd
}

// findNamespace resolves --namespace, an ID prefix or a model. It returns the zero ID if the flag is empty.
func findNamespace(ctx context.Context, a *admin.Client, text string) (paging.NamespaceID, error) {
	if text == "" {
		return paging.NamespaceID{}, nil
	}
	id, err := a.Namespace(ctx, hexArgument(text))
	if !errors.Is(err, paging.ErrInvalid) && !errors.Is(err, paging.ErrUnknownNamespace) {
		return id, err
	}

	// text is not an ID prefix, or is ambiguous. Accept it as a model name if that model has only one
	// namespace, or only siblings.
	list, listErr := a.Namespaces(ctx, paging.Selector{Model: text})
	isUnrelated := func(ns *kvtierv1.NamespaceStatus) bool { return !bytes.Equal(ns.Family, list.Namespaces[0].Family) }
	switch {
	case len(list.GetNamespaces()) == 0 && errors.Is(err, paging.ErrUnknownNamespace):
		return id, err
	case listErr != nil || len(list.Namespaces) == 0:
		return id, cli.Usagef("--namespace: %w", err)
	case slices.ContainsFunc(list.Namespaces, isUnrelated):
		return id, cli.Usagef(
			"--namespace: model %s has %d namespaces; choose an ID from kvtier namespaces --model %[1]s",
			text,
			len(list.Namespaces),
		)
	}
	return a.Namespace(ctx, hex.EncodeToString(list.Namespaces[0].NamespaceId))
}

// newBlocksRequest validates --tier and --limit, and returns a request that filters by the tier.
func newBlocksRequest(tierName string, limit int) (admin.BlocksRequest, error) {
	var req admin.BlocksRequest
	switch tierName {
	case "":
	case "hbm":
		req.Tier = client.TierHBM
	case "ram":
		req.Tier = client.TierRAM
	case "nvme":
		req.Tier = client.TierNVMe
	default:
		return req, cli.Usagef("--tier: %q is not one of hbm, ram, nvme", tierName)
	}

	if limit < 0 {
		return req, cli.Usagef("--limit: %d is negative", limit)
	}
	return req, nil
}

// blocksPerCall is the page size for listing blocks.
const blocksPerCall = 1000

// listBlocks pages through the node's blocks, and returns at most limit of them, or all if limit is
// 0. The result has a page token if the limit left out some blocks.
func listBlocks(
	ctx context.Context,
	a *admin.Client,
	req admin.BlocksRequest,
	limit int,
) (*kvtierv1.ListBlocksResponse, error) {
	list := &kvtierv1.ListBlocksResponse{}
	for {
		// Never ask for more than the limit leaves, so that the last page needs no trimming.
		req.Limit = blocksPerCall
		if limit > 0 {
			req.Limit = min(blocksPerCall, limit-len(list.Blocks))
		}

		blocks, next, err := a.Blocks(ctx, req)
		if err != nil {
			return list, err
		}

		list.Blocks = append(list.Blocks, blocks...)

		// Check for the end first: a list of exactly limit blocks is not truncated.
		if next == "" {
			return list, nil
		}
		if limit > 0 && len(list.Blocks) >= limit {
			list.NextPageToken = next
			return list, nil
		}
		req.PageToken = next
	}
}

func printBlocks(out *cli.Output, list *kvtierv1.ListBlocksResponse) error {
	var rows [][]string
	for _, b := range list.Blocks {
		rows = append(rows, []string{
			shortHex(b.BlockHash, 16),
			shortHex(b.NamespaceId, 16),
			b.Tenant,
			b.Model,
			tierNames(b.Tiers),
			fmt.Sprint(b.Position),
			units.FormatBytes(int64(b.Bytes)),
			fmt.Sprint(b.Hits),
			fmt.Sprint(b.Priority),
			fmt.Sprint(b.Leases),
			formatDuration(b.Idle),
		})
	}

	header := strings.Fields("block namespace tenant model tiers position bytes hits priority leases idle")
	err := out.Table(header, rows)
	if list.NextPageToken != "" && err == nil {
		_, err = fmt.Fprintln(out.W, "output truncated; use --limit 0 to list all blocks")
	}
	return err
}

// tierNames formats tiers as a comma-separated list.
func tierNames(tiers []kvtierv1.Tier) string {
	var names []string
	for _, t := range tiers {
		names = append(names, enumName(t))
	}
	return strings.Join(names, ",")
}

func newBlocksInspect(out *cli.Output, target *cli.Target) *cobra.Command {
	var verify bool
	cmd := &cobra.Command{
		Use:     "inspect HASH",
		Short:   "Show one block, given its hash or a unique prefix of at least 4 digits",
		Example: "  kvtier blocks inspect 1f0c4be2 --verify\n  kvtier blocks inspect 9b1d07aa/1f0c4be2    # NAMESPACE/HASH",
		Args:    cli.OneArg("a block hash"),
	}

	cmd.Flags().BoolVar(&verify, "verify", false,
		"verify the checksums of all stored copies; drop damaged ones and exit with 1")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
			detail, err := a.Block(ctx, hexArgument(args[0]), verify)
			if err != nil {
				return err
			}

			// Print the block even if it is damaged. The exit code reports the verdict.
			if out.IsJSON() {
				err = out.JSON(detail)
			} else {
				err = printBlock(out, detail.Block, detail.Pages)
			}
			if err != nil {
				return err
			}
			return verificationError(detail.Pages)
		})
	}
	return cmd
}

// verificationError returns paging.ErrCorrupt if any page failed verification.
func verificationError(pages []*kvtierv1.PageInfo) error {
	failed := 0
	for _, p := range pages {
		if p.Verdict != "" && p.Verdict != "ok" {
			failed++
		}
	}
	if failed > 0 {
		return fmt.Errorf("%d of %d pages failed verification: %w", failed, len(pages), paging.ErrCorrupt)
	}
	return nil
}

// printBlock prints a block's summary, followed by a table of its pages.
func printBlock(out *cli.Output, b *kvtierv1.BlockInfo, pages []*kvtierv1.PageInfo) error {
	err := out.Table(nil, [][]string{
		{"hash", hex.EncodeToString(b.BlockHash)},
		{"namespace", hex.EncodeToString(b.NamespaceId)},
		{"tenant", b.Tenant},
		{"model", b.Model},
		{"tiers", tierNames(b.Tiers)},
		{"position", fmt.Sprintf("block %d of its chain", b.Position)},
		{"hits", fmt.Sprint(b.Hits)},
		{"leases", fmt.Sprint(b.Leases)},
		{"idle", formatDuration(b.Idle)},
		{"retention", fmt.Sprintf("priority %d, %s left", b.Priority, formatDuration(b.RetentionLeft))},
	})
	if err != nil {
		return err
	}

	fmt.Fprintln(out.W)
	var rows [][]string
	for _, p := range pages {
		rows = append(rows, []string{
			fmt.Sprint(p.Part), p.PartName, enumName(p.Tier), fmt.Sprint(p.Rank), p.RankReason,
			units.FormatBytes(int64(p.Bytes)), fmt.Sprintf("%016x", p.Checksum), p.Location, p.Verdict,
		})
	}
	return out.Table(strings.Fields("part name tier rank reason bytes checksum location verdict"), rows)
}
