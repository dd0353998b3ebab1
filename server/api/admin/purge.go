package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/aliases"
	"github.com/kvtier/kvtier/server/auth"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// Purge invalidates the cached pages of the selected namespaces on all nodes. It fails if the
// selector matches no namespace.
func (s *Service) Purge(ctx context.Context, req *kvtierv1.PurgeRequest) (*kvtierv1.PurgeResponse, error) {
	selector, err := dirstate.DecodeSelector(req.GetSelector())
	if err != nil {
		return nil, err
	}
	hasSelector := selector != paging.Selector{}
	if req.GetAll() == hasSelector {
		return nil, invalid("a purge needs either a selector or all")
	}

	// Refuse while the node is waiting to join. A purge that is made outside the cluster does not
	// spread to it.
	if reason := s.Cluster.WaitReason(); reason != "" {
		return nil, fmt.Errorf("%s: %w", reason, paging.ErrUnavailable)
	}

	// A purge that matches nothing is probably a typo, so report it instead of succeeding. It
	// goes ahead if a node or disk that may hold a match cannot be asked.
	selectors := []paging.Selector{selector}
	if !req.GetAll() {
		matches, err := s.ListNamespaces(ctx, &kvtierv1.ListNamespacesRequest{Selector: req.GetSelector()})
		if err != nil {
			return nil, err
		}
		noMatch := len(matches.GetNamespaces()) == 0
		isStored := matches.GetInObjectStore()
		allAnswered := len(matches.GetUnreachableNodes()) == 0 && len(matches.GetUnreadDisks()) == 0
		if noMatch && !isStored && allAnswered {
			return nil, fmt.Errorf("nothing matches %v; see kvtier namespaces: %w", selector, paging.ErrNotFound)
		}

		// The shared path names many models, so a match for one does not show that the list has them all.
		mayOmitModels := selector.Model == aliases.SharedPath && !allAnswered
		selectors = purgeSelectors(selector, matches.GetNamespaces())
		if noMatch || isStored || mayOmitModels || matches.GetTruncated() {
			for _, resolved := range s.Locator.Resolve(selector) {
				if !slices.Contains(selectors, resolved) {
					selectors = append(selectors, resolved)
				}
			}
		}
	}

	// The object store may have models at the shared path whose names no node knows any more.
	selectors = boundSelectors(selectors)
	unnamed, failure := s.Monitor.ObjectStore.UnnamedAtSharedPath(selector, selectors)
	selectors = append(selectors, unnamed...)

	// Generations ascend, so a node that has reached the last one has applied them all. Tenants choose their
	// models' names and aliases, so a failure for one selector must not spare the others.
	resp := &kvtierv1.PurgeResponse{}
	var first uint64
	for _, selector := range selectors {
		generation, err := s.Purges.Purge(ctx, selector, auth.CallerFrom(ctx).String())
		if err == nil {
			first, resp.Generation = cmp.Or(first, generation), generation
			continue
		}
		failure = cmp.Or(failure, fmt.Errorf("purge %v: %w", selector, err))
		if errors.Is(err, paging.ErrUnavailable) || ctx.Err() != nil {
			break
		}
	}
	if first == 0 {
		return nil, failure
	}

	if err := s.Monitor.ObjectStore.PersistPurges(ctx, first); err != nil {
		return nil, fmt.Errorf(
			"this node has purged its own pages, but the purge is not recorded in the object store; "+
				"repeat it, because a node without a data directory forgets it at a restart (%s): %w",
			err.Error(),
			paging.ErrUnavailable,
		)
	}
	if failure != nil {
		return nil, fmt.Errorf("only some of the models were purged: %w", failure)
	}
	return resp, nil
}

// maxSelectorsPerTenant keeps one tenant's aliases from filling the list of purges.
const maxSelectorsPerTenant = 64

// boundSelectors puts the selector without a tenant first, and then the tenants with the fewest. It selects all
// models of a tenant that has more than maxSelectorsPerTenant.
func boundSelectors(selectors []paging.Selector) (bounded []paging.Selector) {
	byTenant := map[string][]paging.Selector{}
	for _, s := range selectors {
		byTenant[s.Tenant] = append(byTenant[s.Tenant], s)
	}

	tenants := slices.SortedFunc(maps.Keys(byTenant), func(a, b string) int {
		return cmp.Or(cmp.Compare(len(byTenant[a]), len(byTenant[b])), cmp.Compare(a, b))
	})
	for _, tenant := range tenants {
		if own := byTenant[tenant]; len(own) > maxSelectorsPerTenant {
			bounded = append(bounded, paging.Selector{Tenant: tenant, Namespace: own[0].Namespace})
		} else {
			bounded = append(bounded, own...)
		}
	}
	return bounded
}

// purgeSelectors returns selectors that cover the namespaces that matched requested. They name no
// alias, because what a recorded purge selects must never change.
func purgeSelectors(requested paging.Selector, matches []*kvtierv1.NamespaceStatus) (selectors []paging.Selector) {
	for _, ns := range matches {
		selector := requested
		if requested.Model != "" && requested.Model != ns.GetModel() {
			selector.Tenant, selector.Model = ns.GetTenant(), ns.GetModel()
		}
		if !slices.Contains(selectors, selector) {
			selectors = append(selectors, selector)
		}
	}
	return selectors
}

// GetPurgeStatus returns every node's progress in carrying out a purge.
func (s *Service) GetPurgeStatus(
	ctx context.Context,
	req *kvtierv1.GetPurgeStatusRequest,
) (*kvtierv1.GetPurgeStatusResponse, error) {
	// Without the directory, the result would omit the nodes that are down and look complete.
	if err := s.awaitCaughtUp(ctx); err != nil {
		return nil, err
	}

	// Only a node that is current knows which purge is the latest.
	if node := s.Cluster.Node(); node != nil && req.GetGeneration() == 0 {
		ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
		defer cancel()
		if err := node.Directory().Barrier(ctx); err != nil {
			return nil, fmt.Errorf("this node is cut off or behind and may not know the latest purge; "+
				"ask another node: %w", err)
		}
	} else if reason := s.Cluster.WaitReason(); reason != "" {
		return nil, fmt.Errorf("%s: %w", reason, paging.ErrUnavailable)
	}

	list, local := s.Purges.Status()
	local.Node, local.Name = s.Identity.Node[:], s.Locator.Self().Name
	out := &kvtierv1.GetPurgeStatusResponse{Generation: list.Latest(), Nodes: []*kvtierv1.NodePurgeStatus{local}}

	get := func(ctx context.Context, peer kvtierv1.PeerServiceClient) (*kvtierv1.GetLocalPurgesResponse, error) {
		return peer.GetLocalPurges(ctx, &kvtierv1.GetLocalPurgesRequest{})
	}

	// A node that does not respond is listed with its error. This node may lag, so the result has
	// the highest generation that any node reports.
	for _, r := range callPeers(ctx, s, get) {
		status := cmp.Or(r.value.GetStatus(), &kvtierv1.NodePurgeStatus{})
		status.Node, status.Name = r.node.GetNode(), r.node.GetName()
		if r.err != nil {
			status.Error = r.err.Error()
		}
		out.Nodes = append(out.Nodes, status)
		out.Generation = max(out.GetGeneration(), status.GetGeneration())
	}

	out.Generation = cmp.Or(req.GetGeneration(), out.GetGeneration())
	for _, n := range out.Nodes {
		n.State = purgeState(n, out.GetGeneration())
	}

	slices.SortFunc(out.Nodes, func(a, b *kvtierv1.NodePurgeStatus) int {
		return cmp.Compare(a.GetName(), b.GetName())
	})
	return out, nil
}

// purgeState returns a node's progress with one purge. A node that has applied a later purge has also
// applied this one. A node that reports an error may not have, so it counts as pending.
func purgeState(n *kvtierv1.NodePurgeStatus, generation uint64) string {
	switch {
	case n.GetError() != "" || n.GetGeneration() < generation:
		return "pending"
	case n.GetErasing():
		return "erasing"
	case len(n.GetOfflineDisks()) > 0:
		return "incomplete"
	}
	return "done"
}

// LocalPurges returns the purges that this node has applied, and its progress.
func (s *Service) LocalPurges() *kvtierv1.GetLocalPurgesResponse {
	list, status := s.Purges.Status()
	return &kvtierv1.GetLocalPurgesResponse{Purges: dirstate.EncodePurges(list.WithoutStandalone()), Status: status}
}
