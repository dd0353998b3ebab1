// Package routerapi is the HTTP API that tells request routers where to send a request. /route
// returns an engine on the node that owns a session. /query finds the engine with the longest cached
// prefix of a prompt, and is compatible with Mooncake's conductor (Mooncake RFC 1403) and Dynamo's
// indexer. /hint announces that a session returns soon, or has ended.
//
// Engines register at their local node, either when they attach or through /register. Registrations
// are not replicated: a node asks its peers for them, so a failed node's engines disappear with it.
package routerapi
