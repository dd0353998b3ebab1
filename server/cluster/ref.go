package cluster

import (
	"fmt"
	"sync/atomic"

	"github.com/kvtier/kvtier/paging"
)

// Ref refers to the local Node. A process serves its cache while it is still looking for its
// cluster, so the Node may appear at any time. It never changes afterwards.
//
// A standalone process has a nil *Ref. Ref is safe for concurrent use.
type Ref struct {
	node       atomic.Pointer[Node]
	waitReason atomic.Pointer[string]
}

// Set publishes the started Node. Call it once.
func (r *Ref) Set(n *Node) { r.node.Store(n) }

// SetWaiting records why the process has not joined yet.
func (r *Ref) SetWaiting(reason string) { r.waitReason.Store(&reason) }

// Node returns the Node, or nil if the process is standalone or has not joined yet.
func (r *Ref) Node() *Node {
	if r == nil {
		return nil
	}
	return r.node.Load()
}

// WaitReason returns why the process has not joined yet, or "" if it has joined or is standalone.
func (r *Ref) WaitReason() string {
	if r == nil || r.Node() != nil {
		return ""
	}
	if reason := r.waitReason.Load(); reason != nil {
		return "this node has not joined a cluster yet: " + *reason
	}
	return "this node has not joined a cluster yet"
}

// Require returns the Node, or paging.ErrUnavailable with the reason why there is none.
func (r *Ref) Require() (*Node, error) {
	if r == nil {
		return nil, fmt.Errorf("this node is not a cluster member; start it with --bootstrap or --join: %w",
			paging.ErrUnavailable)
	}
	if reason := r.WaitReason(); reason != "" {
		return nil, fmt.Errorf("%s: %w", reason, paging.ErrUnavailable)
	}
	return r.Node(), nil
}

// StaleReason returns why this node's view of the cluster may be wrong, or "" if it is current or the
// process is standalone.
func (r *Ref) StaleReason() string {
	if node := r.Node(); node != nil {
		return node.Directory().StaleReason()
	}
	if r != nil {
		return "it has not joined a cluster yet"
	}
	return ""
}
