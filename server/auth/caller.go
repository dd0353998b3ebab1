package auth

import (
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"strings"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/tier"
)

// Role determines what a caller may do.
type Role uint8

// An engine reads and writes its tenant's pages. A read-only caller may inspect the node. An
// operator may do both, and change the cluster.
const (
	RoleEngine Role = iota + 1
	RoleReadOnly
	RoleOperator
)

// ParseRole parses "engine", "read-only" or "operator". The empty string means engine.
func ParseRole(s string) (Role, error) {
	switch s {
	case "", "engine":
		return RoleEngine, nil
	case "read-only":
		return RoleReadOnly, nil
	case "operator":
		return RoleOperator, nil
	}
	return 0, fmt.Errorf("role %q: use engine, operator or read-only: %w", s, paging.ErrInvalid)
}

// DefaultTenant is the tenant of every caller when no tenant is configured.
const DefaultTenant = "default"

// Caller is an authenticated client or node.
type Caller struct {
	Tenant string
	Role   Role
	Admin  bool   // may use the AdminService
	Node   string // node name, if the caller is a cluster member
	Local  bool   // connected over the Unix socket
	UID    uint32
	PID    int32
	Name   string // client name from the certificate, if any
	Token  string // name of the bearer token, if any
}

// Layout returns the layout of one of the caller's namespaces. Another tenant's namespace gives the
// same error as an unknown one, so that its existence is not revealed.
func (c Caller) Layout(h *tier.Hierarchy, id paging.NamespaceID) (*paging.Layout, error) {
	ns, ok := h.Namespace(id)
	if !ok || ns.Tenant != c.Tenant {
		return nil, UnknownNamespace(id)
	}
	return &ns.Layout, nil
}

// UnknownNamespace returns the error for a namespace that is unknown or belongs to another tenant.
func UnknownNamespace(id paging.NamespaceID) error {
	return fmt.Errorf("namespace %s: register it first: %w", id.Short(), paging.ErrUnknownNamespace)
}

// String describes the caller for the audit log.
func (c Caller) String() string {
	role := [...]string{"anonymous", "engine", "read-only", "operator"}[c.Role]
	switch {
	case c.Node != "":
		return "node " + c.Node
	case c.Token != "":
		return fmt.Sprintf("token %s (%s of tenant %s)", c.Token, role, c.Tenant)
	case c.Name != "":
		return fmt.Sprintf("client %s (%s)", c.Name, role)
	case c.Local && c.Admin && c.Role != RoleOperator:
		return fmt.Sprintf("uid %d", c.UID)
	case c.Local:
		return fmt.Sprintf("%s of tenant %s, uid %d", role, c.Tenant, c.UID)
	}
	return fmt.Sprintf("%s of tenant %s", role, c.Tenant)
}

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

// Accounts maps credentials to callers. It is immutable.
type Accounts struct {
	singleTenant bool // no tenants are configured, so every caller is DefaultTenant
	owner        uint32
	byUID        map[uint32]string
	tenants      map[string]bool // tenants
	tokens       []hashedToken
}

type hashedToken struct {
	sum    [sha256.Size]byte
	name   string
	tenant string
	role   Role
}

// TenantOfUID returns the tenant of a local user, or "" if there is none.
func (a *Accounts) TenantOfUID(uid uint32) string { return a.Local(uid, 0).Tenant }

// NewAccounts builds the credential table. Root and owner, the UID that owns the Unix socket, may
// always use the AdminService over that socket.
func NewAccounts(accounts []Account, owner uint32) *Accounts {
	a := &Accounts{
		singleTenant: len(accounts) == 0,
		owner:        owner,
		byUID:        map[uint32]string{},
		tenants:      map[string]bool{},
	}

	for _, acc := range accounts {
		a.tenants[acc.Tenant] = true
		for _, uid := range acc.UIDs {
			a.byUID[uid] = acc.Tenant
		}
		for _, t := range acc.Tokens {
			a.tokens = append(a.tokens, hashedToken{sha256.Sum256([]byte(t.Secret)), t.Name, acc.Tenant, t.Role})
		}
	}
	return a
}

// Local returns the caller for a Unix socket peer.
func (a *Accounts) Local(uid uint32, pid int32) Caller {
	c := Caller{Local: true, UID: uid, PID: pid, Admin: uid == 0 || uid == a.owner}
	if a.singleTenant {
		c.Tenant = DefaultTenant
		c.Role = RoleEngine
	} else if t, ok := a.byUID[uid]; ok {
		c.Tenant = t
		c.Role = RoleEngine
	}
	return c
}

// Anonymous returns the caller for a TCP connection without credentials.
func (a *Accounts) Anonymous() Caller {
	if a.singleTenant {
		return Caller{Tenant: DefaultTenant, Role: RoleEngine}
	}
	return Caller{}
}

// FromIdentity returns the caller for a verified certificate. If tenants are configured, the
// certificate's tenant must be one of them.
func (a *Accounts) FromIdentity(id Identity) (Caller, error) {
	switch id.Kind {
	case Anonymous:
		return a.Anonymous(), nil
	case Node:
		return Caller{Node: id.Name}, nil
	}

	role, err := ParseRole(id.Role)
	if err != nil {
		return Caller{}, err
	}
	if id.Tenant != "" && !a.singleTenant && !a.tenants[id.Tenant] {
		return Caller{}, fmt.Errorf("the certificate's tenant %q is not configured on this node: %w",
			id.Tenant, paging.ErrDenied)
	}
	return Caller{Tenant: id.Tenant, Role: role, Admin: role.isAdmin(), Name: id.Name}, nil
}

func (r Role) isAdmin() bool { return r == RoleOperator || r == RoleReadOnly }

// withToken replaces c's identity with that of the bearer token in header.
func (a *Accounts) withToken(c Caller, header string) (Caller, error) {
	secret, ok := strings.CutPrefix(header, "Bearer ")
	if !ok {
		return c, fmt.Errorf("authorization header: want \"Bearer <token>\": %w", paging.ErrDenied)
	}

	// Compare every token in constant time, so that timing reveals nothing.
	sum := sha256.Sum256([]byte(secret))
	found := -1
	for i := range a.tokens {
		if subtle.ConstantTimeCompare(sum[:], a.tokens[i].sum[:]) == 1 {
			found = i
		}
	}

	if found < 0 {
		return c, fmt.Errorf("unknown token: %w", paging.ErrDenied)
	}

	t := a.tokens[found]
	c.Tenant = t.tenant
	c.Role = t.role
	c.Node = ""
	c.Name = ""
	c.Token = t.name
	c.Admin = t.role.isAdmin()
	return c, nil
}
