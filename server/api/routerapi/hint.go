package routerapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	"github.com/kvtier/kvtier/server/sessions"
)

// The hints of /hint.
const (
	hintReturnsSoon = "returns_soon"
	hintEnded       = "ended"
)

const (
	defaultHintSeconds = 60
	hintTimeout        = 10 * time.Second // for reaching the owner and, to close a session, a quorum
)

// sessionHint is the body of /hint.
type sessionHint struct {
	Session    string `json:"session"`
	Hint       string `json:"hint"`
	Tenant     string `json:"tenant_id"`
	TTLSeconds uint32 `json:"ttl_seconds"` // for hintReturnsSoon
}

// hintSession serves /hint, with which a router or an agent framework describes a session between its
// requests.
func (api *API) hintSession(ctx context.Context, c auth.Caller, h *sessionHint) (any, error) {
	tenant, err := resolveTenant(c, h.Tenant)
	if err != nil {
		return nil, err
	}

	ttl := time.Duration(cmp.Or(h.TTLSeconds, defaultHintSeconds)) * time.Second
	switch {
	case api.sessions == nil:
		return nil, fmt.Errorf("a standalone node has no sessions; start it with --bootstrap or --join: %w",
			paging.ErrIncompatible)
	case h.Hint != hintReturnsSoon && h.Hint != hintEnded:
		return nil, invalid("hint is %.40q, want %q or %q", h.Hint, hintReturnsSoon, hintEnded)
	case ttl > sessions.MaxPrefetchTTL:
		return nil, invalid("ttl_seconds is %d, at most %.0f", h.TTLSeconds, sessions.MaxPrefetchTTL.Seconds())
	}

	req := &kvtierv1.HintSessionRequest{
		Tenant:  tenant,
		Session: h.Session,
		Ended:   h.Hint == hintEnded,
		Ttl:     durationpb.New(ttl),
	}
	if c.Admin && h.Tenant != "" {
		req.Requester = c.String() // as for CloseSession, acting for a tenant is audited
	}

	ctx, cancel := context.WithTimeout(ctx, hintTimeout)
	defer cancel()
	resp, err := api.sessions.Hint(ctx, req)
	if errors.Is(err, paging.ErrMoved) {
		return nil, fmt.Errorf("the session has just migrated; try again: %w", paging.ErrUnavailable)
	} else if err != nil {
		return nil, err
	}
	return map[string]uint64{"blocks": resp.GetBlocks(), "affected_blocks": resp.GetAffectedBlocks()}, nil
}
