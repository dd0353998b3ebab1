// Package rpc implements the client-facing gRPC services. It authenticates callers, validates
// messages and passes them to packages attach, sessions, locate and tier.
//
// # Callers
//
// A caller is identified by Unix peer credentials (SO_PEERCRED), a client certificate or a bearer
// token. An engine always acts for its authenticated tenant; a tenant named in its message is
// ignored.
//
// Every call is authorized and limited by the guard (guard.go) before its handler runs. policy.go
// defines who may call each method, and checks that the IDs in a request belong to the caller's
// tenant; a new method needs one line there. connection.go charges buffered requests to their
// tenants, with the help of grpcinternals.go, the only file that depends on how grpc-go works inside.
//
// # The Attach stream
//
// One goroutine reads the stream and serves Fetch, Release and Renew inline, so a cache hit needs
// no goroutine switch. A Fetch that needs I/O gets its own goroutine, so that it does not delay
// later messages. The handler's goroutine sends notifications.
//
// # Buffer ownership
//
// Decoded slices are borrowed until the callee returns. A response is never modified after Send,
// because gRPC may still use it.
package rpc
