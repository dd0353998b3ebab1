// Package cuda implements gpu.Device on the NVIDIA driver API. It loads the driver at run time and
// needs no cgo, headers or toolkit. Each entry point is requested by ABI version, so newer drivers
// cannot change its signature. The package has been tested against a stub driver only.
//
// # Memory
//
// Pools are allocated with the virtual memory management API and exported as POSIX descriptors, or
// as legacy IPC handles on devices without it (ipc.go). CUDA cannot stop an importer from mapping a
// pool writable, so Info.ReadOnlyPools is false and callers must verify checksums.
//
// # Copies and kernels
//
// Copies use cuMemcpyBatchAsync where available, or single copies. The attention kernels are
// embedded as PTX and compiled on first use. The node never launches them.
//
// # Blocking
//
// A stream keeps at most 512 operations in the driver's queue. Callers beyond that wait in Go
// without a lock. Waiting inside the driver would let one stream, stuck on a dead engine, block the
// whole device.
//
// Allocating, registering or freeing memory, and the first attention launch of a shape, may wait
// for all streams to become idle. Launching an Attention without sequences preloads its kernels.
//
// # Linking
//
// Importing this package makes the binary depend on the dynamic loader. With the nocuda build tag,
// or on unsupported platforms, the binary is static and Open returns gpu.ErrNoDevice.
package cuda
