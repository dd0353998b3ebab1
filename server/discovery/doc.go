// Package discovery finds a node's cluster at its join addresses, and elects the node that creates
// the cluster if there is none.
//
// All nodes have the same join addresses, but DNS may show each of them a different subset, and
// several may be asked to create the cluster at once. So a founder first reserves itself and every
// node that it can see. A node holds one reservation at a time, so two founders whose views overlap
// cannot both succeed.
//
// Safety does not depend on time. A reservation lasts until its holder is seen to have given up. If
// the holder has created the cluster instead, the reserved node joins it, even if the holder is not
// among its own join addresses.
package discovery
