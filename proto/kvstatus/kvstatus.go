package kvstatus

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// errorMapping relates a sentinel error to its two codes on the wire.
type errorMapping struct {
	err    error
	detail kvtierv1.ErrorCode
	code   codes.Code
}

// errorMappings maps each sentinel to its detail and status code. More specific errors come first.
var errorMappings = []errorMapping{
	{paging.ErrWrongPage, kvtierv1.ErrorCode_ERROR_CODE_IDENTITY_MISMATCH, codes.DataLoss},
	{paging.ErrCorrupt, kvtierv1.ErrorCode_ERROR_CODE_CORRUPT, codes.DataLoss},
	{paging.ErrNotFound, kvtierv1.ErrorCode_ERROR_CODE_NOT_FOUND, codes.NotFound},
	{paging.ErrNoSpace, kvtierv1.ErrorCode_ERROR_CODE_NO_SPACE, codes.ResourceExhausted},
	{paging.ErrOverQuota, kvtierv1.ErrorCode_ERROR_CODE_OVER_QUOTA, codes.ResourceExhausted},
	{paging.ErrClosed, kvtierv1.ErrorCode_ERROR_CODE_CLOSED, codes.Unavailable},
	{paging.ErrExpired, kvtierv1.ErrorCode_ERROR_CODE_EXPIRED, codes.DeadlineExceeded},
	{paging.ErrUnknownNamespace, kvtierv1.ErrorCode_ERROR_CODE_UNKNOWN_NAMESPACE, codes.FailedPrecondition},
	{paging.ErrBadLayout, kvtierv1.ErrorCode_ERROR_CODE_BAD_LAYOUT, codes.InvalidArgument},
	{paging.ErrRefused, kvtierv1.ErrorCode_ERROR_CODE_REFUSED, codes.FailedPrecondition},
	{paging.ErrInvalid, kvtierv1.ErrorCode_ERROR_CODE_INVALID, codes.InvalidArgument},
	{paging.ErrUnknownAttachment, kvtierv1.ErrorCode_ERROR_CODE_UNKNOWN_ATTACHMENT, codes.FailedPrecondition},
	{paging.ErrDenied, kvtierv1.ErrorCode_ERROR_CODE_DENIED, codes.PermissionDenied},
	{paging.ErrIncompatible, kvtierv1.ErrorCode_ERROR_CODE_INCOMPATIBLE, codes.FailedPrecondition},
	{paging.ErrUnavailable, kvtierv1.ErrorCode_ERROR_CODE_UNAVAILABLE, codes.Unavailable},
	{paging.ErrLost, kvtierv1.ErrorCode_ERROR_CODE_LOST, codes.Aborted},
	{paging.ErrIO, kvtierv1.ErrorCode_ERROR_CODE_IO, codes.Internal},
	{paging.ErrFrozen, kvtierv1.ErrorCode_ERROR_CODE_FROZEN, codes.Aborted},
	{paging.ErrMoved, kvtierv1.ErrorCode_ERROR_CODE_MOVED, codes.FailedPrecondition},
	{context.DeadlineExceeded, kvtierv1.ErrorCode_ERROR_CODE_EXPIRED, codes.DeadlineExceeded},
	{context.Canceled, kvtierv1.ErrorCode_ERROR_CODE_UNSPECIFIED, codes.Canceled},
}

// sentinelByCode maps statuses without a detail, which gRPC itself produces. DeadlineExceeded maps
// to the context error even if the server reports it first.
var sentinelByCode = map[codes.Code]error{
	codes.Canceled:          context.Canceled,
	codes.DeadlineExceeded:  fmt.Errorf("%w (%w)", paging.ErrExpired, context.DeadlineExceeded),
	codes.InvalidArgument:   paging.ErrInvalid,
	codes.NotFound:          paging.ErrNotFound,
	codes.PermissionDenied:  paging.ErrDenied,
	codes.Unauthenticated:   paging.ErrDenied,
	codes.ResourceExhausted: paging.ErrNoSpace,
	codes.Unimplemented:     paging.ErrIncompatible,
	codes.DataLoss:          paging.ErrCorrupt,
	codes.Aborted:           paging.ErrLost,
}

// retryError adds a suggested retry delay to an error.
type retryError struct {
	err   error
	after time.Duration
}

func (e *retryError) Error() string { return e.err.Error() }
func (e *retryError) Unwrap() error { return e.err }

// WithRetry adds a suggested retry delay to err. It returns nil for nil.
func WithRetry(err error, d time.Duration) error {
	if err == nil || d <= 0 {
		return err
	}
	return &retryError{err: err, after: d}
}

// RetryAfter returns the delay set by WithRetry, or 0.
func RetryAfter(err error) time.Duration {
	if re, ok := errors.AsType[*retryError](err); ok {
		return re.after
	}
	return 0
}

// Detail encodes a non-nil error.
func Detail(err error) *kvtierv1.ErrorDetail {
	d, _ := encodeError(err)
	return d
}

// Status converts err for return from a gRPC handler. nil and existing statuses pass through.
func Status(err error) error {
	if err == nil {
		return nil
	}
	if s, ok := status.FromError(err); ok && s.Code() != codes.Unknown {
		return err
	}

	d, code := encodeError(err)
	s, derr := status.New(code, d.GetMessage()).WithDetails(d)
	if derr != nil {
		return status.Error(code, d.GetMessage())
	}
	return s.Err()
}

// encodeError returns the detail and the gRPC status code for a non-nil error.
func encodeError(err error) (*kvtierv1.ErrorDetail, codes.Code) {
	d := &kvtierv1.ErrorDetail{Message: boundedMessage(err)}
	if after := RetryAfter(err); after > 0 {
		d.RetryAfter = durationpb.New(after)
	}
	for _, r := range errorMappings {
		if errors.Is(err, r.err) {
			d.Code = r.detail
			return d, r.code
		}
	}
	return d, codes.Unknown
}

// maxMessageBytes limits an error's text. A status travels in HTTP/2 trailers, at up to six times
// this size, and clients reset a stream whose trailers exceed 8 KiB.
const maxMessageBytes = 1200

// boundedMessage returns the text of err as valid UTF-8. Errors may quote a request, so it omits the
// middle of a long one: the operation is at the start and the cause at the end.
func boundedMessage(err error) string {
	text := err.Error()
	if len(text) > maxMessageBytes {
		text = text[:maxMessageBytes/2] + " [...] " + text[len(text)-maxMessageBytes/2:]
	}
	return strings.ToValidUTF8(text, "?")
}

// remoteError is an error that another process reported.
type remoteError struct {
	text     string
	sentinel error
	fromNode bool // sent by a kvtier node, rather than produced by gRPC
}

func (e *remoteError) Error() string { return e.text }
func (e *remoteError) Unwrap() error { return e.sentinel }

// FromDetail decodes an error. An unknown code becomes paging.ErrIncompatible, and nil stays nil.
func FromDetail(d *kvtierv1.ErrorDetail) error {
	if d == nil {
		return nil
	}

	sentinel := paging.ErrIncompatible
	for _, r := range errorMappings {
		if r.detail == d.GetCode() {
			sentinel = r.err
			break
		}
	}

	return WithRetry(&remoteError{text: d.GetMessage(), sentinel: sentinel, fromNode: true},
		d.GetRetryAfter().AsDuration())
}

// FromNode reports whether err was returned by a node, as opposed to a transport failure.
func FromNode(err error) bool {
	re, ok := errors.AsType[*remoteError](err)
	return ok && re.fromNode
}

// Err converts a gRPC error to one that matches a paging sentinel or a context error, with
// paging.ErrUnavailable as the fallback. nil, io.EOF and other non-status errors pass through.
func Err(err error) error {
	if err == nil {
		return nil
	}

	s, ok := status.FromError(err)
	if !ok {
		return err
	}

	for _, d := range s.Details() {
		if ed, ok := d.(*kvtierv1.ErrorDetail); ok {
			return FromDetail(ed)
		}
	}

	sentinel, known := sentinelByCode[s.Code()]
	if !known {
		sentinel = paging.ErrUnavailable
	}
	return &remoteError{text: fmt.Sprintf("%s: %s", s.Code(), s.Message()), sentinel: sentinel}
}
