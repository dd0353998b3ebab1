package main

import (
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/mem"
)

// init gives gRPC's buffer pool a size class for every power of two from 16 KiB to 4 MiB.
//
// The default pool has no class between 32 KiB and 1 MiB, and it zeroes a whole buffer on every use.
// A 64 KiB message, such as the hashes of 2,048 blocks, would therefore cost 1 MiB of writes at each
// end. The protobuf codec always uses the default pool, which may only be replaced during init.
func init() {
	pool, err := mem.NewBinaryTieredBufferPool(8, 12, 14, 15, 16, 17, 18, 19, 20, 21, 22) // log2 of each size
	if err != nil {
		panic(err) // unreachable: the sizes are valid constants
	}
	experimental.SetDefaultBufferPool(pool)
}
