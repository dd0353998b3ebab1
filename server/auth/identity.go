package auth

import (
	"crypto/x509"
	"fmt"
	"net/url"
	"strings"

	"github.com/kvtier/kvtier/paging"
)

// Kind is the type of a certificate's holder.
type Kind string

// Kinds of certificate holder.
const (
	Anonymous Kind = "" // the certificate has no kvtier URI
	Node      Kind = "node"
	Client    Kind = "client"
)

// Role names, as written in certificates and in the configuration.
const (
	RoleNameEngine   = "engine"
	RoleNameOperator = "operator"
	RoleNameReadOnly = "read-only"
)

// Identity is the holder of a certificate. The zero value is anonymous.
type Identity struct {
	Cluster string // 1 to 63 letters, digits or '-'
	Kind    Kind
	Name    string // 1 to 64 letters, digits, '-', '_' or '.'
	Role    string // clients only; one of the RoleName* constants
	Tenant  string // clients only; required for the engine role
}

const (
	scheme         = "kvtier"
	maxNameBytes   = 64
	maxClusterName = 63 // one DNS label
)

// Validate returns paging.ErrInvalid unless id is a well-formed node or client identity.
func (id Identity) Validate() error {
	switch {
	case !validName(id.Cluster, maxClusterName, "-") || id.Cluster[0] == '-' || id.Cluster[len(id.Cluster)-1] == '-':
		return invalid("cluster %q: want 1 to %d letters, digits or '-', not starting or ending with '-'",
			id.Cluster, maxClusterName)
	case !validName(id.Name, maxNameBytes, "-_."):
		return invalid("name %q: want 1 to %d letters, digits, '-', '_' or '.'", id.Name, maxNameBytes)
	case id.Kind == Node && (id.Role != "" || id.Tenant != ""):
		return invalid("a node certificate cannot have a role or tenant")
	case id.Kind == Node:
		return nil
	case id.Kind != Client:
		return invalid("%q is neither node nor client", id.Kind)
	case id.Role != RoleNameEngine && id.Role != RoleNameOperator && id.Role != RoleNameReadOnly:
		return invalid("role %q: want %s, %s or %s", id.Role, RoleNameEngine, RoleNameOperator, RoleNameReadOnly)
	case id.Tenant == "" && id.Role == RoleNameEngine:
		return invalid("the engine role requires a tenant")
	case id.Tenant != "":
		return ValidateTenant(id.Tenant)
	}
	return nil
}

// ValidateTenant returns paging.ErrInvalid unless name can be the name of a tenant.
func ValidateTenant(name string) error {
	if !validName(name, maxNameBytes, "-_.") {
		return invalid("tenant %.80q: want 1 to %d letters, digits, '-', '_' or '.'", name, maxNameBytes)
	}
	return nil
}

// invalid returns a formatted error that wraps paging.ErrInvalid.
func invalid(format string, args ...any) error {
	return fmt.Errorf(format+": %w", append(args, paging.ErrInvalid)...)
}

// validName reports whether s consists of 1 to maxBytes letters, digits or characters from
// punctuation.
func validName(s string, maxBytes int, punctuation string) bool {
	if s == "" || len(s) > maxBytes {
		return false
	}
	for _, r := range s {
		if (r < 'a' || r > 'z') && (r < 'A' || r > 'Z') && (r < '0' || r > '9') &&
			!strings.ContainsRune(punctuation, r) {
			return false
		}
	}
	return true
}

// URI returns the form of a valid identity that is stored in certificates.
func (id Identity) URI() *url.URL {
	u := &url.URL{Scheme: scheme, Host: id.Cluster, Path: "/" + string(id.Kind) + "/" + id.Name}
	if id.Kind == Client {
		q := url.Values{"role": {id.Role}}
		if id.Tenant != "" {
			q.Set("tenant", id.Tenant)
		}
		u.RawQuery = q.Encode() // sorted by key
	}
	return u
}

// String returns the URI, or "anonymous".
func (id Identity) String() string {
	if id.Kind == Anonymous {
		return "anonymous"
	}
	return id.URI().String()
}

// Identify returns the identity in a verified certificate, which is anonymous if it has no kvtier
// URI. It returns paging.ErrInvalid for several URIs or an unknown format.
func Identify(cert *x509.Certificate) (Identity, error) {
	var found Identity
	for _, u := range cert.URIs {
		if u.Scheme != scheme {
			continue
		}
		if found.Kind != Anonymous {
			return Identity{}, invalid("certificate has more than one identity")
		}
		id, err := parseIdentity(u)
		if err != nil {
			return Identity{}, fmt.Errorf("certificate identity %s: %w", u, err)
		}
		found = id
	}
	return found, nil
}

// parseIdentity is the inverse of Identity.URI.
func parseIdentity(u *url.URL) (Identity, error) {
	kind, name, _ := strings.Cut(strings.TrimPrefix(u.Path, "/"), "/")
	q := u.Query()
	id := Identity{Cluster: u.Host, Kind: Kind(kind), Name: name, Role: q.Get("role"), Tenant: q.Get("tenant")}
	if err := id.Validate(); err != nil {
		return Identity{}, err
	}

	// The round trip rejects any component that this version does not understand.
	if id.URI().String() != u.String() {
		return Identity{}, invalid("want %s", id.URI())
	}
	return id, nil
}
