package auth

import (
	"fmt"
	"net/http"

	"github.com/kvtier/kvtier/paging"
)

// HTTPAuthenticator applies the rules of the gRPC TCP listener to HTTP requests.
type HTTPAuthenticator struct {
	Accounts          *Accounts
	Certs             *CertReloader // nil without TLS
	RequireClientCert bool
}

// Authenticate returns the caller of a request. A bearer token overrides the identity in the client
// certificate. It returns paging.ErrDenied unless the caller has a tenant or is an administrator.
func (h HTTPAuthenticator) Authenticate(r *http.Request) (Caller, error) {
	caller, err := h.connectionCaller(r)
	if err != nil {
		return Caller{}, err
	}
	if header := r.Header.Get("Authorization"); header != "" && !h.Accounts.singleTenant {
		if caller, err = h.Accounts.withToken(caller, header); err != nil {
			return Caller{}, err
		}
	}

	if caller.Tenant == "" && !caller.Admin {
		return Caller{}, fmt.Errorf("send a bearer token or a client certificate with a tenant: %w", paging.ErrDenied)
	}
	return caller, nil
}

func (h HTTPAuthenticator) connectionCaller(r *http.Request) (Caller, error) {
	switch {
	case r.TLS != nil && len(r.TLS.VerifiedChains) > 0:
		identity, err := h.Certs.ClientIdentity(r.TLS.PeerCertificates[0])
		if err != nil {
			return Caller{}, err
		}
		return h.Accounts.FromIdentity(identity)
	case h.RequireClientCert:
		return Caller{}, fmt.Errorf(
			"this node requires a client certificate; present one at its https-listen address: %w",
			paging.ErrDenied,
		)
	}
	return h.Accounts.Anonymous(), nil
}
