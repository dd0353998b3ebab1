package rpc

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

func TestSessionRangeTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		callCtx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		for timeout, want := range map[time.Duration]time.Duration{0: time.Minute, 10 * time.Millisecond: minRangeTimeout, 3 * time.Second: 3 * time.Second} {
			ctx, cancel := chainFields{timeout: durationpb.New(timeout)}.rangeContext(callCtx)
			if deadline, _ := ctx.Deadline(); time.Until(deadline) != want {
				t.Errorf("page timeout %v: range timeout is %v, want %v", timeout, time.Until(deadline), want)
			}
			cancel()
		}
	})
}

// authorizedCall records a request as it would reach the session manager.
type authorizedCall struct {
	called    bool
	tenant    string
	requester string
}

// invoke calls a handler of a standalone node, which returns errStandalone once it has authorized
// and rewritten the request.
func invoke[Req interface{ GetTenant() string }, Resp any](
	ctx context.Context,
	got *authorizedCall,
	handler func(context.Context, Req) (Resp, error),
	req Req,
) error {
	if _, err := handler(ctx, req); !errors.Is(err, errStandalone) {
		return err
	}
	*got = authorizedCall{called: true, tenant: req.GetTenant()}
	if audited, ok := any(req).(interface{ GetRequester() string }); ok {
		got.requester = audited.GetRequester()
	}
	return nil
}

// Engines always act for their own tenant, operators for the tenant they name, and read-only callers
// cannot modify anything.
func TestSessionAuthorization(t *testing.T) {
	a := testAccounts()
	engine := callContext(a.Anonymous(), "Bearer "+engineToken)
	operator := callContext(a.Anonymous(), "Bearer "+operatorToken)
	reader := callContext(a.Anonymous(), "Bearer "+readToken)
	root := callContext(a.Local(0, 1), "")
	anonymous := callContext(a.Anonymous(), "")
	node := callContext(auth.Caller{Node: "n1"}, "")
	f := &authorizedCall{}
	s := &sessionsService{accounts: a}
	reads := map[string]func(context.Context, string) error{
		"get": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.GetSession, &kvtierv1.GetSessionRequest{Tenant: tenant})
		},
	}

	lists := map[string]func(context.Context, string) error{
		"list": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.ListSessions, &kvtierv1.ListSessionsRequest{Tenant: tenant})
		},
	}

	writes := map[string]func(context.Context, string) error{
		"open": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.OpenSession, &kvtierv1.OpenSessionRequest{Tenant: tenant})
		},
		"append": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.AppendSession, &kvtierv1.AppendSessionRequest{Tenant: tenant})
		},
		"share": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.ShareSession, &kvtierv1.ShareSessionRequest{Tenant: tenant})
		},
		"retain": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.RetainSession, &kvtierv1.RetainSessionRequest{Tenant: tenant})
		},
		"close": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.CloseSession, &kvtierv1.CloseSessionRequest{Tenant: tenant})
		},
		"cancel": func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.CancelMigration, &kvtierv1.CancelMigrationRequest{Tenant: tenant})
		},
	}

	const all = "(all)"
	for _, c := range []struct {
		name                 string
		ctx                  context.Context
		named                string
		reads, lists, writes string // expected tenant; empty if denied
		reason               error
	}{
		{"engine", engine, "", "a", "a", "a", nil},
		{"engine, names another", engine, "b", "a", "a", "a", nil},
		{"operator", operator, "", "b", all, "b", nil},
		{"operator, names another", operator, "a", "a", "a", "a", nil},
		{"reader", reader, "a", "a", "a", "", paging.ErrDenied},
		{"root of no tenant", root, "", "", all, "", paging.ErrInvalid},
		{"root, names one", root, "a", "a", "a", "a", nil},
		{"anonymous", anonymous, "a", "", "", "", paging.ErrDenied},
		{"node", node, "a", "", "", "", paging.ErrDenied},
	} {
		for _, group := range []struct {
			calls map[string]func(context.Context, string) error
			want  string
		}{{reads, c.reads}, {lists, c.lists}, {writes, c.writes}} {
			for verb, do := range group.calls {
				*f = authorizedCall{}
				err := do(c.ctx, c.named)
				got := f.tenant
				if f.called && got == "" {
					got = all
				}
				if got != group.want {
					t.Errorf("%s: %s acts for %q, want %q (%v)", c.name, verb, got, group.want, err)
				}

				if group.want == "" && !errors.Is(err, c.reason) {
					t.Errorf("%s: %s: %v, want %v", c.name, verb, err, c.reason)
				}
			}
		}
	}
}

// The audit identity comes from authentication, never from the request. An engine's routine calls
// are not audited.
func TestSessionAuditIdentity(t *testing.T) {
	a := testAccounts()
	engine := callContext(a.Anonymous(), "Bearer "+engineToken)
	operator := callContext(a.Anonymous(), "Bearer "+operatorToken)
	root := callContext(a.Local(0, 1), "")
	f := &authorizedCall{}
	s := &sessionsService{accounts: a}
	const forged = "forged"
	open := func(ctx context.Context, tenant string) error {
		return invoke(ctx, f, s.OpenSession, &kvtierv1.OpenSessionRequest{Tenant: tenant, Requester: forged})
	}

	cancel := func(ctx context.Context, tenant string) error {
		return invoke(ctx, f, s.CancelMigration, &kvtierv1.CancelMigrationRequest{Tenant: tenant, Requester: forged})
	}

	retain := func(ctx context.Context, tenant string) error {
		return invoke(ctx, f, s.RetainSession, &kvtierv1.RetainSessionRequest{Tenant: tenant, Requester: forged})
	}

	ends := func(forced bool) func(context.Context, string) error {
		return func(ctx context.Context, tenant string) error {
			return invoke(ctx, f, s.CloseSession,
				&kvtierv1.CloseSessionRequest{Tenant: tenant, Forced: forced, Requester: forged})
		}
	}

	for _, c := range []struct {
		what   string
		ctx    context.Context
		tenant string
		do     func(context.Context, string) error
		want   string
	}{
		{"open", engine, "", open, "engine of tenant a"},
		{"cancel", operator, "a", cancel, "operator of tenant b"},
		{"retain", engine, "b", retain, ""},
		{"retain", operator, "a", retain, "operator of tenant b"},
		{"end", engine, "", ends(false), ""},
		{"end, names a tenant", engine, "b", ends(false), ""},
		{"end by force", engine, "", ends(true), "engine of tenant a"},
		{"end of another tenant's", operator, "a", ends(false), "operator of tenant b"},
		{"end by force", operator, "", ends(true), "operator of tenant b"},
		{"end by root", root, "a", ends(false), "uid 0"},
	} {
		*f = authorizedCall{}
		if err := c.do(c.ctx, c.tenant); err != nil || f.requester != c.want {
			t.Errorf("%s by %q: %v; want %q", c.what, f.requester, err, c.want)
		}
	}
}
