// Package host implements gpu.Device with host memory and CPU kernels, so it is always available. A
// pool is a write-sealed memfd that is shared by descriptor, like a CUDA pool. Each stream runs
// asynchronously on its own goroutine.
//
// Config.Strict makes synchronization bugs reproducible in tests. Streams then run nothing until
// their result is awaited, and new private memory is filled with a pattern.
//
// Await polls its slot with backoff, because another process may signal it.
package host
