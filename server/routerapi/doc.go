// Package routerapi is the HTTP API that request routers use to find the engine with the longest
// cached prefix of a prompt. It is compatible with Mooncake's conductor (Mooncake RFC 1403) and
// Dynamo's indexer.
//
// Engines register at their local node. A response lists the instances of each node, or the node
// itself if it has none.
package routerapi
