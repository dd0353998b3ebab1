package directory

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

const (
	// maxTenantProposals leaves a quarter of the proposals for the cluster's own commands.
	maxTenantProposals = maxProposals * 3 / 4

	// While tenants compete, each has at most this many proposals in flight. Raft commits them in
	// one batch, so a command never queues behind more than a batch of any other tenant.
	contendedLimitOnNode   = 8
	contendedLimitOnLeader = 32

	// A tenant counts as competing for this long after its last proposal.
	tenantIdleTimeout = 10 * time.Second
)

// proposalGate limits each tenant's concurrent proposals, so that a busy tenant cannot delay the
// others. While only one tenant is active, it may use all of maxTenantProposals. It is safe for
// concurrent use.
type proposalGate struct {
	contendedLimit int // proposals per tenant while several tenants are active

	mu        sync.Mutex
	tenants   map[string]*tenantProposals
	nextSweep time.Time
}

// tenantProposals holds one tenant's running and waiting proposals.
type tenantProposals struct {
	inFlight int
	waiters  []chan struct{} // first in, first out; closed on admission
	lastUsed time.Time
}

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

// enter waits until the tenant may start another proposal, or returns paging.ErrUnavailable when
// ctx ends. The caller calls leave after the proposal.
func (g *proposalGate) enter(ctx context.Context, tenant string) (leave func(), err error) {
	if tenant == "" {
		return func() {}, nil
	}

	// Always join the queue, so that a new proposal cannot overtake those that are waiting.
	admitted := make(chan struct{})
	g.mu.Lock()
	t := g.tenantLocked(tenant, time.Now())
	t.waiters = append(t.waiters, admitted)
	g.admitLocked(t)
	g.mu.Unlock()

	leave = func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		t.inFlight--
		g.admitLocked(t)
	}

	select {
	case <-admitted:
		return leave, nil
	case <-ctx.Done():
	}

	// ctx has ended, but admitLocked may have admitted this waiter in the meantime. The proposal
	// then counts as in flight, and the caller must call leave.
	g.mu.Lock()
	defer g.mu.Unlock()

	i := slices.Index(t.waiters, admitted)
	if i < 0 {
		return leave, nil // admitted just in time
	}
	t.waiters = slices.Delete(t.waiters, i, i+1)
	return nil, fmt.Errorf("tenant %q has too many directory changes pending: %w", tenant, paging.ErrUnavailable)
}

// tenantLocked returns a tenant's entry and marks it as active. At most once a second, it also
// removes idle tenants.
func (g *proposalGate) tenantLocked(name string, now time.Time) *tenantProposals {
	if now.After(g.nextSweep) {
		g.nextSweep = now.Add(time.Second)
		for name, t := range g.tenants {
			if t.inFlight == 0 && now.Sub(t.lastUsed) > tenantIdleTimeout {
				delete(g.tenants, name)
			}
		}
	}

	if g.tenants == nil {
		g.tenants = map[string]*tenantProposals{}
	}
	if g.tenants[name] == nil {
		g.tenants[name] = new(tenantProposals)
	}
	g.tenants[name].lastUsed = now
	return g.tenants[name]
}

// admitLocked admits a tenant's waiters in order, up to its current limit.
func (g *proposalGate) admitLocked(t *tenantProposals) {
	// With several active tenants, each gets an equal share, capped at contendedLimit.
	limit := maxTenantProposals
	if n := len(g.tenants); n > 1 {
		limit = max(1, min(g.contendedLimit, maxTenantProposals/n))
	}

	for len(t.waiters) > 0 && t.inFlight < limit {
		close(t.waiters[0])
		t.waiters = t.waiters[1:]
		t.inFlight++
	}
}
