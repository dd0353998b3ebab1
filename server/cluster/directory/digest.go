package directory

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvtier/kvtier/internal/ids"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
)

// Checksums cannot detect an entry that changed in memory or in transit, or a bug in the state
// machine. So the leader marks some of its ticks, each replica hashes its state at those entries in
// the background, and then compares that hash, its digest, with the voters' digests. A tick is an
// empty command that the leader commits every second.
const (
	minDigestInterval = 5 * time.Second
	maxDigestInterval = 10 * time.Minute
	digestCostFactor  = 100 // interval per unit of hashing time, so digests take 1% of one CPU
	compareInterval   = time.Second
	retainedDigests   = 4 // more than one, because replicas finish hashing at different times
)

// ReplicaStatus is the status that a replica reports to other replicas.
type ReplicaStatus = kvtierv1.GetReplicaStatusResponse

// checkpoint is a state whose digest is to be computed.
type checkpoint struct {
	fsm   *fsm
	index uint64
	state *dirstate.Checkpoint
}

// digestHistory holds a state machine's most recent digests, oldest first.
type digestHistory struct {
	mu      sync.Mutex
	digests []*kvtierv1.StateDigest
}

func (h *digestHistory) add(digest *kvtierv1.StateDigest) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.digests = append(h.digests[max(0, len(h.digests)-retainedDigests+1):], digest)
}

func (h *digestHistory) all() []*kvtierv1.StateDigest {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Clone(h.digests)
}

// digestInterval returns the time that the leader leaves between digests.
func (d *Directory) digestInterval() time.Duration {
	return min(max(minDigestInterval, digestCostFactor*time.Duration(d.digestNanos.Load())), maxDigestInterval)
}

// ReplicaStatus returns this replica's status. With confirmQuorum, a leader first commits an
// entry and, if that succeeds, sets the confirmed index.
func (d *Directory) ReplicaStatus(ctx context.Context, confirmQuorum bool) *ReplicaStatus {
	r := d.current.Load()

	// A damaged or stopped replica reports no instance, so that others neither count nor trust it.
	if d.awaitsReset() || d.Err() != nil {
		return &ReplicaStatus{}
	}

	status := &ReplicaStatus{Instance: r.id.instance, Digests: r.fsm.digests.all(), Disputed: d.dispute.Load() != nil}
	status.Isolated = d.StallReason() != ""
	status.LinkedNodes = d.linkedNodes()
	status.CanLeadStore = d.cfg.StoreAccess() == kvtierv1.ObjectStoreAccess_OBJECT_STORE_ACCESS_WORKING
	if confirmQuorum {
		// Committing a tick proves that this node leads a quorum. Everything committed before the
		// call is then applied here.
		tick, _ := proto.Marshal(tickCommand(false)) // never fails
		if _, err := d.ProposeAsLeader(ctx, tick); err == nil && r == d.current.Load() {
			status.ConfirmedIndex = r.fsm.index.Load()
		}
	}
	return status
}

// Values for the confirmQuorum parameter of pollReplicas.
const withQuorumCheck, statusOnly = true, false

// pollReplicas asks the selected live nodes for their status in parallel, and returns the responses
// that arrive in time.
func (d *Directory) pollReplicas(
	ctx context.Context,
	selected func(ids.NodeID) bool,
	confirmQuorum bool,
	timeout time.Duration,
) map[ids.NodeID]*ReplicaStatus {
	members := d.cfg.Peers.Members()
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	var mu sync.Mutex
	var calls sync.WaitGroup
	statuses := map[ids.NodeID]*ReplicaStatus{}
	for _, m := range members {
		if !m.Seen || m.ID == d.cfg.ID || !selected(m.ID) {
			continue
		}
		calls.Go(func() {
			if status, err := d.cfg.Peers.ReplicaStatus(ctx, m.ID, confirmQuorum); err == nil {
				mu.Lock()
				defer mu.Unlock()
				statuses[m.ID] = status
			}
		})
	}
	calls.Wait()
	return statuses
}

// digestLoop computes digests, and compares the latest with the voters' until a majority confirms
// it.
func (d *Directory) digestLoop() {
	tick := time.NewTicker(compareInterval)
	defer tick.Stop()

	var unverified *kvtierv1.StateDigest
	for {
		select {
		case <-d.ctx.Done():
			return
		case c := <-d.checkpoints:
			// Hash the checkpoint here, so that the state machine keeps applying commands. The
			// duration determines digestInterval.
			start := time.Now()
			hash, err := c.state.Digest()
			if err != nil {
				d.markDamaged(fmt.Errorf("its state at log index %d cannot be encoded: %w", c.index, err))
				continue
			}
			d.digestNanos.Store(int64(time.Since(start)))
			unverified = &kvtierv1.StateDigest{Index: c.index, Version: dirstate.DigestVersion, Hash: hash}
			c.fsm.digests.add(unverified)
		case <-tick.C:
			// The voters finish their digests at different times, so keep comparing until a
			// majority confirms the latest one.
			if unverified != nil && !d.awaitsReset() && d.compareDigests() >= unverified.GetIndex() {
				unverified = nil
			}
		}
	}
}

// compareDigests compares this replica with the voters and acts on the result. It returns the index
// at which a majority agrees with it, or 0.
func (d *Directory) compareDigests() (verified uint64) {
	r := d.current.Load()
	servers, _ := r.configuration()
	voters := slices.DeleteFunc(servers, func(s server) bool { return !s.voter })
	isVoter := func(node ids.NodeID) bool {
		return slices.ContainsFunc(voters, func(s server) bool { return s.node == node })
	}

	own := r.fsm.digests.all()
	statuses := d.pollReplicas(d.ctx, isVoter, statusOnly, d.cfg.StallTimeout)
	statuses[d.cfg.ID] = &ReplicaStatus{Instance: r.id.instance, Digests: own}

	// Count a response only if it comes from the replica instance that has the vote. A rebuilt
	// replica on the same node has another instance (see replicaID).
	byVoter := map[ids.NodeID][]*kvtierv1.StateDigest{}
	for _, voter := range voters {
		if status := statuses[voter.node]; status.GetInstance() == voter.instance {
			byVoter[voter.node] = status.GetDigests()
		}
	}

	result := compareWithVoters(own, byVoter, len(voters))

	// The result describes r, and must not be applied to a replica that has replaced it during the
	// poll.
	if r != d.current.Load() {
		return 0
	}

	switch result.verdict {
	case undecided:
	case agreed:
		d.dispute.Store(nil)
		return result.index
	case outvoted:
		d.markDamaged(fmt.Errorf("its state at log index %d differs from that of a majority (%s)",
			result.index, d.nodeNames(result.differing)))
	case disputed:
		// Resetting a replica without a majority could destroy the only correct state, so leave the
		// decision to the operator.
		dispute := fmt.Sprintf("this replica and %s differ at log index %d, and no majority decides between them; "+
			"nothing was reset; start any stopped voters, or compare \"kvtier sessions\" on these nodes and "+
			"run \"kvtier cluster recover\" on the correct one", d.nodeNames(result.differing), result.index)
		if d.dispute.Swap(&dispute) == nil {
			d.log.Error("directory replicas disagree", "problem", dispute)
		}
	}
	return 0
}

// nodeNames returns the sorted, comma-separated display names of nodes.
func (d *Directory) nodeNames(nodes []ids.NodeID) string {
	var names []string
	for _, node := range nodes {
		names = append(names, d.NodeName(node))
	}
	slices.Sort(names)
	return strings.Join(names, ", ")
}

// verdict is the result of comparing a replica with the voters.
type verdict uint8

const (
	undecided verdict = iota // too few comparable digests
	agreed                   // a majority has the same state
	outvoted                 // a majority shares another state
	disputed                 // a voter differs, but there is no majority
)

// comparison is a verdict, the log index at which it was reached, and the voters that differ there.
type comparison struct {
	verdict   verdict
	index     uint64
	differing []ids.NodeID
}

// compareWithVoters compares a replica's digests with those of the voters that responded, which
// include the replica itself if it votes. The latest index with a majority decides.
func compareWithVoters(
	own []*kvtierv1.StateDigest,
	byVoter map[ids.NodeID][]*kvtierv1.StateDigest,
	voters int,
) (result comparison) {
	quorum := voters/2 + 1
	for _, mine := range slices.Backward(own) {
		// Count the voters per hash. Only digests of the same log index and version are comparable.
		votes := map[string]int{}
		var differing []ids.NodeID
		for voter, digests := range byVoter {
			for _, theirs := range digests {
				if theirs.GetIndex() != mine.GetIndex() || theirs.GetVersion() != mine.GetVersion() {
					continue
				}
				votes[string(theirs.GetHash())]++
				if !bytes.Equal(theirs.GetHash(), mine.GetHash()) {
					differing = append(differing, voter)
				}
				break
			}
		}

		// Agreement at an earlier index does not settle a later dispute.
		if votes[string(mine.GetHash())] >= quorum {
			if result.verdict == undecided {
				result = comparison{verdict: agreed, index: mine.GetIndex()}
			}
			return result
		}

		// A sole voter is a quorum, but is no more likely to be right than this replica.
		for _, count := range votes {
			if count >= max(quorum, 2) {
				return comparison{outvoted, mine.GetIndex(), differing}
			}
		}
		if len(differing) > 0 && result.verdict == undecided {
			result = comparison{disputed, mine.GetIndex(), differing}
		}
	}
	return result
}
