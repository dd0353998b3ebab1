// Package auth identifies callers and divides a node's resources fairly among tenants.
//
// [Accounts] maps a Unix user, bearer token or certificate to a [Caller]. Every gRPC method and HTTP
// route names a [Permission], which [Caller.Check] grants or denies. [FairLimiter] keeps one tenant
// from exhausting a shared limit.
//
// # Certificates
//
// One CA signs all certificates of a cluster. Each carries one URI that identifies its holder:
//
//	kvtier://CLUSTER/node/NAME
//	kvtier://CLUSTER/client/NAME?role=ROLE&tenant=TENANT
//
// A certificate from the same CA without such a URI is anonymous: it may connect but has no rights
// of its own. Any other kvtier URI is rejected, so that a restriction added by a later version can
// never be silently ignored.
//
// [CertReloader] rereads the certificate files during handshakes and switches to them once they are
// consistent. Invalid files are reported and the previous ones stay in use. Established connections
// are not affected.
package auth
