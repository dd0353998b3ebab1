package client

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/client/internal/shmmap"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// namespace is a model's page layout that this client has registered with the node. The client keeps
// it to validate page sizes, and to register it again after a reconnect.
type namespace struct {
	paging.Namespace
	pageBytes []uint64 // per part
}

// RegisterNamespace registers a namespace and returns its ID. It is idempotent, and the client
// repeats it after every reconnect. ns.Tenant is ignored in favor of the client's tenant.
//
// It returns ErrBadLayout for an invalid layout, and ErrIncompatible if the client and the node
// compute different IDs.
func (c *Client) RegisterNamespace(ctx context.Context, ns paging.Namespace) (paging.NamespaceID, error) {
	if err := ns.Layout.Validate(); err != nil {
		return paging.NamespaceID{}, fmt.Errorf("register namespace: %w", err)
	}

	l, err := c.currentLink()
	if err != nil {
		return paging.NamespaceID{}, fmt.Errorf("register namespace: %w", err)
	}

	// The namespace is retained, so copy the caller's slices.
	ns.Layout.Parts = slices.Clone(ns.Layout.Parts)
	ns.Salt = slices.Clone(ns.Salt)
	entry := &namespace{Namespace: ns}
	for i := range ns.Layout.Parts {
		part := &ns.Layout.Parts[i]
		part.Ranks = slices.Clone(part.Ranks)
		entry.pageBytes = append(entry.pageBytes, part.PageBytes)
	}

	id, err := c.registerNamespace(ctx, l, entry)
	if err != nil {
		return id, err
	}

	// Remember the namespace only after the node has accepted it. Readers use the map without a
	// lock, so publish a new copy.
	c.mu.Lock()
	defer c.mu.Unlock()

	next := maps.Clone(c.registeredNamespaces())
	next[id] = entry
	c.namespaces.Store(&next)
	return id, nil
}

// registeredNamespaces returns this client's namespaces. The map must not be modified.
func (c *Client) registeredNamespaces() map[paging.NamespaceID]*namespace {
	return *c.namespaces.Load()
}

// namespace returns a namespace that this client has registered, or nil.
func (c *Client) namespace(id paging.NamespaceID) *namespace { return c.registeredNamespaces()[id] }

// registerNamespace registers n with the node over l and returns the ID that the node computed.
func (c *Client) registerNamespace(ctx context.Context, l *link, n *namespace) (id paging.NamespaceID, err error) {
	req := &kvtierv1.RegisterNamespaceRequest{
		Layout:                 encodeLayout(&n.Layout),
		Salt:                   n.Salt,
		Attachment:             l.attachmentID(),
		PrefillTokensPerSecond: c.cfg.PrefillRate,
	}

	err = l.Unary(ctx, "register namespace", c.cfg.CallTimeout, func(ctx context.Context) error {
		resp, err := l.Pages.RegisterNamespace(ctx, req)
		if err == nil && len(resp.GetNamespaceId()) != len(id) {
			return fmt.Errorf("namespace id of %d bytes: %w", len(resp.GetNamespaceId()), paging.ErrInvalid)
		}
		copy(id[:], resp.GetNamespaceId())
		return err
	})
	if err != nil {
		return id, err
	}

	// Only a local client learns its tenant, which is needed to verify the ID.
	if l.shm != nil && l.shm.tenant != "" {
		ns := n.Namespace
		ns.Tenant = l.shm.tenant
		if want := ns.ID(); want != id {
			return id, fmt.Errorf("register namespace: the node computes id %s, this client %s: %w",
				id.Short(), want.Short(), paging.ErrIncompatible)
		}
	}
	return id, nil
}

// registerInterval is how often a remote client registers its namespaces again. A node drops an empty
// namespace after a day without use, unless an attachment refers to it.
const registerInterval = 6 * time.Hour

// refreshNamespaces registers all namespaces periodically until l closes.
func (c *Client) refreshNamespaces(l *link) {
	tick := time.NewTicker(registerInterval)
	defer tick.Stop()
	for {
		select {
		case <-l.Ctx.Done():
			return
		case <-tick.C:
			_ = c.registerAllNamespaces(l.Ctx, l) // retried at the next tick
		}
	}
}

// registerAllNamespaces registers all known namespaces on l. A rejection is only logged, so that
// the other namespaces remain usable.
func (c *Client) registerAllNamespaces(ctx context.Context, l *link) error {
	for id, n := range c.registeredNamespaces() {
		_, err := c.registerNamespace(ctx, l, n)
		switch {
		case err == nil:
		case errors.Is(err, paging.ErrUnavailable) || ctx.Err() != nil || l.Ctx.Err() != nil:
			return err
		default:
			c.log.Warn("cannot register namespace again", "namespace", id.Short(), "error", err)
		}
	}
	return nil
}

func encodeLayout(l *paging.Layout) *kvtierv1.Layout {
	out := &kvtierv1.Layout{
		Model: l.Model, Revision: l.Revision, Dtype: l.DType, KvDtype: l.KVDType, Attention: l.Attention,
		Layers: l.Layers, KvHeads: l.KVHeads, HeadDim: l.HeadDim,
		EngineLayout: l.EngineLayout, EngineEpoch: l.EngineEpoch,
		TensorParallel: l.TP, PipelineParallel: l.PP, ContextParallel: l.CP,
		Isa: l.ISA, HashAlgorithm: l.HashAlgorithm, HashSeed: l.HashSeed, BlockTokens: l.BlockTokens,
		HashLookahead: l.HashLookahead, ReshardFormat: l.ReshardFormat, ReshardObstacle: l.ReshardObstacle,
	}

	for i := range l.Parts {
		p := &l.Parts[i]
		out.Parts = append(out.Parts, &kvtierv1.Part{
			Name: p.Name, PageBytes: p.PageBytes, BlocksPerPage: p.BlocksPerPage,
			LastBlocks: p.LastBlocks, Ranks: slices.Clone(p.Ranks),
		})
	}
	return out
}

// checkLengths verifies the length of each page in a table of encoded slots against the layout. It
// does nothing if n is nil.
func (n *namespace) checkLengths(slots []byte, parts paging.PartSet) error {
	if n == nil {
		return nil
	}
	if !n.Layout.AllParts().Contains(parts) {
		return fmt.Errorf("invalid part set %v for a layout of %d parts: %w",
			parts, len(n.pageBytes), paging.ErrInvalid)
	}

	cols := parts.Len()
	for col, part := range parts.All() {
		want := n.pageBytes[part]
		for pos := col * paging.SlotBytes; pos < len(slots); pos += cols * paging.SlotBytes {
			if got := shmmap.PageLength(slots[pos:]); got != 0 && uint64(got) != want {
				return fmt.Errorf("page of part %d has %d bytes, want %d: %w", part, got, want, paging.ErrInvalid)
			}
		}
	}
	return nil
}

// chargeBudget reserves memory for as many leading blocks as fit. It adds their size to used,
// without exceeding limit, and returns their count and size. first is the chain position of the
// first block. With ModePrefix, a sliding-window part is charged for only one window.
func (n *namespace) chargeBudget(
	blocks, first int,
	parts paging.PartSet,
	mode Mode,
	used *atomic.Int64,
	limit int64,
) (int, int64) {
	// Compute the charge from a snapshot of used, and start over if another call has changed it.
	for {
		current := used.Load()
		var bytes int64
		count := 0
		chargedParts := parts
		for ; count < blocks; count++ {
			if mode == ModePrefix {
				chargedParts = n.Layout.WithinWindow(count, chargedParts)
			}
			blockBytes := n.blockBytes(first+count, chargedParts)
			if current+bytes+blockBytes > limit {
				break
			}
			bytes += blockBytes
		}

		if used.CompareAndSwap(current, current+bytes) {
			return count, bytes
		}
	}
}

// blockBytes returns the total size of the pages at a chain position.
func (n *namespace) blockBytes(position int, parts paging.PartSet) int64 {
	var sum int64
	present := n.Layout.PagesAt(position, parts)
	for part, bytes := range n.pageBytes {
		if present.Has(part) {
			sum += int64(bytes)
		}
	}
	return sum
}
