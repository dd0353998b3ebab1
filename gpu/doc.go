// Package gpu defines a device abstraction: memory, streams, fences, batched copies, exported pools
// and paged attention. It deals only in addresses and bytes.
//
// [Device] has two implementations. gpu/host emulates a device in shared memory, and gpu/cuda uses
// the NVIDIA driver. Both pass the suite in gpu/gputest.
//
// # Ordering
//
// Work on one [Stream] runs in order. Streams are unordered relative to each other. The host may
// only read results after [Fence.Wait] or [Sync].
//
// # Lifetimes
//
// Freeing a [Mem] fails with [ErrBusy] while queued work uses it. Queueing work on an invalid
// address fails with [ErrFault]. Arguments are neither modified nor retained unless documented.
//
// # Errors
//
// Invalid arguments return an [*ArgError] and have no effect. After a device failure, all calls and
// pending fences return [ErrLost], and only Free and Close work.
//
// # Concurrency
//
// All methods are safe for concurrent use. Concurrent submissions to one stream run in an
// unspecified order.
//
// # Example
//
//	pool, err := dev.Alloc(1<<30, gpu.Pool) // exported read-only to engines
//	arena, err := dev.Register(ram)         // host memory to copy from
//	s, err := dev.NewStream()
//	err = s.Copy([]gpu.Copy{{Dst: pool.Addr(), Src: arena.Addr(), Bytes: pageBytes}})
//	err = gpu.Sync(ctx, s) // the page is now in the pool
package gpu
