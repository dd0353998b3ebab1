package admin

import (
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Nodes lists the cluster's members, as seen by the queried node.
func (c *Client) Nodes(ctx context.Context) ([]*kvtierv1.NodeStatus, error) {
	resp, err := callUnary(ctx, c, "nodes", c.service.ListNodes, &kvtierv1.ListNodesRequest{})
	return resp.GetNodes(), err
}

// ExplainRequest selects blocks by Hashes, or by Tokens, which the node hashes with the namespace's
// algorithm.
type ExplainRequest struct {
	Namespace paging.NamespaceID // zero selects the namespace that has the first block
	Hashes    []paging.BlockHash // in chain order
	Tokens    []uint32
	CacheSalt string // of the request that had the tokens
	ExtraKey  string // likewise; only SGLang hashes it
}

// Namespace resolves a hex prefix to a namespace ID. It returns ErrInvalid if the prefix is
// malformed or ambiguous, and ErrUnknownNamespace if nothing matches.
func (c *Client) Namespace(ctx context.Context, digits string) (id paging.NamespaceID, err error) {
	// The node matches whole bytes. A trailing odd digit is checked against its response.
	wholeByteDigits := digits[:len(digits)&^1]
	prefix, err := hex.DecodeString(wholeByteDigits)
	isHex := err == nil && strings.Trim(digits, "0123456789abcdefABCDEF") == ""
	if !isHex || len(digits) < 4 || len(digits) > 2*len(id) {
		return id, fmt.Errorf("namespace %q: want 4 to %d hex digits: %w", digits, 2*len(id), paging.ErrInvalid)
	}
	if len(prefix) == len(id) {
		return paging.NamespaceID(prefix), nil
	}

	// An Explain request without blocks only resolves the prefix.
	resp, err := callUnary(ctx, c, "namespace "+digits, c.service.Explain,
		&kvtierv1.ExplainRequest{NamespaceId: prefix})
	if err != nil {
		return id, err
	}

	full := resp.GetNamespaceId()
	if len(full) != len(id) || !strings.HasPrefix(hex.EncodeToString(full), strings.ToLower(digits)) {
		return id, fmt.Errorf("no namespace begins with %s: %w", digits, paging.ErrUnknownNamespace)
	}
	return paging.NamespaceID(full), nil
}

// Explain reports why blocks hit or miss the cache.
func (c *Client) Explain(ctx context.Context, r ExplainRequest) (*kvtierv1.ExplainResponse, error) {
	req := &kvtierv1.ExplainRequest{CacheSalt: r.CacheSalt, ExtraKey: r.ExtraKey}
	if r.Namespace != (paging.NamespaceID{}) {
		req.NamespaceId = r.Namespace[:]
	}

	// Hashes and tokens are sent as packed byte strings.
	req.BlockHashes = paging.PackHashes(r.Hashes)
	for _, t := range r.Tokens {
		req.Tokens = binary.LittleEndian.AppendUint32(req.Tokens, t)
	}

	return callUnary(ctx, c, "explain", c.service.Explain, req)
}

// SaveSnapshot writes the node's replica of the cluster directory to w. It has no
// timeout other than ctx.
func (c *Client) SaveSnapshot(ctx context.Context, w io.Writer) (bytes int64, err error) {
	stream, err := c.service.SaveSnapshot(ctx, &kvtierv1.SaveSnapshotRequest{})
	for err == nil {
		var chunk *kvtierv1.SaveSnapshotResponse
		if chunk, err = stream.Recv(); err != nil {
			break
		}
		var n int
		n, err = w.Write(chunk.GetData())
		bytes += int64(n)
		if err != nil {
			return bytes, fmt.Errorf("save snapshot: %w", err)
		}
	}

	if errors.Is(err, io.EOF) {
		return bytes, nil
	}
	return bytes, fmt.Errorf("save snapshot: %w", kvstatus.Err(err))
}

// snapshotChunkBytes is the amount of snapshot data per message.
const snapshotChunkBytes = 256 << 10

// RestoreSnapshot replaces the cluster directory with the snapshot in r. The node must be the only
// member of its cluster. It has no timeout other than ctx.
func (c *Client) RestoreSnapshot(ctx context.Context, r io.Reader) (*kvtierv1.RestoreSnapshotResponse, error) {
	stream, err := c.service.RestoreSnapshot(ctx)
	if err != nil {
		return nil, fmt.Errorf("restore snapshot: %w", kvstatus.Err(err))
	}

	for {
		buf := make([]byte, snapshotChunkBytes) // not reused: gRPC may use a message after Send has returned

		// A Reader may return data together with an error, so send the data first.
		n, err := r.Read(buf)
		if n > 0 && stream.Send(&kvtierv1.RestoreSnapshotRequest{Data: buf[:n]}) != nil {
			break // CloseAndRecv returns the real error
		}
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return nil, fmt.Errorf("restore snapshot: %w", err)
		}
	}

	resp, err := stream.CloseAndRecv()
	if err != nil {
		return nil, fmt.Errorf("restore snapshot: %w", kvstatus.Err(err))
	}
	return resp, nil
}
