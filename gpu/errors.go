package gpu

import (
	"errors"
	"fmt"
)

// Sentinel errors. A failed call has no effect unless documented otherwise.
var (
	ErrNoDevice    = errors.New("gpu: no such device")    // the driver or the device is missing
	ErrDriver      = errors.New("gpu: driver not usable") // too old, or it rejected a kernel
	ErrUnsupported = errors.New("gpu: not supported by this device")
	ErrNoMemory    = errors.New("gpu: out of memory")
	ErrArgument    = errors.New("gpu: bad argument")           // usually an *ArgError
	ErrFault       = errors.New("gpu: invalid address")        // always a *FaultError
	ErrBusy        = errors.New("gpu: still in use")           // wait for the queued work, then retry
	ErrLost        = errors.New("gpu: device lost")            // permanent until the device is reopened
	ErrClosed      = errors.New("gpu: closed")                 // the stream, memory or device was closed or freed
	ErrLeak        = errors.New("gpu: not freed before close") // Device.Close freed the leaked resources
)

// Classes of invalid kernel arguments. An *ArgError with one of them also matches ErrArgument.
var (
	ErrShape  = errors.New("gpu: unsupported shape")
	ErrStride = errors.New("gpu: rows or pages overlap")
	ErrAlign  = errors.New("gpu: misaligned")
	ErrTable  = errors.New("gpu: block table out of range")
	ErrSeqLen = errors.New("gpu: sequence length out of range")
)

// ArgError describes an invalid argument. It matches ErrArgument and Err.
type ArgError struct {
	Op   string // the call or kernel, such as "attention"
	Arg  string // the argument, such as "Table[3]"
	Got  int64  // its value
	Want string // what would have been accepted
	Err  error  // ErrShape, ErrStride, ErrAlign, ErrTable, ErrSeqLen or nil
}

func (e *ArgError) Error() string {
	return fmt.Sprintf("gpu: %s: %s is %d, want %s", e.Op, e.Arg, e.Got, e.Want)
}

// Unwrap lets errors.Is match ErrArgument and the class.
func (e *ArgError) Unwrap() []error {
	if e.Err == nil {
		return []error{ErrArgument}
	}
	return []error{ErrArgument, e.Err}
}

// FaultError reports an access outside any live allocation, or a write to read-only memory.
type FaultError struct {
	Op    string
	Addr  Addr
	Bytes int64
}

func (e *FaultError) Error() string {
	return fmt.Sprintf("gpu: %s: %d bytes at %#x are unmapped or read-only", e.Op, e.Bytes, uint64(e.Addr))
}

// Unwrap lets errors.Is match ErrFault.
func (e *FaultError) Unwrap() error { return ErrFault }
