package transport

import (
	"context"
	"errors"
	"fmt"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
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

// reasonErrors pairs page failure reasons with sentinel errors. A lookup in either direction uses
// the first match.
var reasonErrors = []struct {
	reason paging.Reason
	err    error
}{
	{paging.ReasonNotFound, paging.ErrNotFound},
	{paging.ReasonNoSpace, paging.ErrNoSpace},
	{paging.ReasonOverQuota, paging.ErrOverQuota},
	{paging.ReasonTimeout, paging.ErrExpired},
	{paging.ReasonWrongPage, paging.ErrWrongPage}, // also matches ErrCorrupt, so it comes first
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

// sentinelOf returns the sentinel error for r.
func sentinelOf(r paging.Reason) error {
	for _, s := range reasonErrors {
		if s.reason == r {
			return s.err
		}
	}
	return paging.ErrUnavailable
}

// reasonOf returns the page failure reason for err: ReasonNone for nil, and ReasonUnreachable for
// an unknown error.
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

	for _, s := range reasonErrors {
		if errors.Is(err, s.err) {
			return s.reason
		}
	}
	return paging.ReasonUnreachable
}

// PageError reports why a page could not be fetched. It unwraps to the sentinel for its reason.
type PageError struct {
	Reason paging.Reason
	From   ids.NodeID // the last source tried, or zero
}

// Error implements error.
func (e *PageError) Error() string {
	if e.From == (ids.NodeID{}) {
		return "fetch page: " + reasonName(e.Reason)
	}
	return fmt.Sprintf("fetch page from node %s: %s", e.From.Short(), reasonName(e.Reason))
}

// Unwrap returns the sentinel for the reason.
func (e *PageError) Unwrap() error { return sentinelOf(e.Reason) }
