package rpc

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/auth"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// TestRulesMatchTheMethods checks that every registered method has a rule, and every rule a method.
func TestRulesMatchTheMethods(t *testing.T) {
	unused := maps.Clone(rules)
	for service, info := range newTestNode(t).server.grpc.GetServiceInfo() {
		for _, m := range info.Methods {
			name := "/" + service + "/" + m.Name
			if rules[name].permission == 0 {
				t.Errorf("%s has no entry in rules", name)
			}
			delete(unused, name)
		}
	}
	if len(unused) > 0 {
		t.Errorf("rules for methods that do not exist: %v", slices.Collect(maps.Keys(unused)))
	}
}

// Engines always act for their own tenant and administrators for the one they name. The audit
// identity comes from authentication, and an engine's routine calls are not audited.
func TestBindSessionRequest(t *testing.T) {
	engine := auth.Caller{Tenant: "a", Role: auth.RoleEngine}
	operator := auth.Caller{Tenant: "b", Role: auth.RoleOperator, Admin: true}
	readOnly := auth.Caller{Tenant: "b", Role: auth.RoleReadOnly, Admin: true}
	root := auth.Caller{Local: true, Admin: true}

	const audited, notAudited = true, false
	for i, c := range []struct {
		caller        auth.Caller
		request       sessionRequest
		requestTenant string // the tenant in the request
		wantTenant    string // the tenant that the call must act for
		audited       bool   // the requester must be set
		err           error
	}{
		{engine, &kvtierv1.OpenSessionRequest{}, "", "a", audited, nil},
		{engine, &kvtierv1.OpenSessionRequest{}, "b", "a", audited, nil},
		{engine, &kvtierv1.ListSessionsRequest{}, "", "a", notAudited, nil},
		{engine, &kvtierv1.CloseSessionRequest{}, "b", "a", notAudited, nil},
		{engine, &kvtierv1.CloseSessionRequest{Forced: true}, "", "a", audited, nil},
		{operator, &kvtierv1.GetSessionRequest{}, "", "b", notAudited, nil},
		{operator, &kvtierv1.ListSessionsRequest{}, "", "", notAudited, nil},
		{operator, &kvtierv1.CancelMigrationRequest{}, "a", "a", audited, nil},
		{operator, &kvtierv1.CloseSessionRequest{}, "a", "a", audited, nil},
		{operator, &kvtierv1.GetSessionRequest{}, "a/b", "", notAudited, paging.ErrInvalid},
		{operator, &kvtierv1.GetSessionRequest{}, strings.Repeat("a", 1<<16), "", notAudited, paging.ErrInvalid},
		{readOnly, &kvtierv1.MigrateSessionRequest{DryRun: true}, "a", "a", audited, nil},
		{readOnly, &kvtierv1.MigrateSessionRequest{}, "a", "", notAudited, paging.ErrDenied},
		{root, &kvtierv1.GetSessionRequest{}, "", "", notAudited, paging.ErrInvalid},
		{root, &kvtierv1.ListSessionsRequest{}, "", "", notAudited, nil},
		{root, &kvtierv1.CloseSessionRequest{}, "a", "a", audited, nil},
	} {
		setField(c.request, "tenant", c.requestTenant)
		setField(c.request, "requester", "forged")
		if err := bindSessionRequest(c.caller, c.request); cmp.Or(err, c.err) != nil {
			if !errors.Is(err, c.err) {
				t.Errorf("case %d: %v, want %v", i, err, c.err)
			}
			continue
		}

		requester, want := "", ""
		if r, ok := c.request.(interface{ GetRequester() string }); ok {
			requester = r.GetRequester()
		}
		if c.audited {
			want = c.caller.String()
		}
		if c.audited && !c.caller.Admin {
			want = dirstate.EnginePrefix + want
		}
		if c.request.GetTenant() != c.wantTenant || requester != want {
			t.Errorf("case %d: got tenant %q and requester %q, want %q and %q",
				i, c.request.GetTenant(), requester, c.wantTenant, want)
		}
	}
}
