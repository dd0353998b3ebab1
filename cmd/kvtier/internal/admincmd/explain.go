package admincmd

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvtier/kvtier/client/admin"
	"github.com/kvtier/kvtier/cmd/internal/cli"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// newExplain returns the "explain" command, which accepts a block hash or a file of token IDs.
func newExplain(out *cli.Output) *cobra.Command {
	var target cli.Target
	var namespace, salt, extraKey string
	cmd := &cobra.Command{
		Use:   "explain BLOCK|FILE",
		Short: "Explain why blocks hit or miss the cache",
		Long: `Report where each block is cached, or why it is not: never stored, evicted, still being
written, stored with a different layout or tenant, incomplete, on an unreachable node, or
listed by a stale claim.

The argument is either a block hash (64 hex digits, or a prefix if this node has the block)
or a file of token IDs, as a JSON array or separated by commas or whitespace. A token file
requires --namespace, which determines the hash algorithm. Requests with a LoRA adapter or media
can be explained only by block hash.`,
		Example: "  kvtier explain 1f0c4be2\n  kvtier explain --namespace 9b1d07aa prompt.json",
		Args:    cli.OneArg("a block hash or a token file"),
	}

	cmd.Flags().StringVar(&namespace, "namespace", "",
		"namespace `id`, a unique prefix of it, or a model name (default: the one that contains the block)")
	cmd.Flags().StringVar(&salt, "cache-salt", "", "the request's cache `salt`, which is hashed with a file's tokens")
	cmd.Flags().StringVar(
		&extraKey,
		"extra-key",
		"",
		"the SGLang request's extra `key`, which is hashed with a file's tokens",
	)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		// The argument is a token file if such a file exists, and otherwise a block hash.
		var req admin.ExplainRequest
		tokens, isFile, err := readTokens(args[0])
		if err != nil {
			return err
		}
		if isFile && namespace == "" {
			return cli.Usagef("%s is a token file, which requires --namespace", args[0])
		}

		req.Tokens, req.CacheSalt, req.ExtraKey = tokens, salt, extraKey
		block := hexArgument(args[0])
		if !isFile && strings.Trim(block, "0123456789abcdefABCDEF/") != "" {
			return cli.Usagef("%s is neither a file nor a hexadecimal block hash", args[0])
		}

		return target.Run(cmd.Context(), func(ctx context.Context, a *admin.Client) error {
			if req.Namespace, err = findNamespace(ctx, a, namespace); err != nil {
				return err
			}
			if !isFile {
				if err := resolveBlock(ctx, a, block, &req); err != nil {
					return err
				}
			}

			explanation, err := a.Explain(ctx, req)
			if err != nil {
				return err
			}
			if out.IsJSON() {
				return out.JSON(explanation)
			}
			return printExplanation(out, explanation)
		})
	}
	target.Bind(cmd)
	return cmd
}

// resolveBlock expands a block hash or hash prefix into req.Hashes. For a prefix, it also sets
// req.Namespace if that is unset.
func resolveBlock(ctx context.Context, a *admin.Client, name string, req *admin.ExplainRequest) error {
	// A full hash needs no lookup, so it also works for blocks that this node does not have.
	if full, err := hex.DecodeString(name); err == nil && len(full) == len(paging.BlockHash{}) {
		req.Hashes = []paging.BlockHash{paging.BlockHash(full)}
		return nil
	}

	// Look for the prefix in the requested namespace first, and then in all of them.
	var found *kvtierv1.GetBlockResponse
	err := paging.ErrNotFound
	if hasNamespace := req.Namespace != (paging.NamespaceID{}); hasNamespace && !strings.Contains(name, "/") {
		found, err = a.Block(ctx, req.Namespace.String()+"/"+name, false /* verify */)
	}
	if errors.Is(err, paging.ErrNotFound) { // the full hash may be known from another namespace
		found, err = a.Block(ctx, name, false /* verify */)
	}

	if errors.Is(err, paging.ErrNotFound) {
		return fmt.Errorf("%s is neither a file nor the prefix of a block on this node; give all 64 digits", name)
	} else if err != nil {
		return err
	}

	hash, namespace := found.GetBlock().GetBlockHash(), found.GetBlock().GetNamespaceId()
	if len(hash) != len(paging.BlockHash{}) || len(namespace) != len(paging.NamespaceID{}) {
		return fmt.Errorf("the node returned a malformed block %x/%x: %w", namespace, hash, paging.ErrInvalid)
	}
	req.Hashes = []paging.BlockHash{paging.BlockHash(hash)}

	// A namespace given by the user takes precedence over the one in which the block was found.
	if req.Namespace == (paging.NamespaceID{}) {
		req.Namespace = paging.NamespaceID(namespace)
	}
	return nil
}

// readTokens parses a token file. isFile is false if the file does not exist.
func readTokens(path string) (tokens []uint32, isFile bool, _ error) {
	b, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, false, nil
	} else if err != nil {
		return nil, true, err
	}

	// Try a JSON array first, and then a plain list of numbers.
	if json.Unmarshal(b, &tokens) == nil {
		return tokens, true, nil
	}

	isSeparator := func(r rune) bool { return strings.ContainsRune(", \t\r\n", r) }
	for _, word := range strings.FieldsFunc(string(b), isSeparator) {
		t, err := strconv.ParseUint(word, 10, 32)
		if err != nil {
			return nil, true, cli.Usagef(
				"%s: %q is not a token ID; want a JSON array, or numbers separated by commas or whitespace",
				path, word)
		}
		tokens = append(tokens, uint32(t))
	}
	return tokens, true, nil
}

func printExplanation(out *cli.Output, explanation *kvtierv1.ExplainResponse) error {
	fmt.Fprintf(
		out.W,
		"namespace %s, tenant %s, model %s: %d of %d blocks could be served\n\n",
		shortHex(explanation.NamespaceId, 16),
		explanation.Tenant,
		cli.EscapeUnprintable(explanation.Model),
		explanation.UsableBlocks,
		len(explanation.Blocks),
	)
	var rows [][]string
	for i, b := range explanation.Blocks {
		verdict := strings.ReplaceAll(kvstatus.VerdictName(b.Verdict), "_", " ")
		rows = append(rows,
			[]string{fmt.Sprint(i), shortHex(b.BlockHash, 16), verdict, b.Text})
	}
	return out.Table([]string{"#", "block", "verdict", "reason"}, rows)
}
