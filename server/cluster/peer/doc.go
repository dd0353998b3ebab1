// Package peer owns the peer port, the single TCP port on which the nodes of a cluster talk to each
// other, and the gRPC connections that run over it.
//
// # Handshake
//
// Mux owns the listener. After TLS, if configured, the dialer sends a hello that names the
// connection's Kind, the protocol versions it supports, the cluster, itself and the node it wants
// to reach. The listener replies with a welcome or a typed Refusal. A connection that does not
// start with a hello is counted and closed after a few bytes.
//
// The Mux then dispatches the connection by kind: Raft connections go to the directory, control
// and bulk connections to package transport, RPC connections to Server, and probes to the link
// monitor of package cluster.
//
// # RPC
//
// Server and Clients carry the gRPC PeerService. gRPC itself runs without credentials, because the
// connection below it is already authenticated and encrypted. Handlers return ordinary errors, and
// callers can match them against the sentinels of package paging with errors.Is.
package peer
