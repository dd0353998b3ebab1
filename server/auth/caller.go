package auth

import (
	"context"
	"fmt"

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

// isAdmin reports whether the role may use the AdminService.
func (r Role) isAdmin() bool { return r == RoleOperator || r == RoleReadOnly }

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

	hasToken bool // a token, which may have no name, decided the tenant and the role
}

// Anonymous reports whether the caller has shown no credentials that this node accepts.
func (c Caller) Anonymous() bool { return c.Tenant == "" && !c.Admin && c.Node == "" }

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
	case c.Local && (c.Tenant == "" || (c.Admin && c.Role != RoleOperator)):
		return fmt.Sprintf("uid %d", c.UID)
	case c.Anonymous():
		return "anonymous"
	case c.Local:
		return fmt.Sprintf("%s of tenant %s, uid %d", role, c.Tenant, c.UID)
	}
	return fmt.Sprintf("%s of tenant %s", role, c.Tenant)
}

type callerKey struct{}

// NewContext returns a context that carries the authenticated caller of a request.
func NewContext(ctx context.Context, c *Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerFrom returns the caller of a request. Without one it returns the zero Caller, which has no
// rights.
func CallerFrom(ctx context.Context) Caller {
	if c, ok := ctx.Value(callerKey{}).(*Caller); ok {
		return *c
	}
	return Caller{}
}
