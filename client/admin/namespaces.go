package admin

import (
	"context"
	"encoding/hex"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// StorageUsage is a total over all nodes. A block on two nodes counts twice.
type StorageUsage struct {
	Blocks    uint64 `json:"blocks"`
	HBMBytes  uint64 `json:"hbm_bytes"`
	RAMBytes  uint64 `json:"ram_bytes"`
	NVMeBytes uint64 `json:"nvme_bytes"`
	Sessions  uint64 `json:"sessions"`
}

func decodeUsage(u *kvtierv1.StorageUsage) StorageUsage {
	return StorageUsage{
		Blocks:    u.GetBlocks(),
		HBMBytes:  u.GetHbmBytes(),
		RAMBytes:  u.GetRamBytes(),
		NVMeBytes: u.GetNvmeBytes(),
		Sessions:  u.GetSessions(),
	}
}

// NamespaceStatus describes one namespace.
type NamespaceStatus struct {
	Namespace   string `json:"namespace"` // id, hex
	Tenant      string `json:"tenant"`
	Model       string `json:"model"`
	BlockTokens uint32 `json:"block_tokens"`
	BlockBytes  uint64 `json:"block_bytes"`
	StorageUsage
}

// NamespaceList is the result of Namespaces.
type NamespaceList struct {
	Namespaces       []NamespaceStatus `json:"namespaces"`
	UnreachableNodes []string          `json:"unreachable_nodes"` // nodes whose usage is not included
	Truncated        bool              `json:"truncated"`         // the smallest namespaces are left out
}

func encodeSelector(s paging.Selector) *kvtierv1.NamespaceSelector {
	m := &kvtierv1.NamespaceSelector{Tenant: s.Tenant, Model: s.Model}
	if s.Namespace != (paging.NamespaceID{}) {
		m.NamespaceId = s.Namespace[:]
	}
	return m
}

// Namespaces lists the selected namespaces of the cluster, by tenant and model.
func (c *Client) Namespaces(ctx context.Context, s paging.Selector) (*NamespaceList, error) {
	resp, err := callUnary(ctx, c, "list namespaces", c.service.ListNamespaces,
		&kvtierv1.ListNamespacesRequest{Selector: encodeSelector(s)})
	if err != nil {
		return nil, err
	}

	list := &NamespaceList{
		Namespaces:       []NamespaceStatus{},
		UnreachableNodes: append([]string{}, resp.GetUnreachableNodes()...),
		Truncated:        resp.GetTruncated(),
	}
	for _, ns := range resp.GetNamespaces() {
		list.Namespaces = append(list.Namespaces, NamespaceStatus{
			Namespace:    hex.EncodeToString(ns.GetNamespaceId()),
			Tenant:       ns.GetTenant(),
			Model:        ns.GetModel(),
			BlockTokens:  ns.GetBlockTokens(),
			BlockBytes:   ns.GetBlockBytes(),
			StorageUsage: decodeUsage(ns.GetUsage()),
		})
	}
	return list, nil
}

// TenantStatus describes one tenant. Quotas are those of the connected node, and 0 if there is none.
type TenantStatus struct {
	Name       string `json:"name"`
	Configured bool   `json:"configured"` // false for a tenant that only has leftover data
	StorageUsage
	HBMQuotaBytes  uint64 `json:"hbm_quota_bytes"` // per device
	RAMQuotaBytes  uint64 `json:"ram_quota_bytes"`
	NVMeQuotaBytes uint64 `json:"nvme_quota_bytes"`
}

// TenantList is the result of Tenants.
type TenantList struct {
	Tenants          []TenantStatus `json:"tenants"`
	UnreachableNodes []string       `json:"unreachable_nodes"` // nodes whose usage is not included
}

// Tenants lists the tenants that the connected node has configured or that have data, by name.
func (c *Client) Tenants(ctx context.Context) (*TenantList, error) {
	resp, err := callUnary(ctx, c, "list tenants", c.service.ListTenants, &kvtierv1.ListTenantsRequest{})
	if err != nil {
		return nil, err
	}

	list := &TenantList{Tenants: []TenantStatus{}, UnreachableNodes: append([]string{}, resp.GetUnreachableNodes()...)}
	for _, t := range resp.GetTenants() {
		list.Tenants = append(list.Tenants, TenantStatus{
			Name:           t.GetName(),
			Configured:     t.GetConfigured(),
			StorageUsage:   decodeUsage(t.GetUsage()),
			HBMQuotaBytes:  t.GetHbmQuotaBytes(),
			RAMQuotaBytes:  t.GetRamQuotaBytes(),
			NVMeQuotaBytes: t.GetNvmeQuotaBytes(),
		})
	}
	return list, nil
}

// Purge invalidates the pages of the selected namespaces on every node, and closes their sessions.
// The zero Selector purges everything. Purge returns once the purge is recorded. The returned
// generation identifies the purge; pass it to PurgeStatus to follow the progress. Purge returns
// paging.ErrNotFound if nothing matches.
func (c *Client) Purge(ctx context.Context, s paging.Selector) (generation uint64, err error) {
	resp, err := callUnary(ctx, c, "purge", c.service.Purge,
		&kvtierv1.PurgeRequest{Selector: encodeSelector(s), All: s == paging.Selector{}})
	return resp.GetGeneration(), err
}

// States of a purge on one node.
const (
	PurgePending = "pending" // the node may still serve purged pages
	PurgeErasing = "erasing" // purged pages are no longer served, but are still being removed
	PurgeDone    = "done"
)

// NodePurgeStatus is the progress of a purge on one node.
type NodePurgeStatus struct {
	Node         string   `json:"node"` // id, hex
	Name         string   `json:"name"`
	State        string   `json:"state"`
	OfflineDisks []string `json:"offline_disks"` // erased once they are back in service
	Error        string   `json:"error"`         // the failure, if any, that keeps the node pending
}

// PurgeStatus is the progress of a purge.
type PurgeStatus struct {
	Generation uint64            `json:"generation"` // 0 if there has been no purge
	Nodes      []NodePurgeStatus `json:"nodes"`
}

// PurgeStatus returns the progress of the purge with the given generation, or of the latest for 0.
func (c *Client) PurgeStatus(ctx context.Context, generation uint64) (*PurgeStatus, error) {
	resp, err := callUnary(ctx, c, "purge status", c.service.GetPurgeStatus, &kvtierv1.GetPurgeStatusRequest{})
	if err != nil {
		return nil, err
	}
	if generation == 0 {
		generation = resp.GetGeneration()
	}

	status := &PurgeStatus{Generation: generation}
	for _, n := range resp.GetNodes() {
		// A node that has applied a later purge has also applied this one. A node that reports an
		// error may not have, so it counts as pending.
		state := PurgeDone
		if n.GetError() != "" || n.GetGeneration() < generation {
			state = PurgePending
		} else if n.GetErasing() {
			state = PurgeErasing
		}

		status.Nodes = append(status.Nodes, NodePurgeStatus{
			Node:         hex.EncodeToString(n.GetNode()),
			Name:         n.GetName(),
			State:        state,
			OfflineDisks: append([]string{}, n.GetOfflineDisks()...),
			Error:        n.GetError(),
		})
	}
	return status, nil
}
