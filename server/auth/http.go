package auth

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"

	"github.com/kvtier/kvtier/paging"
)

// Route is an HTTP endpoint. Its handler runs only for callers that have the permission, and can
// get the caller from CallerFrom.
type Route struct {
	Pattern    string // as for http.ServeMux
	Permission Permission
	Handler    http.Handler

	// MirrorsRPC marks the HTTP form of a gRPC method. Such a route denies every caller that gRPC
	// would deny.
	MirrorsRPC bool
}

// HTTPAuthenticator applies the rules of the gRPC TCP listener to HTTP requests.
type HTTPAuthenticator struct {
	Accounts          *Accounts
	Certs             *CertReloader // nil without TLS
	RequireClientCert bool
}

// Authorize returns the caller of a request, and paging.ErrDenied unless it may use the route.
// localUser identifies the user at the other end of the connection; see LoopbackUser.
func (h HTTPAuthenticator) Authorize(r *http.Request, route Route, localUser func() (uint32, bool)) (Caller, error) {
	permission := route.Permission

	// Without tenants or client certificates no caller can authenticate, so the metrics are open.
	noAuthConfigured := !h.Accounts.HasTenants() && !h.RequireClientCert
	if permission == Public || (permission == ReadAdmin && noAuthConfigured && !route.MirrorsRPC) {
		return Caller{}, nil
	}

	admitsLocalUsers := noAuthConfigured && (route.MirrorsRPC || permission.isAdmin())
	creds := Credentials{Authorization: r.Header.Get("Authorization")}
	switch {
	case r.TLS != nil && len(r.TLS.VerifiedChains) > 0:
		var err error
		if creds.Identity, err = h.Certs.ClientIdentity(r.TLS.PeerCertificates[0]); err != nil {
			return Caller{}, err
		}
	case h.RequireClientCert:
		return Caller{}, denied("this node requires a client certificate; present one at its https-listen address")
	case admitsLocalUsers && isLoopbackHost(r.Host):
		// The node has no tokens, so identify local users by UID, as on the Unix socket. Checking the
		// Host header excludes web pages that reach this listener by DNS rebinding.
		creds.UID, creds.Local = localUser()
	}

	caller, err := h.Accounts.Authenticate(creds)
	if err != nil {
		return Caller{}, err
	}
	err = caller.Check(permission)
	if err != nil && admitsLocalUsers {
		err = denied("this node has no tokens, so it admits only root and its own user, at localhost; " +
			"to admit others, configure a token with the read-only or operator role")
	}
	return caller, err
}

// WriteHTTPError responds with err as JSON, with the status code that matches the error.
func WriteHTTPError(w http.ResponseWriter, err error) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(httpStatus(err))
	_ = json.NewEncoder(w).Encode(map[string]string{"error": err.Error()}) // fails only if the client has gone
}

// httpStatus returns the HTTP status code for the sentinel error that err wraps.
func httpStatus(err error) int {
	switch {
	case errors.Is(err, paging.ErrInvalid):
		return http.StatusBadRequest
	case errors.Is(err, paging.ErrDenied):
		return http.StatusForbidden
	case errors.Is(err, paging.ErrNotFound), errors.Is(err, paging.ErrUnknownNamespace):
		return http.StatusNotFound
	case errors.Is(err, paging.ErrIncompatible):
		return http.StatusNotImplemented
	case errors.Is(err, paging.ErrExpired), errors.Is(err, context.DeadlineExceeded):
		return http.StatusGatewayTimeout
	case errors.Is(err, paging.ErrNoSpace), errors.Is(err, paging.ErrUnavailable), errors.Is(err, paging.ErrClosed):
		return http.StatusServiceUnavailable
	}
	return http.StatusInternalServerError
}
