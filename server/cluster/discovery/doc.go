// Package discovery finds a node's cluster at its join addresses, and elects the node that creates
// the cluster if there is none.
//
// All nodes have the same join addresses, but DNS may show each of them a different subset, and
// several may be asked to create the cluster at once. A node that tries to create the cluster is
// called a founder. It first reserves itself and every node that it can see, much like collecting
// votes. A node can be reserved by only one founder at a time, so two founders that see a common
// node cannot both succeed.
//
// Safety does not depend on timeouts. A reservation lasts until the reserved node observes that the
// founder has given up. If the founder has created the cluster instead, the reserved node joins it,
// even if the founder is not among its own join addresses.
package discovery
