package auth

import (
	"crypto/sha256"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/kvtier/kvtier/paging"
)

// Account holds the credentials of one tenant.
type Account struct {
	Tenant string
	UIDs   []uint32
	Tokens []Token
}

// Token is a bearer token and its role.
type Token struct {
	Name   string // optional; shown in the audit log
	Secret string
	Role   Role
}

// Credentials is what a caller has presented. The zero value is an anonymous TCP caller.
type Credentials struct {
	Local         bool // connected over the Unix socket, as UID and PID
	UID           uint32
	PID           int32
	UntrustedUID  bool     // the caller may have chosen its UID, as a container can
	Identity      Identity // from a verified certificate
	Authorization string   // the request's header, "Bearer <token>"
}

// Accounts maps credentials to callers. It is safe for concurrent use.
type Accounts struct {
	owner uint32 // UID that owns the Unix socket
	table atomic.Pointer[accountTable]

	mu       sync.Mutex // guards limiters, so that none misses an Update
	limiters []*FairLimiter
}

// accountTable is an immutable version of the accounts.
type accountTable struct {
	open    bool // every caller belongs to DefaultTenant
	tenants map[string]bool
	byUID   map[uint32]string

	// Tokens are looked up by their hash, so that timing reveals nothing about them.
	byToken map[[sha256.Size]byte]Caller
}

func (t *accountTable) admits(tenant string) bool { return t.open || t.tenants[tenant] }

// NewAccounts builds the credential table. Without accounts, it is open: every caller belongs to
// DefaultTenant. Root and owner, the UID that owns the Unix socket, may always use the AdminService
// where their UID is trusted.
func NewAccounts(accounts []Account, owner uint32) *Accounts {
	a := &Accounts{owner: owner}
	a.set(accounts, len(accounts) == 0)
	return a
}

// Update replaces all accounts and recomputes each tenant's share of the limiters. Without accounts,
// no caller belongs to a tenant. It does not affect running calls.
func (a *Accounts) Update(accounts []Account) { a.set(accounts, false /* open */) }

func (a *Accounts) set(accounts []Account, open bool) {
	t := &accountTable{
		open:    open,
		tenants: map[string]bool{},
		byUID:   map[uint32]string{},
		byToken: map[[sha256.Size]byte]Caller{},
	}

	// Build the new table completely before publishing it, so that Authenticate needs no lock.
	for _, acc := range accounts {
		t.tenants[acc.Tenant] = true
		for _, uid := range acc.UIDs {
			t.byUID[uid] = acc.Tenant
		}
		for _, token := range acc.Tokens {
			t.byToken[sha256.Sum256([]byte(token.Secret))] = Caller{
				Tenant: acc.Tenant, Role: token.Role, Admin: token.Role.isAdmin(), Token: token.Name, hasToken: true,
			}
		}
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.table.Store(t)
	for _, l := range a.limiters {
		l.setTenants(t.tenants)
	}
}

// IsOpen reports whether callers without credentials belong to DefaultTenant.
func (a *Accounts) IsOpen() bool { return a.table.Load().open }

// Admits reports whether a tenant may use this node. An open node admits every tenant.
func (a *Accounts) Admits(tenant string) bool { return a.table.Load().admits(tenant) }

// Revoked reports whether creds no longer grant the rights that they granted to original.
func (a *Accounts) Revoked(creds Credentials, original Caller) bool {
	current, _ := a.Authenticate(creds) // anonymous on error
	changed := current.Tenant != original.Tenant || current.Role != original.Role || current.Admin != original.Admin
	return changed && !original.Anonymous()
}

// TenantOfUID returns the tenant of a local user, or "" if there is none.
func (a *Accounts) TenantOfUID(uid uint32) string {
	c, _ := a.Authenticate(Credentials{Local: true, UID: uid}) // fails only for a token or certificate
	return c.Tenant
}

// Authenticate returns the caller that has the given credentials, which may be anonymous. A bearer
// token overrides the connection's identity. It returns paging.ErrDenied for an unknown token, and
// for a certificate of a tenant that is not configured.
func (a *Accounts) Authenticate(creds Credentials) (Caller, error) {
	table := a.table.Load()
	c, err := a.connectionCaller(table, creds)
	if err != nil || creds.Authorization == "" || table.open {
		return c, err
	}

	secret, ok := strings.CutPrefix(creds.Authorization, "Bearer ")
	if !ok {
		return Caller{}, denied(`authorization header: want "Bearer <token>"`)
	}
	tokenCaller, ok := table.byToken[sha256.Sum256([]byte(secret))]
	switch {
	case !ok && c.Anonymous():
		return Caller{}, denied("unknown token")
	case !ok:
		return Caller{}, denied("unknown token; %s", tokenAdvice)
	}

	// The token decides the tenant and the role, but the caller keeps the process identity of its
	// connection.
	tokenCaller.Local, tokenCaller.UID, tokenCaller.PID = c.Local, c.UID, c.PID
	return tokenCaller, nil
}

// connectionCaller returns the caller identified by a connection's certificate or local user,
// ignoring any token.
func (a *Accounts) connectionCaller(t *accountTable, creds Credentials) (c Caller, err error) {
	// A certificate is the complete identity. The defaults below apply only to callers without one.
	switch id := creds.Identity; {
	case id.Kind == Node:
		return Caller{Node: id.Name}, nil
	case id.Kind == Client:
		if id.Tenant != "" && !t.admits(id.Tenant) {
			return Caller{}, denied("the certificate's tenant %q is not configured on this node", id.Tenant)
		}
		role, err := ParseRole(id.Role)
		return Caller{Tenant: id.Tenant, Role: role, Admin: role.isAdmin(), Name: id.Name}, err
	case creds.Local && creds.UntrustedUID:
		c = Caller{Local: true, UID: creds.UID, PID: creds.PID}
	case creds.Local:
		c = Caller{Local: true, UID: creds.UID, PID: creds.PID, Admin: creds.UID == 0 || creds.UID == a.owner}
		c.Tenant = t.byUID[creds.UID]
	}

	// On an open node, every caller that has no certificate is an engine of the default tenant.
	if t.open {
		c.Tenant = DefaultTenant
	}
	if c.Tenant != "" {
		c.Role = RoleEngine
	}
	return c, nil
}

// tokenAdvice is for callers who may not know that they sent a token.
const tokenAdvice = "a token overrides the user and the certificate, so change it or send none " +
	"(commands take it from --token, KVTIER_TOKEN or the context)"

// denied returns a formatted error that wraps paging.ErrDenied.
func denied(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, paging.ErrDenied)...)
}
