package auth

import (
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
)

const (
	engineToken   = "engine-token-of-a"
	operatorToken = "operator-token-of-b"
	readToken     = "read-only-token-of-b"
)

// testAccounts returns tenant a with an engine token, and tenant b with an operator and a read-only
// token. UID 500 owns the socket.
func testAccounts() *Accounts {
	return NewAccounts([]Account{
		{Tenant: "a", UIDs: []uint32{1000}, Tokens: []Token{{Secret: engineToken, Role: RoleEngine}}},
		{
			Tenant: "b",
			UIDs:   []uint32{2000},
			Tokens: []Token{
				{Secret: operatorToken, Role: RoleOperator},
				{Secret: readToken, Role: RoleReadOnly},
			},
		},
	}, 500)
}

// Each combination of UID, certificate and token gives the expected tenant and admin rights.
func TestAuthenticate(t *testing.T) {
	twoTenants := testAccounts()
	noTenants := NewAccounts(nil, 500)
	local := func(uid uint32) Credentials { return Credentials{Local: true, UID: uid} }
	engineOf := func(tenant string) Credentials {
		return Credentials{Identity: Identity{Kind: Client, Name: "e", Role: RoleNameEngine, Tenant: tenant}}
	}

	for _, tc := range []struct {
		name     string
		accounts *Accounts
		creds    Credentials
		header   string
		tenant   string // expected for page access; empty if denied
		admin    bool   // whether admin calls are expected to be allowed
	}{
		{"uid of tenant a", twoTenants, local(1000), "", "a", false},
		{"unknown uid", twoTenants, local(3000), "", "", false},
		{"root", twoTenants, local(0), "", "", true},
		{"socket owner", twoTenants, local(500), "", "", true},
		{"root, engine token", twoTenants, local(0), "Bearer " + engineToken, "a", false},
		{"uid of tenant a, token of tenant b", twoTenants, local(1000), "Bearer " + operatorToken, "b", true},
		{"tcp without token", twoTenants, Credentials{}, "", "", false},
		{"tcp, engine", twoTenants, Credentials{}, "Bearer " + engineToken, "a", false},
		{"tcp, operator", twoTenants, Credentials{}, "Bearer " + operatorToken, "b", true},
		{"tcp, read-only", twoTenants, Credentials{}, "Bearer " + readToken, "", true},
		{"certificate", twoTenants, engineOf("b"), "", "b", false},
		{"certificate of an unknown tenant", twoTenants, engineOf("c"), "", "", false},
		{"wrong token", twoTenants, local(0), "Bearer " + engineToken + "x", "", false},
		{"token without the Bearer prefix", twoTenants, local(1000), engineToken, "", false},
		{"no tenants, unix", noTenants, local(3000), "", DefaultTenant, false},
		{"no tenants, tcp", noTenants, Credentials{}, "", DefaultTenant, false},
		{"no tenants, arbitrary token", noTenants, Credentials{}, "Bearer anything-at-all", DefaultTenant, false},
	} {
		tc.creds.Authorization = tc.header
		got, _ := tc.accounts.Authenticate(tc.creds) // on error the caller must have no rights
		switch err := got.Check(UsePages); {
		case tc.tenant == "" && !errors.Is(err, paging.ErrDenied):
			t.Errorf("%s: page access as %q, %v, want it denied", tc.name, got.Tenant, err)
		case tc.tenant != "" && (err != nil || got.Tenant != tc.tenant):
			t.Errorf("%s: page access as %q, %v, want %q", tc.name, got.Tenant, err, tc.tenant)
		}
		if err := got.Check(ReadAdmin); (err == nil) != tc.admin {
			t.Errorf("%s: admin call: %v, want allowed %v", tc.name, err, tc.admin)
		}
		if got.Check(0) == nil {
			t.Errorf("%s: the zero Permission was granted, want it denied", tc.name)
		}
	}
}

func TestCallerString(t *testing.T) {
	for want, c := range map[string]Caller{
		"uid 1000": {
			Local: true, UID: 1000, Admin: true, Tenant: DefaultTenant, Role: RoleEngine,
		},
		"engine of tenant chat, uid 7":    {Local: true, UID: 7, Tenant: "chat", Role: RoleEngine},
		"operator of tenant chat, uid 7":  {Local: true, UID: 7, Tenant: "chat", Role: RoleOperator, Admin: true},
		"operator of tenant chat":         {Tenant: "chat", Role: RoleOperator, Admin: true},
		"client on-call (operator)":       {Name: "on-call", Role: RoleOperator, Admin: true},
		"node gpu-7":                      {Node: "gpu-7"},
		"token ci (operator of tenant x)": {Token: "ci", Role: RoleOperator, Tenant: "x", Admin: true, Local: true},
	} {
		if got := c.String(); got != want {
			t.Errorf("String() = %q, want %q", got, want)
		}
	}
}

// Every denial is counted. The log gets one line per caller and interval, for admin calls only.
func TestDenialsAreCountedAndRateLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		d := NewDenials(slog.New(slog.NewTextHandler(&log, nil)))
		for range 1000 {
			d.Record(Caller{}, "10.0.0.1", "DrainNode", WriteAdmin, paging.ErrDenied)
		}
		d.Record(Caller{}, "10.0.0.1", "Fetch", UsePages, paging.ErrDenied)
		d.Record(Caller{Tenant: "a", Role: RoleEngine}, "uid 7", "GetStatus", ReadAdmin, paging.ErrDenied)
		time.Sleep(denialLogInterval)
		d.Record(Caller{}, "10.0.0.1", "DrainNode", WriteAdmin, paging.ErrDenied)

		lines := strings.Split(strings.TrimSpace(log.String()), "\n")
		if len(lines) != 3 || !strings.Contains(lines[1], "tenant a") || !strings.Contains(lines[2], "suppressed=999") {
			t.Errorf("want 3 log lines, the last with 999 suppressed; got:\n%s", &log)
		}
		if all, admin := d.Counts(); all != 1003 || admin != 1002 {
			t.Errorf("got %d denials, %d administrative; want 1003 and 1002", all, admin)
		}
	})
}

// Update recomputes the tenants' shares and keeps counting the permits in use.
func TestLimiterFollowsUpdate(t *testing.T) {
	a := accountsWithTenants("a")
	l := a.NewLimiter(120)
	if err := l.TryAcquire("a", 30); err != nil {
		t.Fatal(err)
	}

	a.Update([]Account{{Tenant: "a"}, {Tenant: "b"}, {Tenant: "c"}})
	if got := l.Available("a"); got != 50 {
		t.Errorf("tenant a has %d available, want 50 (two new tenants reserve 20 each)", got)
	}
	a.Update([]Account{{Tenant: "b"}, {Tenant: "c"}})
	l.Release("a", 30)
	if got := l.Available("b"); got != 90 || l.Used() != 0 {
		t.Errorf("tenant b has %d available with %d in use, want 90 and 0", got, l.Used())
	}

	// Even a small limit leaves each tenant a permit.
	small := a.NewLimiter(1)
	if err := errors.Join(small.TryAcquire("b", small.Available("b")), small.TryAcquire("c", 1)); err != nil {
		t.Error(err)
	}
}
