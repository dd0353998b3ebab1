// Package server assembles a kvtier node and manages its lifecycle.
//
// [Open] acquires all resources, [Server.Serve] serves until its context ends, and [Server.Close]
// flushes dirty pages and releases everything. The work is done by subpackages:
//
//	rpc, admin, routerapi, metrics    gRPC and HTTP APIs
//	attach                            local engines, their leases and their staging memory
//	locate                            which nodes hold a prefix
//	sessions, drain                   session ownership, migration, drain and rebalance
//	cluster                           membership, block locations and remote reads
//	directory, transport, peer        Raft, bulk page transfer and the peer port
//	config, datadir, auth             settings, persistent identity and credentials
//
// Errors wrap the sentinels of package paging. Once shutdown has begun, calls fail with
// paging.ErrUnavailable.
package server
