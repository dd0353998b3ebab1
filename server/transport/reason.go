package transport

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/placement"
)

// Reasons that exist only between peers. They extend paging.Reason and never reach clients.
const (
	ReasonBusy     paging.Reason = 65 // the source is overloaded
	ReasonDenied   paging.Reason = 66 // the source refuses to serve this node
	ReasonMismatch paging.Reason = 67 // the source has a different page length, or does not know the namespace
)

// reasonName is like r.String, but also knows the reasons above.
func reasonName(r paging.Reason) string {
	switch r {
	case ReasonBusy:
		return "busy"
	case ReasonDenied:
		return "denied"
	case ReasonMismatch:
		return "mismatch"
	default:
		return r.String()
	}
}

// sentinels maps reasons and the codes of replies to the errors that callers
// branch on. Several reasons may stand for one error; the first is its code.
var sentinels = []struct {
	reason paging.Reason
	err    error
}{
	{paging.ReasonNotFound, paging.ErrNotFound},
	{paging.ReasonNoSpace, paging.ErrNoSpace},
	{paging.ReasonOverQuota, paging.ErrOverQuota},
	{paging.ReasonTimeout, paging.ErrExpired},
	{paging.ReasonIdentity, paging.ErrIdentity}, // before ErrCorrupt, which it is too
	{paging.ReasonCorrupt, paging.ErrCorrupt},
	{paging.ReasonIO, paging.ErrIO},
	{paging.ReasonStopping, paging.ErrClosed},
	{ReasonDenied, paging.ErrDenied},
	{ReasonMismatch, paging.ErrUnknownNamespace},
	{ReasonMismatch, paging.ErrInvalid},
	{ReasonMismatch, paging.ErrIncompatible},
	{paging.ReasonUnreachable, paging.ErrUnavailable},
	{paging.ReasonInFlight, paging.ErrUnavailable},
	{ReasonBusy, paging.ErrUnavailable},
	{paging.ReasonCancelled, context.Canceled},
}

// sentinel is the error that callers branch on for r.
func sentinelOf(r paging.Reason) error {
	for _, s := range sentinels {
		if s.reason == r {
			return s.err
		}
	}
	return paging.ErrUnavailable
}

// reasonOf is the reason for which something failed with err.
func reasonOf(err error) paging.Reason {
	var p *PageError
	switch {
	case err == nil:
		return paging.ReasonNone
	case errors.As(err, &p):
		return p.Reason
	case errors.Is(err, context.DeadlineExceeded):
		return paging.ReasonTimeout
	}
	for _, s := range sentinels {
		if errors.Is(err, s.err) {
			return s.reason
		}
	}
	return paging.ReasonUnreachable
}

// PageError says why a page did not come. It unwraps to the sentinel of its
// reason: Corrupt is paging.ErrCorrupt, NotFound paging.ErrNotFound, and so on.
type PageError struct {
	Reason paging.Reason
	From   placement.NodeID // the source that was tried last; zero: none was
}

// Error implements error.
func (e *PageError) Error() string {
	if e.From == (placement.NodeID{}) {
		return "page did not come: " + reasonName(e.Reason)
	}
	return fmt.Sprintf("page did not come from node %s: %s", e.From.Short(), reasonName(e.Reason))
}

// Unwrap is the sentinel of the reason.
func (e *PageError) Unwrap() error { return sentinelOf(e.Reason) }
