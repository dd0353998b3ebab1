package admin

import (
	"context"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

func encodeSelector(s paging.Selector) *kvtierv1.NamespaceSelector {
	m := &kvtierv1.NamespaceSelector{Tenant: s.Tenant, Model: s.Model}
	if s.Namespace != (paging.NamespaceID{}) {
		m.NamespaceId = s.Namespace[:]
	}
	return m
}

// Namespaces lists the selected namespaces of the cluster, by tenant and model.
func (c *Client) Namespaces(ctx context.Context, s paging.Selector) (*kvtierv1.ListNamespacesResponse, error) {
	return callUnary(ctx, c, "list namespaces", c.service.ListNamespaces,
		&kvtierv1.ListNamespacesRequest{Selector: encodeSelector(s)})
}

// Tenants lists the tenants that the connected node has configured or that have data, by name.
func (c *Client) Tenants(ctx context.Context) (*kvtierv1.ListTenantsResponse, error) {
	return callUnary(ctx, c, "list tenants", c.service.ListTenants, &kvtierv1.ListTenantsRequest{})
}

// Purge invalidates the pages of the selected namespaces on every node, and closes their sessions.
// The zero Selector purges everything. Purge returns once the purge is recorded. The returned
// generation identifies the purge; pass it to PurgeStatus to follow the progress. Purge returns
// paging.ErrNotFound if nothing matches and every node and disk is online.
func (c *Client) Purge(ctx context.Context, s paging.Selector) (generation uint64, err error) {
	resp, err := callUnary(ctx, c, "purge", c.service.Purge,
		&kvtierv1.PurgeRequest{Selector: encodeSelector(s), All: s == paging.Selector{}})
	return resp.GetGeneration(), err
}

// States of a purge on one node.
const (
	PurgePending    = "pending"    // the node may still serve purged pages
	PurgeErasing    = "erasing"    // purged pages are no longer served, but are still being removed
	PurgeIncomplete = "incomplete" // purged bytes may remain on disks that cannot be written
	PurgeDone       = "done"
)

// PurgeStatus returns the progress of the purge with the given generation, or of the latest for 0.
func (c *Client) PurgeStatus(ctx context.Context, generation uint64) (*kvtierv1.GetPurgeStatusResponse, error) {
	return callUnary(ctx, c, "purge status", c.service.GetPurgeStatus,
		&kvtierv1.GetPurgeStatusRequest{Generation: generation})
}
