// Package attach tracks the engine processes on this machine and the memory they may read or write.
//
// # Lifetimes
//
// The central rule is that a deadline never frees memory that a live process can still access.
//
// An [Attachment] is one engine process. It is attached while its gRPC stream is open, quarantined
// while only its fd socket is open, and then gone. Its leases and staging memory are released only
// when it is gone: the fd socket closed, or the client reattached and confirmed that it had
// unmapped everything.
//
// A lease is the right to read pinned slots. After its deadline it is overdue and the node asks for
// it back, but the pages stay pinned until the client responds or the attachment is gone.
//
// A reservation holds staging slots and space in a tier. Its deadline returns the tier space. The
// staging slots are reused only after a commit or abort.
//
// A prefetch ends at its deadline, when cancelled, or with its attachment.
//
// # Tenant isolation
//
// The tenant comes from the authenticated caller, never from a message. Another tenant's objects
// produce the same errors as objects that do not exist. A process is only ever sent memory that
// holds its own tenant's pages.
package attach
