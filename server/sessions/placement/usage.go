package placement

import (
	"cmp"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/server/cluster/topology"
)

// Indexes into TierBytes, from fast to slow.
const (
	HBM = iota
	RAM
	NVMe
	Spilled // a session's blocks that only other nodes hold; they count as load, but need no room
	tierCount
)

// TierBytes holds a byte count per tier.
type TierBytes [tierCount]int64

// Sum returns the total over all tiers.
func (b TierBytes) Sum() int64 { return b[HBM] + b[RAM] + b[NVMe] + b[Spilled] }

func (b TierBytes) plus(c TierBytes) TierBytes {
	for t := range b {
		b[t] += c[t]
	}
	return b
}

func (b TierBytes) minus(c TierBytes) TierBytes {
	for t := range b {
		b[t] -= c[t]
	}
	return b
}

// NodeUsage is the planner's view of a node.
type NodeUsage struct {
	ID     ids.NodeID
	Name   string              // display name; defaults to the short ID
	Status topology.NodeStatus // only Up nodes receive data

	Budget TierBytes
	Used   TierBytes
	// Evictable is the part of Used that counts as free space: unpinned blocks outside sessions
	// that are cold or replicated.
	Evictable TierBytes

	// ImmovableBytes is the part of Used that is not evictable and belongs to no session. It takes up
	// room but does not count as load: it becomes evictable within minutes, and sessions that were
	// moved because of it would then move back.
	ImmovableBytes int64

	BytesPerSecond    int64 // link bandwidth; 0 if unknown
	HitBytesPerSecond int64 // hit throughput, including that of its sessions

	// Bytes of unreplicated blocks outside sessions.
	UnreplicatedHotBytes, UnreplicatedColdBytes int64
}

// HasDisks reports whether the node has a disk tier.
func (n *NodeUsage) HasDisks() bool { return n.Budget[NVMe] > 0 }

// RoomForCopies returns the bytes that the node can accept from a drain, at the default MaxUtilization.
func (n *NodeUsage) RoomForCopies() int64 {
	return n.roomInLastTier(n.Used.minus(n.Evictable), defaultMaxUtilization)
}

// lastTier returns the tier whose evictions lose blocks.
func (n *NodeUsage) lastTier() int {
	if n.HasDisks() {
		return NVMe
	}
	return RAM
}

// roomInLastTier returns the bytes that the last tier has beyond the unevictable ones. The faster tiers add no
// room, because their blocks are written to the last tier too.
func (n *NodeUsage) roomInLastTier(unevictable TierBytes, maxUtilization float64) int64 {
	limit := int64(maxUtilization * float64(n.Budget[n.lastTier()]))
	return max(0, limit-unevictable[HBM]-unevictable[RAM]-unevictable[NVMe])
}

// SessionUsage is the planner's view of a session. Each block counts in its fastest tier.
type SessionUsage struct {
	ID       ids.SessionID
	Owner    ids.NodeID
	Epoch    ids.Epoch
	Bytes    TierBytes // unshared blocks
	Shared   []int32   // indexes into Usage.Shared
	Tokens   int64
	Idle     time.Duration // since it was used
	Priority int           // 0 to 100
	// HitBytesPerSecond is the hit throughput, which follows the session when it migrates.
	HitBytesPerSecond int64
}

// SharedRun is part of a prefix that several sessions share. It is copied to each node only once.
type SharedRun struct {
	Bytes  int64
	Copies []RunCopy // nodes that hold it
}

// RunCopy is one node's copy of a SharedRun.
type RunCopy struct {
	Node  ids.NodeID
	Bytes TierBytes // sums to SharedRun.Bytes
}

// Usage is the planner's input.
type Usage struct {
	Nodes    []NodeUsage
	Sessions []SessionUsage
	Shared   []SharedRun
}

// Weights defines the load that a rebalance evens out. The zero value considers only bytes.
type Weights struct {
	Bytes       float64 // bytes of sessions
	HotSessions float64 // sessions used within Options.HotWindow
	HitTraffic  float64 // hit throughput
}

// Options tunes the planner. Zero values select the defaults.
type Options struct {
	Weights Weights
	// Slack is the fraction by which a node may exceed its fair share before sessions move; the
	// default is 0.10. For hysteresis, a plan then unloads the node to within half that fraction.
	Slack float64
	// MaxUtilization is the usable fraction of each tier. The default is 0.95.
	MaxUtilization float64
	// HotWindow is how long a session stays hot after its last use. The default is one minute.
	HotWindow time.Duration
	// MaxMigrations and MaxBytes truncate the plan. 0 means unlimited.
	MaxMigrations int
	MaxBytes      int64
	// BytesPerSecond caps each node's bandwidth in the duration estimate. 0 means no cap.
	BytesPerSecond int64
	// DropCold makes a drain discard unreplicated cold blocks.
	DropCold bool
	// HasObjectStore lets a drain proceed without a target.
	HasObjectStore bool
}

const defaultMaxUtilization = 0.95

func (o Options) withDefaults() Options {
	if o.Weights == (Weights{}) {
		o.Weights.Bytes = 1
	}
	o.Slack = cmp.Or(o.Slack, 0.10)
	o.MaxUtilization = cmp.Or(o.MaxUtilization, defaultMaxUtilization)
	o.HotWindow = cmp.Or(o.HotWindow, time.Minute)
	return o
}
