package state

import (
	"fmt"
	"slices"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// Size limits. A command that would exceed one is rejected.
const (
	maxNodes     = 1024  // including dead nodes
	maxRequests  = 65536 // entries in the dedupTable
	maxNameBytes = 64
	maxAddrBytes = 256
	maxTiers     = 8 // entries in a node's capacity
)

// Result is the outcome of a command.
type Result = kvtierv1.DirectoryResult

// Command results. See directory.proto.
const (
	OK      = kvtierv1.DirectoryResult_DIRECTORY_RESULT_OK
	Stale   = kvtierv1.DirectoryResult_DIRECTORY_RESULT_STALE
	Gap     = kvtierv1.DirectoryResult_DIRECTORY_RESULT_GAP
	Unknown = kvtierv1.DirectoryResult_DIRECTORY_RESULT_UNKNOWN
	Full    = kvtierv1.DirectoryResult_DIRECTORY_RESULT_FULL
	Invalid = kvtierv1.DirectoryResult_DIRECTORY_RESULT_INVALID
)

// The phases of a clean stop.
const (
	NotStopping   = kvtierv1.StopPhase_STOP_PHASE_UNSPECIFIED
	StopRequested = kvtierv1.StopPhase_STOP_PHASE_REQUESTED
	StopReleased  = kvtierv1.StopPhase_STOP_PHASE_RELEASED
)

// Node is the directory's record of a node.
type Node struct {
	ID          ids.NodeID
	Incarnation ids.Incarnation
	Release     release.Version // of its program, when it last joined
	Name        string
	PeerAddress string
	RPCAddress  string
	Capacity    []TierBytes // sorted by tier
	State       kvtierv1.NodeState
	SinceMillis int64           // when State was entered
	Sequence    uint64          // of the last claim batch applied in this incarnation
	MissedBatch bool            // claims may be missing; the node must repair them
	Claims      int64           // number of claims that the node has
	Cordon      kvtierv1.Cordon // set while the node is draining or drained
	Removed     bool            // permanently gone; see removal.go
	Successor   ids.NodeID      // the node that replaced it, if any

	NeverVotes bool
	StopPhase  kvtierv1.StopPhase

	// RemoveAtMillis is when the leader may remove the node, or 0. It is set only if this incarnation has stopped
	// serving, and has made sure that no later one serves before it has joined.
	RemoveAtMillis int64

	number  uint16               // a compact stand-in for ID in the claim table
	digests *[BucketCount]uint64 // hash of the node's claims in each bucket
}

// DirectoryOnly reports whether the node has announced a RAM tier of no bytes. It gets no pages and owns no sessions,
// but it may back up their hashes.
func (n *Node) DirectoryOnly() bool {
	return slices.Contains(n.Capacity, TierBytes{Tier: kvtierv1.Tier_TIER_RAM})
}

// HasDisks reports whether the node had a disk tier when it last joined.
func (n *Node) HasDisks() bool {
	return slices.ContainsFunc(n.Capacity, func(t TierBytes) bool { return t.Tier == kvtierv1.Tier_TIER_NVME })
}

// TierBytes is the budget of one tier.
type TierBytes struct {
	Tier  kvtierv1.Tier
	Bytes uint64
}

// Holder is a node that claims parts of a block.
type Holder struct {
	Node  ids.NodeID
	Parts paging.PartSet
}

// State is the directory's state machine. Reads may run concurrently with each other, but not with
// Apply or Snapshot.
type State struct {
	maxClaims           int64 // the claim budget: a limit on the total number of claims
	maxClaimsFromLeader bool  // maxClaims came from a command, not from local configuration

	version release.Version // the cluster version
	newest  release.Version // that this program supports; not replicated

	nowMillis     int64  // latest timestamp of any command
	applied       uint64 // number of commands applied
	nodes         map[ids.NodeID]*Node
	nodesByNumber []*Node                                          // numbers start at 1; nil entries are free
	namespaces    map[paging.NamespaceID]*kvtierv1.NamespaceRecord // records are immutable, because snapshots share them
	claims        claimTable
	sessions      sessionTable
	requests      dedupTable
	plans         map[planID]*Plan
	auditLog      auditLog
	purges        paging.PurgeList

	namespaceTotals namespaceTotals
	watcher         ClaimWatcher // not replicated
}

// New returns an empty state. maxClaims applies until a command carries the leader's budget.
func New(maxClaims int64) *State {
	return &State{
		maxClaims:     maxClaims,
		version:       release.First,
		newest:        release.Current,
		nodes:         map[ids.NodeID]*Node{},
		nodesByNumber: make([]*Node, 1),
		namespaces:    map[paging.NamespaceID]*kvtierv1.NamespaceRecord{},
		requests:      dedupTable{results: map[RequestID]Result{}},
		plans:         map[planID]*Plan{},
	}
}

// Apply executes a command, which it does not retain. It returns an error only for an unknown
// command type or version. The replica must then stop, because its state would diverge.
func (s *State) Apply(c *kvtierv1.DirectoryCommand) (Result, error) {
	// Time comes only from the log, so that every replica computes the same state. It never goes
	// backwards.
	s.nowMillis = max(s.nowMillis, c.GetNowUnixMs())
	if c.GetMaxClaims() > 0 {
		s.maxClaims = c.GetMaxClaims()
		s.maxClaimsFromLeader = true
	}

	s.applied++

	// A retried command returns its original result.
	id, hasID := toRequestID(c.GetRequestId())
	if hasID {
		if r, done := s.requests.results[id]; done {
			return r, nil
		}
	}

	r, err := s.applyVersioned(c)
	if err == nil && hasID {
		s.requests.add(id, r)
	}
	return r, err
}

// apply dispatches a command by its type.
func (s *State) apply(c *kvtierv1.DirectoryCommand) (Result, error) {
	switch c := c.GetCommand().(type) {
	case *kvtierv1.DirectoryCommand_ClaimBatch:
		return s.applyClaimBatch(c.ClaimBatch), nil
	case *kvtierv1.DirectoryCommand_ClaimRepair:
		return s.applyClaimRepair(c.ClaimRepair), nil
	case *kvtierv1.DirectoryCommand_DropClaims:
		return s.dropClaims(c.DropClaims), nil
	case *kvtierv1.DirectoryCommand_Tick:
		return OK, nil
	case *kvtierv1.DirectoryCommand_JoinNode:
		return s.joinNode(c.JoinNode), nil
	case *kvtierv1.DirectoryCommand_SetNodeState:
		return s.setNodeState(c.SetNodeState), nil
	case *kvtierv1.DirectoryCommand_RemoveNode:
		return s.removeNode(c.RemoveNode), nil
	case *kvtierv1.DirectoryCommand_PutNamespace:
		return s.putNamespace(c.PutNamespace), nil
	case *kvtierv1.DirectoryCommand_RemoveNamespace:
		return s.removeNamespace(c.RemoveNamespace), nil
	case *kvtierv1.DirectoryCommand_Session:
		return s.applySession(c.Session), nil
	case *kvtierv1.DirectoryCommand_ExpireSessions:
		return s.expireSessions(c.ExpireSessions), nil
	case *kvtierv1.DirectoryCommand_StartPlan:
		return s.startPlan(c.StartPlan), nil
	case *kvtierv1.DirectoryCommand_UpdatePlanSteps:
		return s.updateSteps(c.UpdatePlanSteps), nil
	case *kvtierv1.DirectoryCommand_StartPlanRound:
		return s.startRound(c.StartPlanRound), nil
	case *kvtierv1.DirectoryCommand_SetPlanState:
		return s.setPlanState(c.SetPlanState), nil
	case *kvtierv1.DirectoryCommand_SetPlanOptions:
		return s.updatePlanOptions(c.SetPlanOptions), nil
	case *kvtierv1.DirectoryCommand_UndrainNode:
		return s.undrainNode(c.UndrainNode), nil
	case *kvtierv1.DirectoryCommand_AppendAudit:
		return s.appendAudit(c.AppendAudit), nil
	case *kvtierv1.DirectoryCommand_PurgeNamespaces:
		return s.purgeNamespaces(c.PurgeNamespaces), nil
	case *kvtierv1.DirectoryCommand_FinalizeVersion:
		return s.finalizeVersion(c.FinalizeVersion), nil
	}
	return Invalid, fmt.Errorf("unknown directory command; upgrade this node: %w", paging.ErrIncompatible)
}

// DecodeNodeID converts a node ID from its wire form.
func DecodeNodeID(b []byte) (id ids.NodeID, ok bool) {
	return id, copy(id[:], b) == len(id) && len(b) == len(id)
}

// joinNode adds a node or updates its record. It rejects an older incarnation.
func (s *State) joinNode(c *kvtierv1.JoinNode) Result {
	id, ok := DecodeNodeID(c.GetNode())
	if !ok || c.GetIncarnation() == 0 || len(c.GetName()) > maxNameBytes ||
		len(c.GetPeerAddress()) > maxAddrBytes || len(c.GetRpcAddress()) > maxAddrBytes ||
		len(c.GetCapacity()) > maxTiers {
		return Invalid
	}

	n := s.nodes[id]
	if n == nil {
		n = s.addNode(id)
		if n == nil {
			return Full
		}
	}

	// Each restart has a higher incarnation, so a lower one is a delayed command or an outdated
	// copy of the node.
	inc := ids.Incarnation(c.GetIncarnation())
	if inc < n.Incarnation {
		return Stale
	}
	if inc > n.Incarnation {
		// A new incarnation restarts its sequence. It keeps its claims and reconciles them.
		n.Incarnation = inc
		n.Sequence = 0
		n.MissedBatch = n.Claims > 0
		n.RemoveAtMillis = 0
	}

	n.Release = release.Version(c.GetRelease())
	n.Name = c.GetName()
	n.PeerAddress = c.GetPeerAddress()
	n.RPCAddress = c.GetRpcAddress()
	n.NeverVotes = c.GetNeverVotes()
	n.StopPhase = NotStopping
	n.Capacity = n.Capacity[:0:0]
	for _, t := range c.GetCapacity() {
		n.Capacity = append(n.Capacity, TierBytes{t.GetTier(), t.GetBytes()})
	}

	// Joining brings back a node that had been removed, but a draining or drained node stays so.
	n.Removed, n.Successor = false, ids.NodeID{}
	s.replacePredecessors(n, c.GetPredecessors())
	s.markAlive(n)
	return OK
}

// changeNodeState changes a node's state and records the change in the audit log.
func (s *State) changeNodeState(n *Node, state kvtierv1.NodeState) {
	if n.State != state {
		s.audit(clusterRequester, "node "+nodeStateName(state), s.nodeDisplayName(n.ID[:]), "")
		n.State = state
		n.SinceMillis = s.nowMillis
	}
}

// addNode creates a node's record under the smallest free number, so that all replicas agree on it.
// It returns nil if the table is full.
func (s *State) addNode(id ids.NodeID) *Node {
	if len(s.nodes) >= maxNodes {
		return nil
	}

	number := slices.Index(s.nodesByNumber[1:], nil) + 1
	if number == 0 {
		number = len(s.nodesByNumber)
		s.nodesByNumber = append(s.nodesByNumber, nil)
	}

	n := &Node{ID: id, number: uint16(number), digests: new([BucketCount]uint64)}
	s.nodes[id] = n
	s.nodesByNumber[number] = n
	return n
}

// lookupIncarnation returns a node's record if the incarnation matches. Otherwise it returns nil,
// and the Result gives the reason.
func (s *State) lookupIncarnation(node []byte, incarnation uint64) (*Node, Result) {
	id, ok := DecodeNodeID(node)
	if !ok {
		return nil, Invalid
	}

	n := s.nodes[id]
	switch {
	case n == nil:
		return nil, Unknown
	case ids.Incarnation(incarnation) < n.Incarnation:
		return nil, Stale
	case ids.Incarnation(incarnation) > n.Incarnation:
		return nil, Unknown
	}
	return n, OK
}

// setNodeState applies the leader's report of a node's state, or advances the node's clean stop.
func (s *State) setNodeState(c *kvtierv1.SetNodeState) Result {
	n, r := s.lookupIncarnation(c.GetNode(), c.GetIncarnation())
	if n == nil {
		return r
	}
	if phase := c.GetStopPhase(); phase == StopRequested || phase == StopReleased {
		n.StopPhase = max(n.StopPhase, phase) // a request may be repeated after the release
		if c.GetRemoveAfterMs() > 0 && n.RemoveAtMillis == 0 {
			n.RemoveAtMillis = s.nowMillis + c.GetRemoveAfterMs()
		}
		return OK
	}

	if _, known := kvtierv1.NodeState_name[int32(c.GetState())]; !known ||
		c.GetState() == kvtierv1.NodeState_NODE_STATE_UNSPECIFIED {
		return Invalid
	}
	if n.Removed {
		return Stale // only a new join brings a removed node back
	}

	switch c.GetState() {
	case kvtierv1.NodeState_NODE_STATE_UP: // a draining or drained node stays so
		s.markAlive(n)
	case kvtierv1.NodeState_NODE_STATE_DRAINING:
		n.Cordon = kvtierv1.Cordon_CORDON_DRAINING
		s.changeNodeState(n, c.GetState())
	default:
		s.changeNodeState(n, c.GetState())
	}
	return OK
}

// removeNode marks a node as removed at an operator's request. Without a requester, it deletes the
// record of a stopped node that has no claims.
func (s *State) removeNode(c *kvtierv1.RemoveNode) Result {
	if c.GetRequester() != "" {
		return s.removeOnRequest(c)
	}

	id, ok := DecodeNodeID(c.GetNode())
	if !ok {
		return Invalid
	}

	n := s.nodes[id]

	// Claims refer to the node by its number, so the number can be freed only when it has none.
	switch {
	case n == nil:
		return OK
	case n.InService() || n.Claims > 0:
		return Stale
	}

	delete(s.nodes, id)
	s.nodesByNumber[n.number] = nil
	return OK
}
