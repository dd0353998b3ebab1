package rpc

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
)

const (
	engineToken   = "engine-token-of-a"
	operatorToken = "operator-token-of-b"
	readToken     = "read-only-token-of-b"
)

func testAccounts() *auth.Accounts {
	return auth.NewAccounts([]auth.Account{
		{Tenant: "a", UIDs: []uint32{1000}, Tokens: []auth.Token{{Secret: engineToken, Role: auth.RoleEngine}}},
		{
			Tenant: "b",
			UIDs:   []uint32{2000},
			Tokens: []auth.Token{
				{Secret: operatorToken, Role: auth.RoleOperator},
				{Secret: readToken, Role: auth.RoleReadOnly},
			},
		},
	}, 500)
}

// callContext returns the context of a call with the given connection identity and token.
func callContext(caller auth.Caller, token string) context.Context {
	ctx := peer.NewContext(context.Background(), &peer.Peer{AuthInfo: auth.Peer{Caller: caller}})
	if token != "" {
		ctx = metadata.NewIncomingContext(ctx, metadata.Pairs("authorization", token))
	}
	return ctx
}

func TestAuthorization(t *testing.T) {
	a := testAccounts()
	open := auth.NewAccounts(nil, 500)
	for _, c := range []struct {
		name     string
		accounts *auth.Accounts
		caller   auth.Caller
		token    string
		tenant   string // expected for a data call; empty if denied
		admin    bool
	}{
		{"uid of a", a, a.Local(1000, 1), "", "a", false},
		{"unknown uid", a, a.Local(3000, 1), "", "", false},
		{"root", a, a.Local(0, 1), "", "", true},
		{"socket owner", a, a.Local(500, 1), "", "", true},
		{"uid of a, token of b", a, a.Local(1000, 1), "Bearer " + operatorToken, "b", true},
		{"tcp without token", a, a.Anonymous(), "", "", false},
		{"tcp, engine", a, a.Anonymous(), "Bearer " + engineToken, "a", false},
		{"tcp, operator", a, a.Anonymous(), "Bearer " + operatorToken, "b", true},
		{"tcp, read-only", a, a.Anonymous(), "Bearer " + readToken, "", true},
		{"wrong token", a, a.Local(1000, 1), "Bearer " + engineToken + "x", "", false},
		{"no scheme", a, a.Local(1000, 1), engineToken, "", false},
		{"open, unix", open, open.Local(3000, 1), "", auth.DefaultTenant, false},
		{"open, tcp", open, open.Anonymous(), "", auth.DefaultTenant, false},
		{"open, some token", open, open.Anonymous(), "Bearer anything-at-all", auth.DefaultTenant, false},
	} {
		ctx := callContext(c.caller, c.token)
		got, err := c.accounts.RequireEngine(ctx)
		switch {
		case c.tenant == "" && !errors.Is(err, paging.ErrDenied):
			t.Errorf("%s: data call as %q, %v, want it denied", c.name, got.Tenant, err)
		case c.tenant != "" && (err != nil || got.Tenant != c.tenant):
			t.Errorf("%s: data call as %q, %v, want %q", c.name, got.Tenant, err, c.tenant)
		}
		if err := c.accounts.RequireAdmin(ctx, false); (err == nil) != c.admin {
			t.Errorf("%s: admin call: %v, want allowed %v", c.name, err, c.admin)
		}
	}

	if _, err := a.RequireEngine(context.Background()); !errors.Is(err, paging.ErrDenied) {
		t.Errorf("call without a peer: %v, want ErrDenied", err)
	}
}

// Every AdminService method must either be listed here as read-only or be denied to read-only
// callers.
func TestReadOnlyChangesNothing(t *testing.T) {
	reads := map[string]bool{
		"GetStatus":       true,
		"ListTiers":       true,
		"ListBlocks":      true,
		"GetBlock":        true,
		"ListAttachments": true,
		"ListNodes":       true,
		"Explain":         true,
		"SaveSnapshot":    true,
		"PlanRebalance":   true,
		"GetPlan":         true,
		"ListPlans":       true,
		"ListAudit":       true,
	}

	accounts := testAccounts()
	c := newInterceptor(1, accounts)
	var methods []string
	for _, m := range kvtierv1.AdminService_ServiceDesc.Methods {
		methods = append(methods, m.MethodName)
	}

	for _, s := range kvtierv1.AdminService_ServiceDesc.Streams {
		methods = append(methods, s.StreamName)
	}

	if len(methods) <= len(reads) {
		t.Fatalf("%d methods", len(methods))
	}

	for _, m := range methods {
		if err := c.authorize(callContext(accounts.Anonymous(), "Bearer "+readToken),
			adminPrefix+m); (err == nil) != reads[m] ||
			(err != nil && !errors.Is(err, paging.ErrDenied)) {
			t.Errorf("%s as read-only: %v", m, err)
		}
		if err := c.authorize(callContext(accounts.Anonymous(), "Bearer "+operatorToken), adminPrefix+m); err != nil {
			t.Errorf("%s for an operator: %v", m, err)
		}
	}
}

func TestCallsInFlightAreBounded(t *testing.T) {
	c := newInterceptor(2, auth.NewAccounts(nil, 0))
	for range 2 {
		if _, err := c.admit(t.Context(), c.inFlight, tooManyCalls); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := c.admit(t.Context(), c.inFlight, tooManyCalls); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("call over the limit: %v, want ErrUnavailable", err)
	}

	c.inFlight.Release("", 1)
	if _, err := c.admit(t.Context(), c.inFlight, tooManyCalls); err != nil {
		t.Errorf("after a release: %v", err)
	}
	if got := c.refused.Load(); got != 1 {
		t.Errorf("refused %d, want 1", got)
	}
}

func TestCallerString(t *testing.T) {
	for want, c := range map[string]auth.Caller{
		"uid 1000":                        {Local: true, UID: 1000, Admin: true, Tenant: auth.DefaultTenant, Role: auth.RoleEngine},
		"engine of tenant chat, uid 7":    {Local: true, UID: 7, Tenant: "chat", Role: auth.RoleEngine},
		"operator of tenant chat, uid 7":  {Local: true, UID: 7, Tenant: "chat", Role: auth.RoleOperator, Admin: true},
		"operator of tenant chat":         {Tenant: "chat", Role: auth.RoleOperator, Admin: true},
		"client on-call (operator)":       {Name: "on-call", Role: auth.RoleOperator, Admin: true},
		"node gpu-7":                      {Node: "gpu-7"},
		"token ci (operator of tenant x)": {Token: "ci", Role: auth.RoleOperator, Tenant: "x", Admin: true, Local: true},
	} {
		if got := c.String(); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

// fakeStream is a server stream with only a context.
type fakeStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s fakeStream) Context() context.Context { return s.ctx }

// One tenant cannot use up all session watches, and watches do not count as calls in flight.
func TestWatchesAreLimitedPerTenant(t *testing.T) {
	c := newInterceptor(2,
		auth.NewAccounts([]auth.Account{{Tenant: "a", Tokens: []auth.Token{{Secret: engineToken}}}, {Tenant: "b"}}, 0))
	watch := &grpc.StreamServerInfo{FullMethod: "/kvtier.v1.SessionsService/WatchSessions"}
	mine := fakeStream{ctx: callContext(c.accounts.Anonymous(), "Bearer "+engineToken)}
	others := int64(0)
	var open func() error
	open = func() error {
		return c.stream(nil, mine, watch, func(any, grpc.ServerStream) error {
			others = c.watches.Available("b")
			if c.watches.Available("a") > 0 {
				return open()
			}
			return nil
		})
	}

	if err := open(); err != nil || others < maxWatches/8 {
		t.Errorf("%v; %d are left for the other tenant", err, others)
	}
	if c.watches.Used() != 0 || c.inFlight.Used() != 0 {
		t.Errorf("%d watches and %d calls are left", c.watches.Used(), c.inFlight.Used())
	}
}
