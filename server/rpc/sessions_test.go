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
)

// fakeSessions notes for which tenant it was called.
type fakeSessions struct {
	asker string
	Sessions
	tenant string
	called bool
}

// clusterNode is a node whose cluster has those sessions.
type clusterNode struct {
	Node
	sessions *fakeSessions
}

func (n clusterNode) Sessions() (Sessions, error) { return n.sessions, nil }

func note[A any](f *fakeSessions, tenant string) (*A, error) {
	f.tenant, f.called = tenant, true
	return nil, nil
}

func (f *fakeSessions) Open(_ context.Context, r *kvtierv1.OpenSessionRequest) (*kvtierv1.OpenSessionResponse, error) {
	f.asker = r.GetAsker()
	return note[kvtierv1.OpenSessionResponse](f, r.GetTenant())
}

func (f *fakeSessions) Append(_ context.Context, r *kvtierv1.AppendSessionRequest) (*kvtierv1.AppendSessionResponse, error) {
	return note[kvtierv1.AppendSessionResponse](f, r.GetTenant())
}

func (f *fakeSessions) Get(_ context.Context, r *kvtierv1.GetSessionRequest) (*kvtierv1.GetSessionResponse, error) {
	return note[kvtierv1.GetSessionResponse](f, r.GetTenant())
}

func (f *fakeSessions) List(_ context.Context, r *kvtierv1.ListSessionsRequest) (*kvtierv1.ListSessionsResponse, error) {
	return note[kvtierv1.ListSessionsResponse](f, r.GetTenant())
}

func (f *fakeSessions) Share(_ context.Context, r *kvtierv1.ShareSessionRequest) (*kvtierv1.ShareSessionResponse, error) {
	return note[kvtierv1.ShareSessionResponse](f, r.GetTenant())
}

func (f *fakeSessions) Retain(_ context.Context, r *kvtierv1.RetainSessionRequest) (*kvtierv1.RetainSessionResponse, error) {
	f.asker = r.GetAsker()
	return note[kvtierv1.RetainSessionResponse](f, r.GetTenant())
}

func (f *fakeSessions) CloseSession(_ context.Context, r *kvtierv1.CloseSessionRequest) (*kvtierv1.CloseSessionResponse, error) {
	f.asker = r.GetAsker()
	return note[kvtierv1.CloseSessionResponse](f, r.GetTenant())
}

func (f *fakeSessions) CancelMigration(_ context.Context, r *kvtierv1.CancelMigrationRequest) (*kvtierv1.CancelMigrationResponse, error) {
	f.asker = r.GetAsker()
	return note[kvtierv1.CancelMigrationResponse](f, r.GetTenant())
}

// Names finds none before the caller's time is over.
func (f *fakeSessions) Names(ctx context.Context, _, _ string, _, _ uint64) (ns paging.NamespaceID, _ []paging.BlockHash, err error) {
	<-ctx.Done()
	return ns, nil, paging.ErrExpired
}

// The names of a range may take as long as the pages, and a second in any case.
func TestTimeForTheNamesOfARange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for timeout, want := range map[time.Duration]time.Duration{0: time.Minute, 10 * time.Millisecond: namesLeast, 3 * time.Second: 3 * time.Second} {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			began := time.Now()
			err := fill(ctx, clusterNode{sessions: &fakeSessions{}}, "a", &kvtierv1.SessionRange{}, chainFields{names: new([]byte), timeout: durationpb.New(timeout)})
			if took := time.Since(began); !errors.Is(err, paging.ErrExpired) || took != want {
				t.Errorf("%v: %v after %v, want %v", timeout, err, took, want)
			}
			cancel()
		}
	})
}

// Who may do what with whose sessions: engines with their tenant's, whatever they name;
// operators with those that they name; who only reads changes nothing.
func TestWhoseSessions(t *testing.T) {
	a := testAccounts()
	engine, operator, reader := call(a.remote(), "Bearer "+engineToken), call(a.remote(), "Bearer "+operatorToken), call(a.remote(), "Bearer "+readToken)
	root, nobody := call(a.local(0, 1), ""), call(a.remote(), "")
	node := call(Caller{Node: "n1"}, "")
	f := &fakeSessions{}
	s := &sessionsService{accounts: a, node: clusterNode{sessions: f}}
	reads := map[string]func(context.Context, string) error{
		"get": func(ctx context.Context, tenant string) error {
			_, err := s.GetSession(ctx, &kvtierv1.GetSessionRequest{Tenant: tenant})
			return err
		},
	}
	lists := map[string]func(context.Context, string) error{
		"list": func(ctx context.Context, tenant string) error {
			_, err := s.ListSessions(ctx, &kvtierv1.ListSessionsRequest{Tenant: tenant})
			return err
		},
	}
	writes := map[string]func(context.Context, string) error{
		"open": func(ctx context.Context, tenant string) error {
			_, err := s.OpenSession(ctx, &kvtierv1.OpenSessionRequest{Tenant: tenant})
			return err
		},
		"append": func(ctx context.Context, tenant string) error {
			_, err := s.AppendSession(ctx, &kvtierv1.AppendSessionRequest{Tenant: tenant})
			return err
		},
		"share": func(ctx context.Context, tenant string) error {
			_, err := s.ShareSession(ctx, &kvtierv1.ShareSessionRequest{Tenant: tenant})
			return err
		},
		"retain": func(ctx context.Context, tenant string) error {
			_, err := s.RetainSession(ctx, &kvtierv1.RetainSessionRequest{Tenant: tenant})
			return err
		},
		"close": func(ctx context.Context, tenant string) error {
			_, err := s.CloseSession(ctx, &kvtierv1.CloseSessionRequest{Tenant: tenant})
			return err
		},
		"cancel": func(ctx context.Context, tenant string) error {
			_, err := s.CancelMigration(ctx, &kvtierv1.CancelMigrationRequest{Tenant: tenant})
			return err
		},
	}
	const all = "(all)"
	for _, c := range []struct {
		name                 string
		ctx                  context.Context
		named                string
		reads, lists, writes string // tenant that is acted for; "": refused
		why                  error
	}{
		{"engine", engine, "", "a", "a", "a", nil},
		{"engine, names another", engine, "b", "a", "a", "a", nil},
		{"operator", operator, "", "b", all, "b", nil},
		{"operator, names another", operator, "a", "a", "a", "a", nil},
		{"reader", reader, "a", "a", "a", "", paging.ErrDenied},
		{"root of no tenant", root, "", "", all, "", paging.ErrInvalid},
		{"root, names one", root, "a", "a", "a", "a", nil},
		{"nobody", nobody, "a", "", "", "", paging.ErrDenied},
		{"node", node, "a", "", "", "", paging.ErrDenied},
	} {
		for _, group := range []struct {
			calls map[string]func(context.Context, string) error
			want  string
		}{{reads, c.reads}, {lists, c.lists}, {writes, c.writes}} {
			for verb, do := range group.calls {
				*f = fakeSessions{}
				err := do(c.ctx, c.named)
				got := f.tenant
				if f.called && got == "" {
					got = all
				}
				if got != group.want {
					t.Errorf("%s: %s acts for %q, want %q (%v)", c.name, verb, got, group.want, err)
				}
				if group.want == "" && !errors.Is(err, c.why) {
					t.Errorf("%s: %s: %v, want %v", c.name, verb, err, c.why)
				}
			}
		}
	}
}

// Who asks is what is authenticated, whatever a client says; an engine that ends a session
// of its own is nobody to be remembered.
func TestWhoAsksForSessions(t *testing.T) {
	a := testAccounts()
	engine, operator, root := call(a.remote(), "Bearer "+engineToken), call(a.remote(), "Bearer "+operatorToken), call(a.local(0, 1), "")
	f := &fakeSessions{}
	s := &sessionsService{accounts: a, node: clusterNode{sessions: f}}
	const lie = "somebody else"
	open := func(ctx context.Context, tenant string) error {
		_, err := s.OpenSession(ctx, &kvtierv1.OpenSessionRequest{Tenant: tenant, Asker: lie})
		return err
	}
	cancel := func(ctx context.Context, tenant string) error {
		_, err := s.CancelMigration(ctx, &kvtierv1.CancelMigrationRequest{Tenant: tenant, Asker: lie})
		return err
	}
	retain := func(ctx context.Context, tenant string) error {
		_, err := s.RetainSession(ctx, &kvtierv1.RetainSessionRequest{Tenant: tenant, Asker: lie})
		return err
	}
	ends := func(forced bool) func(context.Context, string) error {
		return func(ctx context.Context, tenant string) error {
			_, err := s.CloseSession(ctx, &kvtierv1.CloseSessionRequest{Tenant: tenant, Forced: forced, Asker: lie})
			return err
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
		*f = fakeSessions{}
		if err := c.do(c.ctx, c.tenant); err != nil || f.asker != c.want {
			t.Errorf("%s by %q: %v; want %q", c.what, f.asker, err, c.want)
		}
	}
}
