// Package paging defines kvtier's core types: layouts, namespaces, block hashes, storage keys,
// slots and page checksums. It also provides the slab allocator and the engines' hash chains. The
// package is deterministic: it uses no goroutines, clocks, randomness or I/O.
//
// Unless documented otherwise, a []byte argument is neither modified nor retained, and types are
// not safe for concurrent use. Identifier types are plain values and may be shared freely.
package paging
