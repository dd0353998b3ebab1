// Package client is the Go client for kvtier. Operator calls are in package admin, and
// examples/engine in the repository is a complete program.
//
// A block is the KV cache of a fixed number of tokens. It is stored as one page per part, such as
// one page per tensor-parallel rank.
//
// # Local and remote clients
//
// With Config.Socket, the client attaches to a node on the same machine. It receives file
// descriptors over a second Unix socket, the fd socket, and accesses pages in place. It maps the
// extents (shared memory allocations) that hold its tenant's pages read-only, and the staging area
// in which it prepares new pages read-write. With Config.Address, the same API streams pages over
// gRPC into private memory.
//
// # Reading
//
// Fetch returns a Lease, which pins a set of pages. Lease.Page opens a View of one page without
// copying it. Close every view, and end every lease with Release or ReleaseAsync.
//
// The node does not reuse leased memory while it believes that the client is alive. The node can be
// wrong, for example if the process is suspended for a long time. Each slot (the location of one
// page) therefore has a generation number, and View.Close returns ErrLost if it has changed. Treat
// a lost page as a miss and discard anything computed from it.
//
// # Writing
//
// Reserve returns a Reservation with memory for as many leading blocks as fit. Fill each
// Reservation.Page, then call Commit. WriteBlocks repeats these steps for any number of blocks.
//
// # Sessions
//
// OpenSession returns a Session, to which the engine appends a conversation's block hashes as it
// commits them. Append never blocks: hashes are queued and retried in the background.
//
// # Node failures
//
// Every call ends by its context's deadline, or else after Config.CallTimeout. While the node is
// down, calls fail immediately with ErrUnavailable, which callers should treat as a cache miss. A
// hung node delays calls by at most Config.StallTimeout (Config.CallTimeout for a running page
// stream). After that, a circuit breaker fails calls immediately until the node responds again.
//
// The client reconnects within about two seconds of the node's return and registers its namespaces
// again. Leases from the old connection cannot open new views, but open views stay readable.
//
// # Errors
//
// Match errors against the sentinels in package paging with errors.Is. A timeout matches
// ErrExpired, and also context.DeadlineExceeded if the context caused it. Failures of individual
// blocks are reported as an Outcome or a MissRange, not as errors.
//
// # Concurrency
//
// Client and Lease are safe for concurrent use, and calls do not wait for each other. A client runs
// a fixed number of goroutines, plus one for each Session with queued appends.
package client
