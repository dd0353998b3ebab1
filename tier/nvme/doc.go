// Package nvme stores pages on a local disk. Page bytes live in slots of segment files and move
// directly to and from the caller's memory with O_DIRECT. A Pebble index holds one small record per
// page.
//
// # Terms
//
//   - A unit is 4 KiB, the granularity of allocation and of I/O.
//   - A slot is the range of units that holds one page. A ref (storage.Ref) is a slot's address: its
//     segment number and offset.
//   - A record is a page's entry in the index.
//   - An owner is a number that the caller attaches to a slot, to identify the block stored there.
//   - A run is a sequence of adjacent slots that are written together.
//   - A dead slot holds a freed page whose record has not been deleted yet.
//   - In bypass, the tier rejects writes but still serves reads.
//
// # Crash safety
//
// After a crash at any point:
//   - A page whose Store returned a Ref is present. If the disk lost it, Load fails the checksum;
//     it never returns other bytes.
//   - A page whose Store had not returned is either complete or absent.
//   - Recover frees all other space.
//
// This follows from the write order. Bytes are synced before their record is written. A record's
// deletion is synced before its slot is reused. A segment gets its final name only once its size
// is durable. A segment number is not reused while records refer to it.
//
// # Files
//
// The formats are specified in docs/reference/formats.md.
//
//	LOCK       flock, held while the tier is open
//	FORMAT     format version; an unknown version is rejected
//	OWNER      the node that the pages belong to
//	index/     Pebble: page records by location, namespaces by number
//	segments/  NNNNNNNNNN.seg, allocated in advance
//
// # Failures
//
// Write errors, a full disk or a hung disk put the tier in bypass. Store then fails fast with
// paging.ErrUnavailable, Load keeps working, and the tier probes until writes succeed again. Index
// writes wait for space on a full disk. A corrupt index or a change of owner resets the tier. A disk
// that is wiped, removed or unreadable is reported by Tier.Lost. With Config.Reserve, the tier deletes
// segments before another program can fill the file system (reserve.go).
//
// # Goroutines
//
// The Tier runs Config.ReadDepth readers, Config.WriteDepth writers, a committer, a preallocator and
// two health loops until Close, and with Config.Reserve a loop that keeps it. Each call into Pebble
// gets its own goroutine. A hung I/O keeps its goroutine until the kernel returns.
package nvme
