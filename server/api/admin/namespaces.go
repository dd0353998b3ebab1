package admin

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/tier/storage"
)

const (
	// maxListedNamespaces keeps a response within the limit on messages between peers.
	maxListedNamespaces = 1024
	// peerScanTimeout allows a peer to scan an index with millions of blocks.
	peerScanTimeout = 5 * time.Second
	// engineListTimeout is short, because a node must report its status while its peers hang.
	engineListTimeout = 500 * time.Millisecond

	// Timing of awaitCaughtUp.
	catchUpTimeout      = 5 * time.Second
	catchUpPollInterval = 20 * time.Millisecond
)

// peerResponse is the outcome of a call to one other node.
type peerResponse[T any] struct {
	node  *kvtierv1.NodeStatus
	value T
	err   error
}

var errNodeDown = fmt.Errorf("the node is not responding: %w", paging.ErrUnavailable)

// callPeers calls all other nodes at once, and returns their responses in no particular order.
func callPeers[T any](
	ctx context.Context,
	s *Service,
	call func(context.Context, kvtierv1.PeerServiceClient) (T, error),
) []*peerResponse[T] {
	if s.Cluster.Node() == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, peerScanTimeout)
	defer cancel()

	var responses []*peerResponse[T]
	var calls sync.WaitGroup
	for id, node := range s.knownNodes() {
		if node.GetSelf() {
			continue
		}

		// A node that gossip does not see is reported as down without a call, which would only time
		// out.
		r := &peerResponse[T]{node: node, err: errNodeDown}
		responses = append(responses, r)
		if node.GetInGossip() {
			calls.Go(func() { r.value, r.err = call(ctx, s.Cluster.Node().Peer(id)) })
		}
	}
	calls.Wait()
	return responses
}

// remoteEngines returns the engines of the peers that respond promptly.
func (s *Service) remoteEngines(ctx context.Context) (engines []*kvtierv1.EngineNamespaces) {
	ctx, cancel := context.WithTimeout(ctx, engineListTimeout)
	defer cancel()
	list := func(ctx context.Context, peer kvtierv1.PeerServiceClient) (*kvtierv1.ListLocalEnginesResponse, error) {
		return peer.ListLocalEngines(ctx, &kvtierv1.ListLocalEnginesRequest{})
	}
	for _, r := range callPeers(ctx, s, list) {
		engines = append(engines, r.value.GetEngines()...)
	}
	return engines
}

// awaitCaughtUp waits briefly for the directory replica, which is incomplete after a restart until
// the node reaches a quorum. It returns paging.ErrUnavailable on timeout.
func (s *Service) awaitCaughtUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()

	for node := s.Cluster.Node(); node != nil && !node.CaughtUp(); {
		select {
		case <-time.After(catchUpPollInterval):
		case <-ctx.Done():
			return fmt.Errorf("the local directory replica is behind; ask another node, or see kvtier status: %w",
				paging.ErrUnavailable)
		}
	}
	return nil
}

// decodeSelection decodes a selector, whose model may be an alias.
func (s *Service) decodeSelection(m *kvtierv1.NamespaceSelector) (paging.Selection, error) {
	selector, err := dirstate.DecodeSelector(m)
	if err != nil {
		return nil, err
	}
	return s.Locator.Resolve(selector), nil
}

// addUsage adds u to total.
func addUsage(total, u *kvtierv1.StorageUsage) {
	total.Blocks += u.GetBlocks()
	total.HbmBytes += u.GetHbmBytes()
	total.RamBytes += u.GetRamBytes()
	total.NvmeBytes += u.GetNvmeBytes()
	total.Sessions += u.GetSessions()
}

// describeNamespace returns the status of a namespace, with zero usage.
func (s *Service) describeNamespace(id paging.NamespaceID, ns *paging.Namespace) *kvtierv1.NamespaceStatus {
	family := ns.Family()
	return &kvtierv1.NamespaceStatus{
		NamespaceId: id[:],
		Family:      family[:],
		Aliases:     s.Locator.AliasesOf(id, ns),
		Tenant:      ns.Tenant,
		Model:       ns.Layout.Model,
		BlockTokens: ns.Layout.BlockTokens,
		BlockBytes:  ns.Layout.BytesOf(ns.Layout.AllParts()),
		Usage:       &kvtierv1.StorageUsage{},
	}
}

// localNamespaces returns this node's usage of the selected namespaces.
func (s *Service) localNamespaces(selection paging.Selection) (all []*kvtierv1.NamespaceStatus) {
	for _, u := range s.Hierarchy.NamespaceUsage(selection) {
		status := s.describeNamespace(u.ID, u.Namespace)
		status.Usage = &kvtierv1.StorageUsage{
			Blocks:    uint64(u.Blocks),
			HbmBytes:  uint64(u.Bytes[paging.TierHBM]),
			RamBytes:  uint64(u.Bytes[paging.TierRAM]),
			NvmeBytes: uint64(u.Bytes[paging.TierNVMe]),
		}
		all = append(all, status)
	}
	return all
}

// unreadDisks lists this node's disks that may hold namespaces which it does not know.
func (s *Service) unreadDisks() (names []string) {
	for _, d := range s.Hierarchy.Disks() {
		if d.State != storage.Ready && d.State != storage.Bypass {
			names = append(names, s.Locator.Self().Name+":"+d.Name)
		}
	}
	if dir := s.Purges.IdleDir(); dir != "" {
		names = append(names, s.Locator.Self().Name+":"+dir+" (any purge deletes all pages in it)")
	}
	return names
}

// setLargestNamespaces stores the namespaces in out, sorted for display. If there are more than
// maxListedNamespaces, it keeps those with the most blocks and marks out as truncated.
func setLargestNamespaces(out *kvtierv1.ListNamespacesResponse, all []*kvtierv1.NamespaceStatus) {
	if len(all) > maxListedNamespaces {
		slices.SortFunc(all, func(a, b *kvtierv1.NamespaceStatus) int {
			return cmp.Compare(b.GetUsage().GetBlocks(), a.GetUsage().GetBlocks())
		})
		all, out.Truncated = all[:maxListedNamespaces], true
	}

	slices.SortFunc(all, func(a, b *kvtierv1.NamespaceStatus) int {
		return cmp.Or(cmp.Compare(a.GetTenant(), b.GetTenant()), cmp.Compare(a.GetModel(), b.GetModel()),
			bytes.Compare(a.GetNamespaceId(), b.GetNamespaceId()))
	})
	out.Namespaces = all
}

// ListLocalNamespaces lists the selected namespaces with their usage on this node only. It does not
// count sessions.
func (s *Service) ListLocalNamespaces(req *kvtierv1.ListNamespacesRequest) (*kvtierv1.ListNamespacesResponse, error) {
	selection, err := s.decodeSelection(req.GetSelector())
	if err != nil {
		return nil, err
	}

	out := &kvtierv1.ListNamespacesResponse{UnreadDisks: s.unreadDisks()}
	setLargestNamespaces(out, s.localNamespaces(selection))
	return out, nil
}

// ListNamespaces lists the selected namespaces with their usage on all nodes.
func (s *Service) ListNamespaces(
	ctx context.Context,
	req *kvtierv1.ListNamespacesRequest,
) (*kvtierv1.ListNamespacesResponse, error) {
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, err
	}
	selection, err := s.decodeSelection(req.GetSelector())
	if err != nil {
		return nil, err
	}

	// Start from all known namespaces, because the directory also lists those of nodes that are
	// down.
	byID := map[string]*kvtierv1.NamespaceStatus{}
	known := s.Locator.Namespaces()
	for id, ns := range known {
		if selection.Matches(id, ns) {
			byID[string(id[:])] = s.describeNamespace(id, ns)
		}
	}
	merge := func(namespaces []*kvtierv1.NamespaceStatus) {
		for _, ns := range namespaces {
			if total := byID[string(ns.GetNamespaceId())]; total != nil {
				addUsage(total.GetUsage(), ns.GetUsage())
			} else if ns.GetUsage() != nil {
				byID[string(ns.GetNamespaceId())] = ns
			}
		}
	}

	// Add the usage of this node and of each peer.
	out := &kvtierv1.ListNamespacesResponse{UnreadDisks: s.unreadDisks()}
	out.InObjectStore = slices.ContainsFunc(selection, s.Monitor.ObjectStore.MayHold)
	out.UnknownStoredModels = uint32(s.Monitor.ObjectStore.UnknownModels(selection[0], known))
	merge(s.localNamespaces(selection))
	list := func(ctx context.Context, peer kvtierv1.PeerServiceClient) (*kvtierv1.ListNamespacesResponse, error) {
		return peer.ListLocalNamespaces(ctx, req)
	}
	for _, r := range callPeers(ctx, s, list) {
		if r.err != nil {
			out.UnreachableNodes = append(out.UnreachableNodes, r.node.GetName())
		}
		out.Truncated = out.GetTruncated() || r.value.GetTruncated()
		out.UnreadDisks = append(out.UnreadDisks, r.value.GetUnreadDisks()...)
		merge(r.value.GetNamespaces())
	}

	// Sessions are counted from the local replica, which lists those of all nodes.
	s.forEachSession(func(rec *dirstate.Session) {
		if ns := byID[string(rec.GetNamespaceId())]; ns != nil {
			ns.Usage.Sessions++
		}
	})
	slices.Sort(out.UnreachableNodes)
	slices.Sort(out.UnreadDisks)
	setLargestNamespaces(out, slices.Collect(maps.Values(byID)))
	return out, nil
}

// forEachSession visits the sessions in the local replica, releasing its lock after each shard.
func (s *Service) forEachSession(visit func(*dirstate.Session)) {
	for shard := 0; s.Cluster.Node() != nil && shard < dirstate.Shards; shard++ {
		s.Cluster.Node().Directory().Read(func(state *dirstate.State) {
			state.SessionShard(shard, func(rec *dirstate.Session) bool {
				visit(rec)
				return true
			})
		})
	}
}

// tenantTotals accumulates the usage of each tenant, by name.
type tenantTotals map[string]*kvtierv1.TenantStatus

// get returns the entry of a tenant, creating it if necessary.
func (t tenantTotals) get(name string) *kvtierv1.TenantStatus {
	if t[name] == nil {
		t[name] = &kvtierv1.TenantStatus{Name: name, Usage: &kvtierv1.StorageUsage{}}
	}
	return t[name]
}

func (t tenantTotals) sorted() []*kvtierv1.TenantStatus {
	return slices.SortedFunc(maps.Values(t), func(a, b *kvtierv1.TenantStatus) int {
		return cmp.Compare(a.GetName(), b.GetName())
	})
}

// localTenants returns each tenant's usage on this node.
func (s *Service) localTenants() tenantTotals {
	totals := tenantTotals{}
	for _, ns := range s.localNamespaces(paging.Selection{{}}) {
		addUsage(totals.get(ns.GetTenant()).GetUsage(), ns.GetUsage())
	}
	return totals
}

// ListLocalTenants lists each tenant's usage on this node only, without sessions and quotas.
func (s *Service) ListLocalTenants() *kvtierv1.ListTenantsResponse {
	return &kvtierv1.ListTenantsResponse{Tenants: s.localTenants().sorted(), EngineUrls: s.EngineURLs()}
}

// ListTenants lists the tenants that are configured here or have data on any node.
func (s *Service) ListTenants(
	ctx context.Context,
	req *kvtierv1.ListTenantsRequest,
) (*kvtierv1.ListTenantsResponse, error) {
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, err
	}

	// Add up the usage of all nodes. An unreachable node is named, so that the caller knows that
	// the totals are incomplete.
	out := &kvtierv1.ListTenantsResponse{EngineUrls: s.EngineURLs()}
	totals := s.localTenants()
	list := func(ctx context.Context, peer kvtierv1.PeerServiceClient) (*kvtierv1.ListTenantsResponse, error) {
		return peer.ListLocalTenants(ctx, req)
	}
	for _, r := range callPeers(ctx, s, list) {
		if r.err != nil {
			out.UnreachableNodes = append(out.UnreachableNodes, r.node.GetName())
		}
		out.EngineUrls = append(out.EngineUrls, r.value.GetEngineUrls()...)
		for _, t := range r.value.GetTenants() {
			addUsage(totals.get(t.GetName()).GetUsage(), t.GetUsage())
		}
	}
	s.forEachSession(func(rec *dirstate.Session) { totals.get(dirstate.TenantOf(rec.GetSession())).Usage.Sessions++ })

	// Add the tenants and quotas of this node's configuration.
	cfg := s.Config()
	if cfg.IsOpen() {
		totals.get(auth.DefaultTenant).Configured = true
	}
	for _, t := range cfg.Tenants {
		status := totals.get(t.Name)
		status.Configured = true
		status.HbmQuotaBytes = uint64(t.HBMBytes)
		status.RamQuotaBytes = uint64(t.RAMBytes)
		status.NvmeQuotaBytes = uint64(t.NVMeBytes)
	}
	for name, limits := range s.Hierarchy.Limits() {
		status := totals.get(name)
		status.MaxAgeSeconds, status.RamOnly = limits.MaxAgeSeconds, limits.RAMOnly
	}

	slices.Sort(out.UnreachableNodes)
	slices.SortFunc(out.EngineUrls, func(a, b *kvtierv1.EngineURL) int {
		return cmp.Or(cmp.Compare(a.GetTenant(), b.GetTenant()), cmp.Compare(a.GetNode(), b.GetNode()),
			cmp.Compare(a.GetUrl(), b.GetUrl()))
	})
	out.Tenants = totals.sorted()
	return out, nil
}
