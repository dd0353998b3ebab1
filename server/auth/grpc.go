package auth

import (
	"context"
	"fmt"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/proto/wire"
)

// Peer is the result of a connection's handshake. A gRPC server's credentials must return it, or a
// type that embeds it, as their credentials.AuthInfo.
type Peer struct {
	credentials.CommonAuthInfo
	Caller Caller
	Denied error // if set, every call on the connection fails with it
}

// AuthType implements credentials.AuthInfo.
func (Peer) AuthType() string { return "kvtier" }

// ValidateAuthority accepts any authority, which is meaningless on a Unix socket.
func (Peer) ValidateAuthority(string) error { return nil }

func (p Peer) handshakeResult() (Caller, error) { return p.Caller, p.Denied }

// Authenticate returns the caller of a gRPC call. A bearer token overrides the connection's identity.
func (a *Accounts) Authenticate(ctx context.Context) (Caller, error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return Caller{}, fmt.Errorf("no peer: %w", paging.ErrDenied)
	}

	info, ok := p.AuthInfo.(interface{ handshakeResult() (Caller, error) })
	if !ok {
		return Caller{}, fmt.Errorf("unknown transport: %w", paging.ErrDenied)
	}

	caller, err := info.handshakeResult()
	if err != nil {
		return Caller{}, err
	}
	if a.singleTenant {
		return caller, nil
	}
	if headers := metadata.ValueFromIncomingContext(ctx, wire.AuthorizationKey); len(headers) > 0 &&
		headers[0] != "" {
		return a.withToken(caller, headers[0])
	}
	return caller, nil
}

// CallerName describes the caller of a gRPC call for the audit log.
func (a *Accounts) CallerName(ctx context.Context) string {
	c, err := a.Authenticate(ctx)
	if err != nil {
		return "unknown"
	}
	return c.String()
}

// RequireEngine returns the caller if it has a tenant and a role that may access pages, and
// paging.ErrDenied otherwise.
func (a *Accounts) RequireEngine(ctx context.Context) (Caller, error) {
	c, err := a.Authenticate(ctx)
	switch {
	case err != nil:
		return c, err
	case c.Tenant == "" && c.Local:
		return c, fmt.Errorf("uid %d belongs to no tenant; add it to a tenant's uids or send a token: %w",
			c.UID, paging.ErrDenied)
	case c.Node != "":
		return c, fmt.Errorf(
			"the certificate identifies node %s; page access requires a client certificate or a token: %w",
			c.Node, paging.ErrDenied)
	case c.Role == RoleReadOnly:
		return c, fmt.Errorf("the read-only role cannot access pages: %w", paging.ErrDenied)
	case c.Tenant == "":
		return c, fmt.Errorf("page access requires a token or a client certificate with a tenant: %w", paging.ErrDenied)
	}
	return c, nil
}

// RequireAdmin returns paging.ErrDenied unless the caller may inspect the node and, if mutates is
// set, also change it.
func (a *Accounts) RequireAdmin(ctx context.Context, mutates bool) error {
	c, err := a.Authenticate(ctx)
	switch {
	case err != nil:
		return err
	case !c.Admin:
		return fmt.Errorf("the AdminService requires root, the socket's owner, or the operator or read-only role: %w",
			paging.ErrDenied)
	case mutates && c.Role == RoleReadOnly:
		return fmt.Errorf("this call requires the operator role, but the caller is read-only: %w", paging.ErrDenied)
	}
	return nil
}
