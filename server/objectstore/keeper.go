package objectstore

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	dirstate "github.com/kvtier/kvtier/server/cluster/directory/state"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

const (
	// headroomDivisor sets the fraction of the budget that eviction keeps free for uploads.
	headroomDivisor = 10

	// reservationTTL is how long after its admission a pack may still appear.
	reservationTTL = requestTimeout + 15*time.Second

	// urgentTTL is how long other uploads give way to an urgent one that found no room, and will ask again.
	urgentTTL = 2 * retryDelay

	// newPackAge is how long a pack may seem to be behind a gap, because its predecessor is waiting for room.
	newPackAge = 5 * retryDelay

	maxDeletesPerPoll = 1 << 14
)

var errNotReady = fmt.Errorf("the object store is not ready: %w", paging.ErrUnavailable)

// keeper is the leader's account of the budget. A pack counts from its admission until a listing shows that
// it is gone, so slow deletes hold up uploads instead of overfilling the bucket. It is safe for concurrent
// use.
//
// The bucket holds at most storedBytes + reservedBytes + inheritedBytes: what the last listing found,
// what this leader has admitted beyond that, and what earlier leaders may have admitted. An upload is
// admitted only if that sum stays within the budget. A pack may count twice for a while, but every
// pack counts.
type keeper struct {
	cfg   *Config
	index *index

	// newerBytes is the size of the packs in later formats. They use up the budget, but are never evicted.
	newerBytes atomic.Int64

	mu sync.Mutex
	leadership
	since          time.Time // when the term was first observed
	isReady        bool      // storedBytes is from a listing that started since then
	inheritedBytes int64     // the most that uploads from earlier terms may add to storedBytes
	refusedBytes   int64     // of the uploads that found no room in this term, up to the headroom
	urgentUntil    time.Time // until then, only urgent uploads are admitted
	savingSince    time.Time // when this node began its first Save of the term; zero if it has not
	storedBytes    int64
	reserved       map[ids.BlockKey][]reservation // by anchor; packs that storedBytes may lack
	reservedBytes  int64
	reservedPacks  int

	stuck atomic.Pointer[map[string]bucket.Object] // see stuckObjects
}

// reservation is an admitted upload.
type reservation struct {
	id      packID
	node    ids.NodeID
	bytes   int64
	expires time.Time

	isUrgent bool // see ReservePackRequest.urgent
}

// leadership is this node's role in one Raft term.
type leadership struct {
	term     uint64 // 0 on a standalone node
	isLeader bool
}

// observe records this node's role in a cluster of the given size.
func (k *keeper) observe(l leadership, nodes int, now time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if l == k.leadership {
		return
	}

	// Another leader may have changed the bucket, so the account is invalid until the next listing.
	k.leadership = l
	k.since = now
	k.isReady = false
	k.refusedBytes = 0
	k.savingSince = time.Time{}

	// Any node may be running uploads that another leader admitted, or this one before a restart.
	k.inheritedBytes = 0
	if nodes > 1 {
		k.inheritedBytes = int64(nodes) * k.cfg.inFlightBytes()
	}
}

// awaitsListing reports whether this node is a new leader, which admits no upload before its first listing,
// or a leader that an urgent upload is asking for room.
func (k *keeper) awaitsListing() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.isLeader {
		return false
	}
	return !k.isReady || k.isUrgentWaitingLocked()
}

// isUrgentWaitingLocked reports whether an urgent upload has found no room lately, and will ask again.
func (k *keeper) isUrgentWaitingLocked() bool { return time.Now().Before(k.urgentUntil) }

// settle takes the result of a listing, and ends the reservations that this accounts for.
func (k *keeper) settle(storedBytes int64, listStart time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()

	// A listing that started before this term may lack packs that the previous leader has admitted.
	k.storedBytes = storedBytes
	k.isReady = !listStart.Before(k.since)

	if listStart.Sub(k.since) > reservationTTL {
		// Every upload of an earlier term had ended before the listing, which therefore counts it.
		k.inheritedBytes = 0
	} else if k.isReady {
		// Earlier leaders kept the budget too, so their uploads fit in the space that is free now. Whatever
		// this leader deletes from now on is room for new uploads.
		k.inheritedBytes = min(k.inheritedBytes, max(0, k.cfg.BudgetBytes-storedBytes))
	}

	// A listed pack is part of storedBytes now. One that is still missing after its time has failed.
	hasEnded := func(r reservation) bool { return k.index.wasListed(&r.id) || listStart.After(r.expires) }
	for anchor := range k.reserved {
		k.releaseLocked(anchor, hasEnded)
	}
}

// deleted ends the reservation of a pack that was deleted, which no listing would settle any more.
func (k *keeper) deleted(id *packID) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.releaseLocked(id.anchor, func(r reservation) bool { return r.id == *id })
}

// releaseLocked ends some of the reservations under an anchor.
func (k *keeper) releaseLocked(anchor ids.BlockKey, hasEnded func(reservation) bool) {
	k.reserved[anchor] = slices.DeleteFunc(k.reserved[anchor], func(r reservation) bool {
		if !hasEnded(r) {
			return false
		}
		k.reservedBytes -= r.bytes
		k.reservedPacks--
		return true
	})
	if len(k.reserved[anchor]) == 0 {
		delete(k.reserved, anchor)
	}
}

// reserve decides whether a node may upload a pack.
func (k *keeper) reserve(r reservation) *kvtierv1.ReservePackResponse {
	k.mu.Lock()
	defer k.mu.Unlock()

	if k.isBeingUploadedLocked(&r) || k.isStored(&r.id) {
		return &kvtierv1.ReservePackResponse{Duplicate: true}
	}

	// "Full" makes the node try again later, so it is also the answer while the account is invalid.
	full := &kvtierv1.ReservePackResponse{Full: true}
	if !k.isReady {
		return full
	}

	if !k.hasRoomLocked(r.bytes) {
		// Record the demand, so that the next eviction makes room for it; see electionHeadroom.
		k.refusedBytes = min(k.refusedBytes+r.bytes, k.cfg.BudgetBytes/headroomDivisor)
		if r.isUrgent {
			k.urgentUntil = time.Now().Add(urgentTTL)
		}
		return full
	}

	// Other uploads must not take the room that was made for an urgent one before that asks again.
	givesWay := !r.isUrgent && k.isUrgentWaitingLocked()
	if givesWay || !k.isLeader {
		return full
	}

	k.reserved[r.id.anchor] = append(k.reserved[r.id.anchor], r)
	k.reservedBytes += r.bytes
	k.reservedPacks++
	return &kvtierv1.ReservePackResponse{}
}

// isBeingUploadedLocked reports whether r can be left to another node that is uploading the same pages.
func (k *keeper) isBeingUploadedLocked(r *reservation) bool {
	// A draining node cannot wait to see whether the other upload succeeds.
	if r.isUrgent {
		return false
	}
	return slices.ContainsFunc(k.reserved[r.id.anchor], func(other reservation) bool {
		if other.node == r.node {
			return false // a node asks again only if its first upload has failed
		}
		return other.id.scope == r.id.scope && other.id.parts.Contains(r.id.parts)
	})
}

// isStored reports whether the bucket has a pack that makes this one needless.
func (k *keeper) isStored(id *packID) (found bool) {
	k.index.eachCopy(id.namespace, id.generation, &id.anchor, func(p *pack, _ int) {
		if p.parts.Contains(id.parts) {
			found = true
		}
	})
	return found
}

// hasRoomLocked reports whether one more pack stays within the limits on both bytes and packs.
func (k *keeper) hasRoomLocked(bytes int64) bool {
	usedBytes := k.storedBytes + k.inheritedBytes + k.reservedBytes
	usedPacks := k.index.len() + k.reservedPacks
	return usedBytes+bytes <= k.cfg.BudgetBytes && usedPacks < k.cfg.MaxPacks
}

// eachKept is index.each without the expired packs that are about to be deleted anyway.
func (k *keeper) eachKept(f func(*pack)) {
	// While deletes fail, an expired pack may stay for long, so its space must count.
	if len(k.stuckObjects()) > 0 {
		k.index.each(f)
		return
	}
	k.index.each(func(p *pack) {
		if !p.isExpired(k.index.limitsOf(p.tenant)) {
			f(p)
		}
	})
}

// beginSave records that this node is about to upload for a drain.
func (k *keeper) beginSave(now time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.savingSince = cmp.Or(k.savingSince, now)
}

// electionHeadroom returns the bytes to evict beyond the usual headroom, because uploads from earlier terms may
// take that. Only packs that were last used before usedBefore may provide them. An election evicts nothing until an
// upload lacks room, and leaves at least half of the bucket filled.
func (k *keeper) electionHeadroom() (bytes int64, usedBefore time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.refusedBytes == 0 {
		return 0, usedBefore
	}

	// The last node often leads only since the others were drained, and must not evict its own upload for that.
	usedBefore = cmp.Or(k.savingSince, time.Now()).Add(-newPackAge)
	freeBytes := min(k.inheritedBytes+k.refusedBytes, k.cfg.BudgetBytes/2)
	return max(0, freeBytes-k.cfg.BudgetBytes/headroomDivisor), usedBefore
}

// victims returns the packs to evict. Each comes from the tenant that stores the most, so every tenant can
// keep an equal share. Within a tenant, the least recently used chain goes first, from its end.
func (k *keeper) victims() (victims []bucket.Object) {
	bytes := k.newerBytes.Load()
	count := 0
	k.eachKept(func(p *pack) {
		bytes += p.bytes
		count++
	})

	// Evict to below the limits, so that uploads find room until the next poll.
	electionBytes, usedBefore := k.electionHeadroom()
	extraBytes := bytes + electionBytes - (k.cfg.BudgetBytes - k.cfg.BudgetBytes/headroomDivisor)
	extraPacks := count - (k.cfg.MaxPacks - k.cfg.MaxPacks/headroomDivisor)
	needsRoom := func() bool { return extraBytes > 0 || extraPacks > 0 }
	if !needsRoom() {
		return nil
	}

	// Whichever limit is exceeded, shares are measured in what it limits.
	isOverBytes := extraBytes > 0
	cost := func(p *pack) int64 {
		if isOverBytes {
			return p.bytes
		}
		return 1
	}

	queues := map[label][]*pack{}
	usage := map[label]int64{}
	for _, p := range k.evictionOrder() {
		queues[p.tenant] = append(queues[p.tenant], p)
		usage[p.tenant] += cost(p)
	}

	tenants := slices.Collect(maps.Keys(usage)) // those that may still have a victim
	stuck := k.stuckObjects()
	for needsRoom() && len(tenants) > 0 {
		largest := slices.MaxFunc(tenants, func(a, b label) int { return cmp.Compare(usage[a], usage[b]) })
		if len(queues[largest]) == 0 {
			tenants = slices.DeleteFunc(tenants, func(t label) bool { return t == largest })
			continue
		}

		p := queues[largest][0]
		queues[largest] = queues[largest][1:]

		// The room for the uploads of earlier terms is only a precaution, and is not worth a recent pack.
		isOnlyForElection := extraBytes <= electionBytes && extraPacks <= 0
		if isOnlyForElection && p.used.After(usedBefore) {
			continue
		}

		usage[largest] -= cost(p)
		name := p.name()
		victims = append(victims, bucket.Object{Name: name, Bytes: p.bytes})
		if len(victims) == maxDeletesPerPoll {
			break
		}

		// A delete that has failed before is tried again, but other packs must provide the room.
		if _, isStuck := stuck[name]; !isStuck {
			extraBytes -= p.bytes
			extraPacks--
		}
	}
	return victims
}

// evictionOrder returns copies of all packs, the least valuable first.
func (k *keeper) evictionOrder() []*pack {
	type ranked struct {
		*pack
		worth tier.Worth
	}
	var packs []ranked
	k.eachKept(func(p *pack) {
		packs = append(packs, ranked{new(*p), tier.Worth{LastUsed: p.used.UnixNano(), Position: p.position}})
	})
	tier.SortForSaving(packs,
		func(p *ranked) *tier.Worth { return &p.worth },
		func(p *ranked) (key, parent ids.BlockKey) { return p.anchor, p.previous })

	// A pack is useless without those before it, so the packs behind a gap go first.
	var usable, behindGap []*pack
	isReachable := map[ids.BlockKey]bool{{}: true} // the first pack of a chain follows the zero key
	for _, p := range packs {
		if isReachable[p.previous] {
			isReachable[p.anchor] = true
			usable = append(usable, p.pack)
		} else {
			behindGap = append(behindGap, p.pack)
		}
	}

	order := slices.Concat(usable, behindGap)
	slices.Reverse(order)
	return order
}

// observeLeader tells the keeper this node's role, and reports whether it is the leader.
func (s *Store) observeLeader(now time.Time) bool {
	leader, known := s.leader()
	l := leadership{isLeader: known && leader == s.node.ID}
	nodes := 1
	if node := s.node.Cluster.Node(); node != nil {
		l.term = node.Directory().Term()
		node.Directory().Read(func(state *dirstate.State) { nodes = len(state.Nodes()) })
	}
	s.keeper.observe(l, nodes, now)
	return l.isLeader
}

// ReservePack implements the PeerService method. s may be nil.
//
// Any request may report the packs that its node has used. Beyond that, it asks for the admission of an
// upload if it names a pack, and otherwise for the epoch.
func (s *Store) ReservePack(
	ctx context.Context,
	req *kvtierv1.ReservePackRequest,
) (*kvtierv1.ReservePackResponse, error) {
	if s == nil {
		return nil, fmt.Errorf("the leader has no object-store setting: %w", paging.ErrUnavailable)
	}

	now := time.Now()
	for used := req.GetUsed(); len(used) >= len(ids.BlockKey{}); used = used[len(ids.BlockKey{}):] {
		s.index.touch(ids.BlockKey(used), now)
	}
	if req.GetName() == "" {
		claimed, err := readClaim(s.cfg.ClaimFile)
		return &kvtierv1.ReservePackResponse{Epoch: claimed}, err
	}

	epoch := s.epoch.Load()
	if epoch == 0 {
		return nil, errNotReady
	}
	id, ok := parsePackName(req.GetName())
	isOfEpoch := ok && id.epoch == epoch
	isWellFormed := len(req.GetNode()) == len(ids.NodeID{}) && int64(req.GetBytes()) > 0
	if !isOfEpoch || !isWellFormed {
		return nil, fmt.Errorf("not a pack of epoch %d: %w", epoch, paging.ErrInvalid)
	}

	// The account is only valid while this node has been the leader without a break.
	s.observeLeader(now)
	resp := s.keeper.reserve(reservation{
		id:       id,
		node:     ids.NodeID(req.GetNode()),
		bytes:    int64(req.GetBytes()),
		expires:  now.Add(reservationTTL),
		isUrgent: req.GetUrgent(),
	})
	if resp.GetFull() {
		s.Wake() // only a poll can make room
	}
	return resp, nil
}

// stuckObjects returns the objects whose deletion has failed, by name. The result must not be modified.
func (k *keeper) stuckObjects() map[string]bucket.Object {
	if stuck := k.stuck.Load(); stuck != nil {
		return *stuck
	}
	return nil
}
