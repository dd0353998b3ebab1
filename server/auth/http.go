package auth

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"strings"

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
	HTTPSAddress      string // where a client can present a certificate; empty if nowhere
	UntrustedUIDs     bool   // see Credentials.UntrustedUID
}

// credentialsKey is the context key of an HTTP request's Credentials.
type credentialsKey struct{}

// CredentialsFrom returns the credentials with which Authorize admitted an HTTP request.
func CredentialsFrom(ctx context.Context) Credentials {
	creds, _ := ctx.Value(credentialsKey{}).(Credentials)
	return creds
}

// Authorize returns the request's context with its caller and credentials, and paging.ErrDenied unless
// the caller may use the route. localUser identifies the user at the other end of the connection; see
// LoopbackUser.
func (h HTTPAuthenticator) Authorize(
	r *http.Request,
	route Route,
	localUser func() (uint32, bool),
) (context.Context, error) {
	ctx, permission := r.Context(), route.Permission
	if permission == Public {
		return ctx, nil
	}

	noAuthConfigured := h.Accounts.IsOpen() && !h.RequireClientCert
	if err := checkSameSite(r, noAuthConfigured); err != nil {
		return ctx, err
	}

	// Without tenants or client certificates no caller can authenticate, so the metrics are open.
	if permission == ReadAdmin && noAuthConfigured && !route.MirrorsRPC {
		return ctx, nil
	}

	admitsLocalUsers := noAuthConfigured && !h.UntrustedUIDs && (route.MirrorsRPC || permission.isAdmin())
	creds := Credentials{Authorization: r.Header.Get("Authorization")}
	switch {
	case r.TLS != nil && len(r.TLS.VerifiedChains) > 0:
		var err error
		if creds.Identity, err = h.Certs.ClientIdentity(r.TLS.PeerCertificates[0]); err != nil {
			return ctx, err
		}
	case h.RequireClientCert:
		return ctx, h.denyWithoutCertificate()
	case admitsLocalUsers && isLoopbackHost(r.Host):
		// The node has no tokens, so identify local users by UID, as on the Unix socket. Checking the
		// Host header excludes web pages that reach this listener by DNS rebinding.
		creds.UID, creds.Local = localUser()
	}

	caller, err := h.Accounts.Authenticate(creds)
	if err != nil {
		return ctx, err
	}
	err = caller.Check(permission)
	if err != nil && admitsLocalUsers {
		err = denied("this node has no tokens, so it admits only root and its own user, at localhost; " +
			"to admit others, configure a token with the read-only or operator role")
	}
	return context.WithValue(NewContext(ctx, &caller), credentialsKey{}, creds), err
}

// denyWithoutCertificate returns the error for plain HTTP, and says where a certificate would be accepted. The console
// recognizes the first words, and then does not ask for a token.
func (h HTTPAuthenticator) denyWithoutCertificate() error {
	const cause = "this node requires a client certificate, even with a token (tls.client-auth)"
	_, port, err := net.SplitHostPort(h.HTTPSAddress)
	if err != nil {
		return denied("%s; set https-listen, and present the certificate there", cause)
	}
	return denied("%s; connect to its port %s with HTTPS, and present the certificate there", cause, port)
}

// crossOrigin recognizes a browser's cross-origin requests by their headers.
var crossOrigin = http.NewCrossOriginProtection()

// checkSameSite returns paging.ErrDenied for a request that a browser sent on behalf of another web
// site. Other clients, such as Prometheus and routers, always pass. open means that the node admits
// callers without credentials.
func checkSameSite(r *http.Request, open bool) error {
	// Check exempts GET requests, but those reveal data here or start a profile.
	if crossOrigin.Check(&http.Request{Method: http.MethodPost, Host: r.Host, Header: r.Header}) != nil {
		return denied("cross-site requests are not allowed")
	}

	// After DNS rebinding, another site's requests are same-origin. They have no token and fail the
	// TLS handshake, so only an open node must look at the host name.
	fromBrowser := r.Header.Get("Origin") != "" || r.Header.Get("Sec-Fetch-Site") != "" || r.Referer() != "" ||
		strings.HasPrefix(r.UserAgent(), "Mozilla/")
	if open && r.TLS == nil && fromBrowser && needsDNS(r.Host) {
		return denied("this node has no tokens, so a browser must address it as localhost or by its IP address")
	}
	return nil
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
