// Package shm provides shared memory between the daemon and engines on one machine, and the socket
// that passes its file descriptors. It is Linux only.
//
// # Sealed memory
//
// An extent is a memfd. The daemon maps it writable and then seals it against resizing, new
// writable mappings and further seals. The daemon's mapping stays writable, but no other process
// can obtain one, even by reopening the descriptor. The memory cannot be truncated or hole-punched
// under a reader, so extents are only ever freed whole. Huge pages come from hugetlb or
// MADV_COLLAPSE (see Populate), because files on a huge-page tmpfs cannot be sealed.
//
// A RAM extent may lack the write seal, because many GPU drivers register only writable memory (see
// Memory.Seal). Clients then get a read-only descriptor, and a writable one on request.
//
// Staging memory is a memfd that the engine may write and neither side can resize. The daemon
// computes checksums after copying out of it.
//
// # Generations
//
// An extent starts with a table of little-endian 64-bit generation counters, one per 4 KiB. The
// daemon increments a slot's counter before reusing it. A reader checks the counter after its last
// read to detect reuse.
//
// # The fd socket
//
// Descriptors are passed over a SOCK_SEQPACKET Unix socket (FDConn). The client keeps it open as
// long as it, or any forked child, may read the memory. The kernel closes it when the last of them
// exits, and only then does the daemon reuse their quarantined slots. Like the mappings, it does
// not survive exec.
//
// # Frames
//
// Each packet is one little-endian frame: magic "KVTH", version (16 bits), kind (16 bits), payload
// length (32 bits), payload.
//
//	1 hello    client to daemon  attachment id (16 bytes)
//	2 extents  either direction  sequence, count (1 to 64), then per extent: id and kind
//	                             (32 bits each) and size (64 bits); descriptors in SCM_RIGHTS
//	3 ack      client to daemon  sequence, number of descriptors received
//	4 done     client to daemon  no payload; the client's devices have stopped reading
//	5 unmap    daemon to client  id of an empty extent to unmap (32 bits)
//	6 unmapped client to daemon  that id, once the mapping and the descriptors are gone
//	7 writable client to daemon  id of a RAM extent of which it wants a writable descriptor
//
// Methods are not safe for concurrent use unless documented otherwise.
package shm
