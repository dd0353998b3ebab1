//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"fmt"
	"strings"
	"unsafe"

	"github.com/ebitengine/purego"

	"github.com/kvtier/kvtier/gpu"
)

// entry is an entry point of the driver.
type entry int

const (
	deviceGet entry = iota
	deviceGetCount
	deviceGetName
	deviceGetAttribute
	deviceGetUUID
	deviceTotalMem
	deviceCanAccessPeer
	primaryCtxRetain
	primaryCtxRelease
	ctxSetCurrent
	getErrorName
	memGetInfo
	memAlloc
	memFree
	memHostRegister
	memHostUnregister
	memHostGetDevicePointer
	memGetAddressRange
	memGetGranularity
	memCreate
	memRelease
	memAddressReserve
	memAddressFree
	memMap
	memUnmap
	memSetAccess
	memExport
	memImport
	ipcGetMemHandle
	ipcOpenMemHandle
	ipcCloseMemHandle
	streamCreate
	streamDestroy
	streamQuery
	eventCreate
	eventDestroy
	eventRecord
	eventQuery
	memcpyAsync
	memcpyBatchAsync
	memsetAsync
	moduleLoad
	moduleUnload
	moduleGetFunction
	launchKernel
	entryCount
)

// entries lists each entry point's name and the ABI version that this package uses.
var entries = [entryCount]struct {
	name     string
	version  int
	optional bool
}{
	deviceGet:               {"cuDeviceGet", 2000, false},
	deviceGetCount:          {"cuDeviceGetCount", 2000, false},
	deviceGetName:           {"cuDeviceGetName", 2000, false},
	deviceGetAttribute:      {"cuDeviceGetAttribute", 2000, false},
	deviceGetUUID:           {"cuDeviceGetUuid", 11040, false}, // this version identifies MIG instances
	deviceTotalMem:          {"cuDeviceTotalMem", 3020, false},
	deviceCanAccessPeer:     {"cuDeviceCanAccessPeer", 4000, false},
	primaryCtxRetain:        {"cuDevicePrimaryCtxRetain", 7000, false},
	primaryCtxRelease:       {"cuDevicePrimaryCtxRelease", 11000, false},
	ctxSetCurrent:           {"cuCtxSetCurrent", 4000, false},
	getErrorName:            {"cuGetErrorName", 6000, false},
	memGetInfo:              {"cuMemGetInfo", 3020, false},
	memAlloc:                {"cuMemAlloc", 3020, false},
	memFree:                 {"cuMemFree", 3020, false},
	memHostRegister:         {"cuMemHostRegister", 6050, false},
	memHostUnregister:       {"cuMemHostUnregister", 4000, false},
	memHostGetDevicePointer: {"cuMemHostGetDevicePointer", 3020, false},
	memGetAddressRange:      {"cuMemGetAddressRange", 3020, false},
	memGetGranularity:       {"cuMemGetAllocationGranularity", 10020, false},
	memCreate:               {"cuMemCreate", 10020, false},
	memRelease:              {"cuMemRelease", 10020, false},
	memAddressReserve:       {"cuMemAddressReserve", 10020, false},
	memAddressFree:          {"cuMemAddressFree", 10020, false},
	memMap:                  {"cuMemMap", 10020, false},
	memUnmap:                {"cuMemUnmap", 10020, false},
	memSetAccess:            {"cuMemSetAccess", 10020, false},
	memExport:               {"cuMemExportToShareableHandle", 10020, false},
	memImport:               {"cuMemImportFromShareableHandle", 10020, false},
	ipcGetMemHandle:         {"cuIpcGetMemHandle", 4010, false},
	ipcOpenMemHandle:        {"cuIpcOpenMemHandle", 11000, false},
	ipcCloseMemHandle:       {"cuIpcCloseMemHandle", 4010, false},
	streamCreate:            {"cuStreamCreate", 2000, false},
	streamDestroy:           {"cuStreamDestroy", 4000, false},
	streamQuery:             {"cuStreamQuery", 2000, false},
	eventCreate:             {"cuEventCreate", 2000, false},
	eventDestroy:            {"cuEventDestroy", 4000, false},
	eventRecord:             {"cuEventRecord", 2000, false},
	eventQuery:              {"cuEventQuery", 2000, false},
	memcpyAsync:             {"cuMemcpyAsync", 4000, false},
	memcpyBatchAsync:        {"cuMemcpyBatchAsync", 12080, true}, // 13.0 removed one argument
	memsetAsync:             {"cuMemsetD8Async", 3020, false},
	moduleLoad:              {"cuModuleLoadDataEx", 2010, false},
	moduleUnload:            {"cuModuleUnload", 2000, false},
	moduleGetFunction:       {"cuModuleGetFunction", 2000, false},
	launchKernel:            {"cuLaunchKernel", 4000, false},
}

// Constants of the driver API. abi_check.py compares each with the name in its comment.
const (
	attrMultiprocessors = 16  // CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT
	attrPCIBus          = 33  // CU_DEVICE_ATTRIBUTE_PCI_BUS_ID
	attrPCIDevice       = 34  // CU_DEVICE_ATTRIBUTE_PCI_DEVICE_ID
	attrPCIDomain       = 50  // CU_DEVICE_ATTRIBUTE_PCI_DOMAIN_ID
	attrMajor           = 75  // CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR
	attrMinor           = 76  // CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR
	attrVMM             = 102 // CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED
	attrPosixFD         = 103 // CU_DEVICE_ATTRIBUTE_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR_SUPPORTED

	locationDevice     = 1 // CU_MEM_LOCATION_TYPE_DEVICE
	allocationPinned   = 1 // CU_MEM_ALLOCATION_TYPE_PINNED
	handlePosixFD      = 1 // CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR
	accessRead         = 1 // CU_MEM_ACCESS_FLAGS_PROT_READ
	accessReadWrite    = 3 // CU_MEM_ACCESS_FLAGS_PROT_READWRITE
	accessOrderStream  = 1 // CU_MEMCPY_SRC_ACCESS_ORDER_STREAM
	streamNonBlocking  = 1 // CU_STREAM_NON_BLOCKING
	eventDisableTiming = 2 // CU_EVENT_DISABLE_TIMING
	registerPortable   = 1 // CU_MEMHOSTREGISTER_PORTABLE
	registerDeviceMap  = 2 // CU_MEMHOSTREGISTER_DEVICEMAP

	codeNotReady = 600 // CUDA_ERROR_NOT_READY
)

// library holds the loaded driver's entry points.
type library struct {
	fn      [entryCount]uintptr
	version int
	missing []string // required entry points that the driver lacks
}

// loadLibrary opens the driver library, initialises it and finds its entry points.
func loadLibrary(path string) (*library, error) {
	if path == "" {
		path = "libcuda.so.1"
	}

	handle, err := purego.Dlopen(path, purego.RTLD_NOW|purego.RTLD_LOCAL)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", gpu.ErrNoDevice, err)
	}

	// Only three symbols are looked up directly. A missing cuGetProcAddress is tolerated here, so
	// that the error below can report the version of an old driver.
	const lookupSymbol = "cuGetProcAddress_v2" // added in 12.0
	var cuInit, getVersion, getProcAddress uintptr
	for _, symbol := range []struct {
		name string
		fn   *uintptr
	}{{"cuInit", &cuInit}, {"cuDriverGetVersion", &getVersion}, {lookupSymbol, &getProcAddress}} {
		if *symbol.fn, err = purego.Dlsym(handle, symbol.name); err != nil && symbol.name != lookupSymbol {
			return nil, fmt.Errorf("%w: %s: %w", gpu.ErrDriver, path, err)
		}
	}

	l := &library{}
	var version int32
	if code := invoke(getVersion, uintptr(unsafe.Pointer(&version))); code != 0 {
		return nil, &Error{Call: "cuDriverGetVersion", Code: code}
	}

	l.version = int(version)
	if getProcAddress == 0 {
		l.missing = []string{lookupSymbol}
		return l, fmt.Errorf(
			"%w: version %d is too old; %s needs 12000 or later",
			gpu.ErrDriver,
			l.version,
			lookupSymbol,
		)
	}
	if code := invoke(cuInit, 0); code != 0 {
		return l, &Error{Call: "cuInit", Code: code}
	}

	// Request each entry point at the ABI version that this package was written for. Collect all
	// the missing ones, so that one error lists them.
	for i, e := range entries {
		var status int32
		name := cString(e.name)
		code := invoke(getProcAddress, uintptr(unsafe.Pointer(&name[0])), uintptr(unsafe.Pointer(&l.fn[i])),
			uintptr(e.version), 0, uintptr(unsafe.Pointer(&status)))
		if code != 0 || status != 0 || l.fn[i] == 0 {
			l.fn[i] = 0
			if !e.optional {
				l.missing = append(l.missing, fmt.Sprintf("%s@%d", e.name, e.version))
			}
		}
	}

	if len(l.missing) > 0 {
		return l, fmt.Errorf("%w: version %d lacks %s", gpu.ErrDriver, l.version, strings.Join(l.missing, ", "))
	}
	return l, nil
}

// invoke calls a function pointer and returns its 32-bit CUresult.
//
//go:uintptrescapes
func invoke(fn uintptr, args ...uintptr) int {
	r, _, _ := purego.SyscallN(fn, args...)
	return int(int32(r))
}

// call calls an entry point. Convert pointers to uintptr in the argument list itself, which keeps
// them alive and unmoved.
//
//go:uintptrescapes
func (l *library) call(e entry, args ...uintptr) error {
	r, _, _ := purego.SyscallN(l.fn[e], args...)
	if code := int(int32(r)); code != 0 {
		return l.newError(e, code)
	}
	return nil
}

// newError returns the *Error for a failed call, with the driver's name for the code.
func (l *library) newError(e entry, code int) error {
	var name *byte
	text := ""
	if invoke(l.fn[getErrorName], uintptr(code), uintptr(unsafe.Pointer(&name))) == 0 && name != nil {
		text = goString(name)
	}
	return &Error{Call: entries[e].name, Code: code, Name: text}
}

// Error is a failed driver call. It unwraps to the matching sentinel in package gpu.
type Error struct {
	Call string
	Code int
	Name string // from cuGetErrorName
}

func (e *Error) Error() string {
	if e.Name == "" {
		return fmt.Sprintf("gpu/cuda: %s: error %d", e.Call, e.Code)
	}
	return fmt.Sprintf("gpu/cuda: %s: %s (%d)", e.Call, e.Name, e.Code)
}

// Unwrap maps the CUresult code to a sentinel.
func (e *Error) Unwrap() error {
	switch e.Code {
	case 2: // out of memory
		return gpu.ErrNoMemory
	case 100, 101: // no device, invalid device
		return gpu.ErrNoDevice
	case 3, 34, 35, 36, 200, 209, 218, 222, 500, 803, 804:
		// The driver is uninitialized or incompatible, or it rejected a kernel.
		return gpu.ErrDriver
	case 801: // not supported
		return gpu.ErrUnsupported
	case codeNotReady:
		return gpu.ErrBusy
	case 4, 214, 220, 226, 700, 702, 709, 710, 714, 715, 716, 717, 718, 719, 721, 810, 911:
		// Errors after which the context is unusable, such as illegal addresses and ECC errors.
		return gpu.ErrLost
	}

	// This includes 46 (device unavailable) and 999 (unknown). One engine's bad descriptor can
	// cause those and must not mark the device as lost. A real loss shows up in the next event
	// query.
	return gpu.ErrArgument
}

func cString(s string) []byte { return append([]byte(s), 0) }

func goString(p *byte) string {
	n := 0
	for *(*byte)(unsafe.Add(unsafe.Pointer(p), n)) != 0 {
		n++
	}
	return string(unsafe.Slice(p, n))
}
