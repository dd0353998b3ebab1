package paging

import "errors"

// Sentinel errors. Callers test for them with errors.Is. The wrapping message gives the operation,
// the cause and the fix.
var (
	// ErrNotFound means that the item is not stored or not known.
	ErrNotFound = errors.New("not found")
	// ErrNoSpace means that no space could be freed in time.
	ErrNoSpace = errors.New("no space")
	// ErrOverQuota means that the tenant's quota is exhausted.
	ErrOverQuota = errors.New("over quota")
	// ErrCorrupt means that data failed its checksum.
	ErrCorrupt = errors.New("corrupt")
	// ErrWrongPage means that the stored bytes belong to another page. It also matches ErrCorrupt.
	ErrWrongPage = &identityError{}
	// ErrClosed means that the object was closed.
	ErrClosed = errors.New("closed")
	// ErrExpired means that a deadline passed.
	ErrExpired = errors.New("expired")
	// ErrUnknownNamespace means that the namespace is not registered on this node.
	ErrUnknownNamespace = errors.New("unknown namespace")
	// ErrBadLayout means that the layout is invalid or unsupported.
	ErrBadLayout = errors.New("bad layout")
	// ErrRefused means that a peer cannot take a namespace's blocks, or must not get them, so that a
	// retry does not help. It occurs only between nodes.
	ErrRefused = errors.New("refused")
	// ErrInvalid means that an argument is invalid.
	ErrInvalid = errors.New("invalid argument")
	// ErrUnknownAttachment means that the attachment does not exist or has ended.
	ErrUnknownAttachment = errors.New("unknown attachment")
	// ErrDenied means that the caller lacks permission.
	ErrDenied = errors.New("denied")
	// ErrIncompatible means a protocol or on-disk format version mismatch.
	ErrIncompatible = errors.New("incompatible")
	// ErrUnavailable means a temporary failure; a retry may succeed.
	ErrUnavailable = errors.New("unavailable")
	// ErrLost means that a slot was reused during a read. The caller must discard what it read.
	ErrLost = errors.New("lost")
	// ErrIO means that a disk or device failed.
	ErrIO = errors.New("input/output error")
	// ErrFrozen means that the session is changing owner. The caller should retry the append.
	ErrFrozen = errors.New("session frozen")
	// ErrMoved means that another node owns the session.
	ErrMoved = errors.New("session moved")
)

type identityError struct{}

func (*identityError) Error() string { return "identity mismatch" }

// Is makes ErrWrongPage match ErrCorrupt.
func (*identityError) Is(target error) bool { return target == ErrCorrupt }

// PendingIOError reports that a call returned while its disk or device I/O was still running. That
// I/O still owns the caller's buffer: the caller must not modify, reuse or free it until Done is
// closed.
type PendingIOError struct {
	Err  error
	Done <-chan struct{}
}

func (e *PendingIOError) Error() string { return e.Err.Error() }

// Unwrap returns the reason why the call stopped waiting.
func (e *PendingIOError) Unwrap() error { return e.Err }

// WithPendingIO wraps err in a PendingIOError.
func WithPendingIO(err error, done <-chan struct{}) error {
	return &PendingIOError{Err: err, Done: done}
}

// PendingIO returns the Done channel of the PendingIOError in err's chain. It returns nil if there
// is none, in which case the caller owns its buffer again.
func PendingIO(err error) <-chan struct{} {
	if pending, ok := errors.AsType[*PendingIOError](err); ok {
		return pending.Done
	}
	return nil
}
