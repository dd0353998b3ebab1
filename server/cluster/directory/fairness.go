package directory

import (
	"context"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/internal/fairslots"
)

const (
	// maxTenantProposals leaves a quarter of the proposals for the cluster's own commands.
	maxTenantProposals = maxProposals * 3 / 4

	// While tenants compete, each has at most this many proposals in flight. Raft commits them in
	// one batch, so a command never queues behind more than a batch of any other tenant.
	contendedLimitOnNode   = 8
	contendedLimitOnLeader = 32
)

// tenantOf returns the tenant on whose behalf a command runs, or "" for the cluster's own.
func tenantOf(c *kvtierv1.DirectoryCommand) string {
	if session := c.GetSession(); session != nil {
		return dirstate.TenantOf(session.GetSession())
	}
	if put := c.GetPutNamespace(); put != nil {
		if ns, err := paging.DecodeNamespace(put.GetNamespace()); err == nil {
			return ns.Tenant
		}
	}
	return ""
}

// enterGate waits until the tenant may start another proposal, so that a busy tenant cannot delay the
// others. It returns paging.ErrUnavailable when ctx ends. The caller calls leave after the proposal.
func enterGate(ctx context.Context, gate *fairslots.Pool, tenant string) (leave func(), err error) {
	if tenant == "" {
		return func() {}, nil
	}
	if leave, err = gate.Acquire(ctx, tenant); err != nil {
		return nil, fmt.Errorf("tenant %q has too many directory changes pending: %w", tenant, paging.ErrUnavailable)
	}
	return leave, nil
}
