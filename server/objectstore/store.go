package objectstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/zeebo/blake3"
	"golang.org/x/sync/semaphore"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/cluster/transport"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/server/objectstore/bucket"
	"github.com/kvtier/kvtier/tier"
)

const (
	// requestTimeout limits an upload, a delete, a pause in a listing, and the exchange of epochs and purges.
	requestTimeout = time.Minute

	// recordTimeout limits PersistPurges and checkOldVersions, for which an operator waits.
	recordTimeout = 5 * time.Second

	// A node that is not the leader adds one poll interval between listings for this many packs, because
	// stores charge for each page of a listing.
	packsPerInterval = 2000

	// pollsPerWarning is how often a node checks whether the store still keeps old versions.
	pollsPerWarning = 6

	// restFactor is the least pause after a listing or a scan, as a multiple of its duration.
	restFactor = 10

	// joinPollInterval is the pause while the node waits for its cluster.
	joinPollInterval = 100 * time.Millisecond

	// retryDelay is the pause while the node waits for its leader, unless the poll interval is shorter.
	retryDelay = time.Second
)

// Config holds the settings of a Store. All are required.
type Config struct {
	Bucket       bucket.Bucket
	URL          string // for display
	BudgetBytes  int64
	Epoch        uint32 // to start, if it is above the bucket's
	ClaimFile    string // where the node remembers its cluster's epoch; empty for nowhere
	Bandwidth    int64  // of this node's uploads, in bytes per second
	Requests     int    // concurrent reads
	MaxPacks     int
	PollInterval time.Duration
	StallTimeout time.Duration // how long a read may make no progress
	Logger       *slog.Logger

	// Keys returns the encryption keys, the preferred one first. Each poll calls it. It is nil for no encryption.
	Keys func() ([][]byte, error)
}

// inFlightBytes limits the admitted uploads of one node, so that a new leader knows how much may still arrive.
func (c *Config) inFlightBytes() int64 { return min(c.BudgetBytes/headroomDivisor, maxInFlightBytes) }

// Node is what a Store needs from the rest of its node.
type Node struct {
	ID        ids.NodeID
	Hierarchy *tier.Hierarchy
	Cluster   *cluster.Ref // nil on a standalone node, which is its own leader

	// StableName is set if the node has no data directory. Unlike ID, it is the same after a restart.
	StableName string

	// Purges returns the purges that Hierarchy has applied, and AdoptPurges applies those that it lacks.
	Purges      func() paging.PurgeList
	AdoptPurges func(paging.PurgeList)

	// Changed is called when the result of Runs may have changed.
	Changed func(anchor ids.BlockKey)
}

// Store is one node's access to the bucket. It is safe for concurrent use.
type Store struct {
	cfg  Config
	node Node

	index    index
	carrier  *transport.StoreCarrier
	keeper   keeper
	uploader uploader
	watchdog *watchdog     // is cfg.Bucket
	signal   chan struct{} // wakes pollLoop

	toDelete   chan []bucket.Object // has room unless isDeleting
	isDeleting atomic.Bool

	// epoch is 0 until the purges in the bucket have been applied, and after another cluster has taken over.
	epoch  atomic.Uint32
	writer atomic.Pointer[string] // the owner of epoch
	access atomic.Int32           // see Access

	usedBytes, readBytes, readRequests, uploadedBytes, deletedBytes, badPacks, failures atomic.Int64

	polling  chan struct{} // holds a token during a poll, and guards the fields below
	purges   purgeLog
	nextList time.Time // on the leader
	nextWarn time.Time // when purgeWarning is checked again

	mu        sync.Mutex
	pollErr   error  // result of the latest poll
	deleteErr error  // result of the latest round of deletes
	listed    bool   // a poll has succeeded
	recorded  uint64 // latest purge that the bucket records
	erased    uint64 // latest purge whose packs are gone
	readErr   error  // set while no pack is readable
	listErr   error  // see listing.skipped
	tracker   accessTracker

	listedAt     time.Time     // start of the latest complete listing
	listedLag    time.Duration // its erasureLag
	purgeWarning string        // why the store may keep copies of the erased packs
}

// New returns a Store that finds nothing until Run has polled the bucket.
func New(cfg Config) *Store {
	watched := &watchdog{Bucket: cfg.Bucket, running: map[*watchedRequest]bool{}}
	cfg.Bucket = watched

	s := &Store{
		cfg:      cfg,
		watchdog: watched,
		index:    index{limit: cfg.MaxPacks, byAnchor: map[ids.BlockKey][]*pack{}, byMember: map[uint64]*pack{}},
		signal:   make(chan struct{}, 1),
		toDelete: make(chan []bucket.Object, 1),
		polling:  make(chan struct{}, 1),
		tracker:  accessTracker{settleTime: minSettleTime + 2*cfg.PollInterval},
		purges:   purgeLog{bucket: cfg.Bucket, records: map[string]paging.Purge{}},
	}
	s.index.unreadable = map[*pack]*byteRange{}
	s.carrier = transport.NewStoreCarrier(s, cfg.Requests)
	s.keeper = keeper{cfg: &s.cfg, index: &s.index, reserved: map[ids.BlockKey][]reservation{}}
	s.uploader = uploader{
		rounds:   semaphore.NewWeighted(allRounds),
		slots:    fairslots.Pool{Slots: concurrentUploads},
		stopping: make(chan struct{}),
		stopped:  make(chan struct{}),
		read:     map[ids.BlockKey]bool{},
		problems: map[string]error{},
		limiter:  cluster.NewRateLimiter(cfg.Bandwidth),
		inFlight: semaphore.NewWeighted(cfg.inFlightBytes()),
	}
	return s
}

// Connect must be called once, before Run and AddPurgeProgress.
func (s *Store) Connect(node Node) { s.node, s.index.changed = node, node.Changed }

// Run polls the bucket and uploads blocks until ctx ends.
func (s *Store) Run(ctx context.Context) {
	var loops sync.WaitGroup
	defer loops.Wait()
	loops.Go(func() { s.uploadLoop(ctx) })
	loops.Go(func() { s.deleteLoop(ctx) })
	loops.Go(func() { s.recheckLoop(ctx) })
	loops.Go(func() { s.expireLoop(ctx) })
	loops.Go(func() { s.accessLoop(ctx) })
	s.pollLoop(ctx)
}

// Wake makes the Store poll the bucket now, as it should after a purge. s may be nil.
func (s *Store) Wake() {
	if s == nil {
		return
	}
	select {
	case s.signal <- struct{}{}:
	default:
	}
}

func (s *Store) pollLoop(ctx context.Context) {
	for ctx.Err() == nil {
		delay := min(joinPollInterval, s.cfg.PollInterval)
		if s.owner() != "" {
			delay = s.cfg.PollInterval
			if err := s.poll(ctx, false /* mustList */); errors.Is(err, errNotReady) { // Status reports all errors
				delay = min(delay, retryDelay)
			}
		}

		select {
		case <-ctx.Done():
		case <-s.signal:
		case <-time.After(delay):
		}
	}
}

// owner names the cluster or the standalone node. It is empty until a member knows its cluster's purges.
func (s *Store) owner() string {
	switch node := s.node.Cluster.Node(); {
	case s.node.StableName != "":
		sum := blake3.Sum256([]byte(s.node.StableName))
		return "node-" + ids.NodeID(sum[:]).String()
	case s.node.Cluster == nil:
		return "node-" + s.node.ID.String()
	case node != nil && node.CaughtUp():
		return clusterOwner(node.ID())
	}
	return ""
}

// leader returns the node that admits uploads and deletes packs, if one is known.
func (s *Store) leader() (_ ids.NodeID, known bool) {
	if node := s.node.Cluster.Node(); node != nil {
		return node.Directory().Leader()
	}
	return s.node.ID, s.node.Cluster == nil
}

// localPurges returns the purges that belong in the bucket.
func (s *Store) localPurges() paging.PurgeList {
	if s.node.Cluster == nil {
		return s.node.Purges()
	}
	return s.node.Purges().WithoutStandalone()
}

// poll exchanges purges with the bucket, and lists the packs if that is due.
func (s *Store) poll(ctx context.Context, mustList bool) error {
	select {
	case s.polling <- struct{}{}:
		defer func() { <-s.polling }()
	case <-ctx.Done():
		return ctx.Err()
	}

	purges, err := s.syncControl(ctx)
	if err == nil {
		err = s.syncPacks(ctx, purges, mustList)
	}

	// Whatever was done so far may have been done in the wrong store.
	if errors.Is(err, errNotWriter) || errors.Is(err, paging.ErrCorrupt) {
		s.epoch.Store(0)
		s.mu.Lock()
		s.recorded, s.erased = 0, 0
		s.mu.Unlock()
	}
	if ctx.Err() == nil {
		s.report(&s.pollErr, err)
	}
	return err
}

// report stores the result of an activity in last, and logs when it starts to fail.
func (s *Store) report(last *error, err error) {
	s.mu.Lock()
	wasFailing := *last != nil
	*last = err
	s.mu.Unlock()

	if err != nil {
		s.failures.Add(1)
	}
	if err != nil && !wasFailing {
		s.cfg.Logger.Warn("the object store is failing", "url", s.cfg.URL, "error", err)
	}
}

// syncControl confirms the epoch, and makes this node and the bucket know each other's purges. It returns
// those of the bucket.
func (s *Store) syncControl(ctx context.Context) (paging.PurgeList, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	owner := s.owner()
	if owner == "" {
		return nil, errNotReady
	}

	claimed, err := s.learnClaim(ctx)
	if err != nil {
		return nil, err
	}

	epoch, err := s.claimEpoch(ctx, owner, claimed)
	if err != nil {
		return nil, err
	}
	if err := s.rotateKey(ctx); err != nil {
		return nil, err
	}

	local := s.localPurges()
	purges, err := s.purges.sync(ctx, s.index.keys(), epoch, local)
	if err != nil {
		return nil, err
	}

	s.node.AdoptPurges(purges)
	s.writer.Store(&owner)
	s.epoch.Store(epoch)

	s.mu.Lock()
	defer s.mu.Unlock()
	s.recorded = local.Latest()
	return purges, nil
}

// syncPacks brings the index up to date. On the leader, it also chooses what to delete.
func (s *Store) syncPacks(ctx context.Context, purges paging.PurgeList, mustList bool) error {
	start := time.Now()
	isLeader := s.observeLeader(start)

	due := s.nextList
	if !isLeader {
		due = due.Add(s.cfg.PollInterval * time.Duration(s.index.len()/packsPerInterval))
	}

	s.mu.Lock()
	recorded, isErasing := s.recorded, s.erased < s.recorded
	s.mu.Unlock()
	if start.Before(due) && !mustList && !isErasing && !s.keeper.awaitsListing() {
		return nil
	}

	// An upload that began before a purge may land after this listing.
	uploadsAreNewer := s.uploader.beganAfter(recorded)
	found, err := s.list(ctx, purges)
	if err != nil {
		return fmt.Errorf("list the packs: %w", err)
	}
	if err := s.confirmEpoch(ctx); err != nil {
		return err
	}

	s.nextList = start.Add(restFactor * time.Since(start))
	s.usedBytes.Store(found.bytes)
	s.keeper.newerBytes.Store(found.newerBytes)

	s.report(&s.listErr, found.skipped)
	if !found.hasPurged {
		s.checkOldVersions(ctx, isErasing || (isLeader && found.erasureLag > 0))
	}

	s.mu.Lock()
	s.listed = true
	if found.skipped == nil {
		s.listedAt, s.listedLag = start, found.erasureLag
	}
	if found.hasPurged {
		s.erased = 0
	} else if uploadsAreNewer && found.skipped == nil {
		s.erased = recorded
	}
	s.mu.Unlock()

	if isLeader {
		s.keeper.settle(found.bytes, start)
	}

	if s.isDeleting.CompareAndSwap(false, true) {
		unwanted := found.bad
		if isLeader {
			unwanted = slices.Concat(found.bad, found.garbage, s.keeper.victims())
		}
		s.toDelete <- unwanted
	}
	return nil
}

// checkOldVersions updates purgeWarning before a purge completes, and from time to time while it is set.
func (s *Store) checkOldVersions(ctx context.Context, isErasing bool) {
	if !isErasing && (s.nextWarn.IsZero() || time.Now().Before(s.nextWarn)) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, recordTimeout)
	defer cancel()
	concern := s.cfg.Bucket.OldVersions(ctx)

	s.mu.Lock()
	defer s.mu.Unlock()
	s.purgeWarning, s.nextWarn = "", time.Time{}
	if concern != nil {
		s.purgeWarning = "object store: " + concern.Problem + "; " + concern.Fix
		s.nextWarn = time.Now().Add(pollsPerWarning * s.cfg.PollInterval)
	}
}

// listing is the outcome of Store.list.
type listing struct {
	bytes      int64           // of all packs and unfinished uploads
	hasPurged  bool            // some of them belong to a purged generation
	erasureLag time.Duration   // since the first of them has expired
	newerBytes int64           // of those in later formats
	garbage    []bucket.Object // purged, expired, abandoned, or beyond the limit of the index
	bad        []bucket.Object // found unreadable by this node
	skipped    error           // why some packs may be missing; the others stay in use, but no purge completes
}

// list makes the index equal to the bucket. It ignores objects whose names are not those of packs.
func (s *Store) list(ctx context.Context, purges paging.PurgeList) (found listing, _ error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	watchdog := time.AfterFunc(requestTimeout, cancel)
	defer watchdog.Stop()

	start, isPurged, epoch := time.Now(), purgedBy(purges), s.epoch.Load()
	wasFull := s.index.len() >= s.cfg.MaxPacks
	err := s.cfg.Bucket.List(ctx, packsDir, func(o bucket.Object) bool {
		watchdog.Reset(requestTimeout)
		name, isUpload := bucket.CutUploadSuffix(o.Name)
		id, ok := parsePackName(name)
		isNewer := !ok && isNewerPack(name)
		if (!ok && !isNewer) || id.epoch > epoch {
			return true
		}

		var isGarbage bool
		switch {
		case isPurged(id.scope):
			isGarbage, found.hasPurged = true, true
		case isNewer:
			found.newerBytes += o.Bytes
		case isUpload:
			isGarbage = start.Sub(o.Modified) > 2*requestTimeout
		default:
			isGarbage = !s.index.add(&id, o.Bytes, o.Modified, true /* listed */) && wasFull
		}

		found.bytes += o.Bytes
		if isGarbage && len(found.garbage) < maxDeletesPerPoll {
			found.garbage = append(found.garbage, o)
		}
		return true
	})
	if errors.Is(err, bucket.ErrPartialListing) {
		found.skipped = err
	} else if err != nil {
		return found, err
	}

	s.index.each(func(p *pack) {
		if p.seen.Before(start) {
			s.index.remove(&p.packID)
		} else if p.bad {
			found.bad = append(found.bad, bucket.Object{Name: p.name(), Bytes: p.bytes})
		} else if l := s.index.limitsOf(p.tenant); p.isExpired(l) {
			found.addExpired(p, l)
		}
	})
	return found, nil
}

// Runs returns the stored runs under an anchor, which must not be modified. s may be nil.
func (s *Store) Runs(anchor ids.BlockKey) []*runs.Members {
	if s == nil {
		return nil
	}
	return s.index.runsUnder(anchor)
}

// EachAnchor calls f with the anchors of a tenant's packs. s may be nil.
func (s *Store) EachAnchor(tenant paging.TenantTag, f func(ids.BlockKey)) {
	if s == nil {
		return
	}
	s.index.each(func(p *pack) {
		if p.anchor.Tenant() == tenant {
			f(p.anchor)
		}
	})
}

// MayHold reports whether a selector matches a pack, or the bucket's content is unknown. s may be nil.
func (s *Store) MayHold(selector paging.Selector) (found bool) {
	if s == nil {
		return false
	}

	found = s.isContentUnknown()
	s.index.each(func(p *pack) { found = found || p.isSelectedBy(selector) || p.isAtPathOf(selector) })
	return found
}

// isContentUnknown reports whether the node has yet to list the bucket, or has failed to.
func (s *Store) isContentUnknown() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.listed || s.pollErr != nil || s.listErr != nil
}

// UnknownModels counts the stored models that are not in known, and that selector may have meant by an alias.
// s may be nil.
func (s *Store) UnknownModels(selector paging.Selector, known map[paging.NamespaceID]*paging.Namespace) int {
	if s == nil || selector.Model == "" {
		return 0
	}

	// Aliases belong to a tenant, so each tenant's model counts separately.
	type model struct{ tenant, name label }
	named, tenant, unknown := labelOf(selector.Model), labelOf(selector.Tenant), map[model]bool{}
	s.index.each(func(p *pack) {
		isSelected := p.model == named || p.model == named.marked() || p.isAtPathOf(selector)
		if !isSelected && (selector.Tenant == "" || p.tenant == tenant) {
			unknown[model{p.tenant, p.model}] = true
		}
	})
	for _, ns := range known {
		delete(unknown, model{labelOf(ns.Tenant), labelOf(ns.Layout.Model)})
		delete(unknown, model{labelOf(ns.Tenant), labelOf(ns.Layout.Model).marked()})
	}
	return len(unknown)
}

// AddPurgeProgress adds to a node's status what remains to be done in the bucket. s may be nil.
func (s *Store) AddPurgeProgress(status *kvtierv1.NodePurgeStatus) {
	if s == nil {
		return
	}

	latest := s.localPurges().Latest()
	s.mu.Lock()
	defer s.mu.Unlock()

	status.Warning = s.purgeWarning
	switch err := cmp.Or(s.pollErr, s.listErr, s.deleteErr); {
	case s.erased >= latest:
	case err != nil:
		status.Error = cmp.Or(status.GetError(), "object store: "+err.Error())
	case s.recorded < latest:
		status.Error = cmp.Or(status.GetError(), "object store: the purge is not recorded there yet")
	default:
		status.Erasing = true
	}
}

// Status describes the store. It returns nil if s is nil.
func (s *Store) Status() *kvtierv1.ObjectStoreStatus {
	if s == nil {
		return nil
	}

	status := &kvtierv1.ObjectStoreStatus{
		Url:           s.cfg.URL,
		BudgetBytes:   uint64(s.cfg.BudgetBytes),
		UsedBytes:     uint64(s.usedBytes.Load()),
		Packs:         uint64(s.index.len()),
		ReadBytes:     uint64(s.readBytes.Load()),
		ReadRequests:  uint64(s.readRequests.Load()),
		UploadedBytes: uint64(s.uploadedBytes.Load()),
		DeletedBytes:  uint64(s.deletedBytes.Load()),
		BadPacks:      uint64(s.badPacks.Load()),
		Errors:        uint64(s.failures.Load()),
		Access:        s.Access(),
	}
	if s.writer.Load() != nil { // which implies that Connect has returned
		backlog := s.node.Hierarchy.Uploads().UploadBacklog()
		status.QueuedBlocks = uint64(backlog.Blocks + s.uploader.takenBlocks.Load())
		status.SkippedBlocks = uint64(backlog.SkippedBlocks + s.uploader.skippedBlocks.Load())
	}
	uploadErr := s.uploader.problem()

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.listed {
		status.Epoch = s.epoch.Load()
	}
	err := cmp.Or(s.pollErr, s.carrier.Problem(), s.readErr, s.listErr, s.deleteErr, uploadErr, s.watchdog.problem())
	if err = cmp.Or(err, s.tracker.restErr); err != nil {
		status.Problem = err.Error()
	}
	return status
}
