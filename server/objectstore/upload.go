package objectstore

import (
	"cmp"
	"context"
	"crypto/cipher"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/tier"
)

const (
	// A pack is copied out of the tiers before it is sent, so that a slow store pins no page.
	maxPackBytes      = 64 << 20
	concurrentUploads = 4
	maxInFlightBytes  = 1 << 30

	// minPacks keeps a pack smaller than the room that eviction makes.
	minPacks = 2 * headroomDivisor

	// maxQuantumBytes is how much bandwidth a tenant takes in one turn.
	maxQuantumBytes = 1 << 20

	allRounds      = 1 << 30 // more than there are tenants
	maxRoundBlocks = 1 << 17 // considered at once
	maxUsedAnchors = 1 << 14 // in one request
	saveAttempts   = 3

	reserveTimeout = 5 * time.Second
	roomTimeout    = 3 * reservationTTL
)

// These errors concern one pack, and say nothing about the store.
var (
	errOutdated  = errors.New("the blocks have changed or cannot be read")
	errDuplicate = errors.New("another node is uploading the blocks")
	errTooLarge  = errors.New("a block exceeds 1 GiB, or a tenth of object-store-size; raise that")
	errUntried   = errors.New("the uploads stopped before this pack")
)

func concernsOnePack(err error) bool {
	return errors.Is(err, errOutdated) || errors.Is(err, errDuplicate) || errors.Is(err, errTooLarge)
}

// uploader is the state that a node's uploads share.
type uploader struct {
	rounds   *semaphore.Weighted // a tenant's batch holds 1, and Save holds allRounds
	saves    atomic.Int32        // running calls of takeOver
	limiter  *cluster.RateLimiter
	slots    fairslots.Pool
	inFlight *semaphore.Weighted // see Config.inFlightBytes

	stopping chan struct{} // closed by Flush
	stopped  chan struct{} // closed when uploadLoop has returned

	takenBlocks   atomic.Int64 // in running batches and in retries
	skippedBlocks atomic.Int64

	mu       sync.Mutex
	purges   []uint64         // the node's latest purge at the start of each running upload
	problems map[string]error // by tenant; any successful upload clears them
	warnedAt time.Time
	read     map[ids.BlockKey]bool // anchors of the packs that were read since the last upload
}

// recordRead notes the use of a pack. The queues would miss it if its blocks were evicted before their turn.
func (u *uploader) recordRead(anchor ids.BlockKey) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if len(u.read) < maxUsedAnchors {
		u.read[anchor] = true
	}
}

// takeReads moves the anchors from recordRead to the end of used.
func (u *uploader) takeReads(used []byte) []byte {
	u.mu.Lock()
	defer u.mu.Unlock()
	for anchor := range u.read {
		used = append(used, anchor[:]...)
	}
	clear(u.read)
	return used
}

// setProblem records why a tenant's uploads fail, or nil. It reports whether there was no problem before.
func (u *uploader) setProblem(tenant string, err error) (isNew bool) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if err == nil {
		delete(u.problems, tenant)
		return false
	}
	isNew = len(u.problems) == 0
	u.problems[tenant] = err
	return isNew
}

func (u *uploader) clearProblems() {
	u.mu.Lock()
	defer u.mu.Unlock()
	clear(u.problems)
}

// problem returns why uploads fail, or nil.
func (u *uploader) problem() error {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, err := range u.problems {
		return fmt.Errorf("upload a pack: %w", err)
	}
	return nil
}

// mayWarn limits the warnings about skipped blocks to one per minute.
func (u *uploader) mayWarn() bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	if time.Since(u.warnedAt) < time.Minute {
		return false
	}
	u.warnedAt = time.Now()
	return true
}

// track records a running upload until end is called.
func (u *uploader) track(latestPurge uint64) (end func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.purges = append(u.purges, latestPurge)

	return func() {
		u.mu.Lock()
		defer u.mu.Unlock()
		i := slices.Index(u.purges, latestPurge)
		u.purges = slices.Delete(u.purges, i, i+1)
	}
}

// beganAfter reports whether all running uploads began after a purge.
func (u *uploader) beganAfter(generation uint64) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	return len(u.purges) == 0 || slices.Min(u.purges) >= generation
}

// blockSet holds local blocks along with their local ancestors, without which they would be useless.
type blockSet map[paging.BlockID]tier.BlockState

// sorted returns the blocks by namespace, parents first.
func (set blockSet) sorted() []tier.BlockState {
	return slices.SortedFunc(maps.Values(set), func(a, b tier.BlockState) int {
		return cmp.Or(slices.Compare(a.ID.Namespace[:], b.ID.Namespace[:]), cmp.Compare(a.Position, b.Position))
	})
}

// withAncestors follows each block's chain backward, up to and including a block for which stopsAt, if set, is true.
func (s *Store) withAncestors(blocks []paging.BlockID, stopsAt func(paging.BlockID) bool) blockSet {
	set := blockSet{}
	for _, id := range blocks {
		for id.Hash != (paging.BlockHash{}) {
			if _, known := set[id]; known {
				break
			}
			b := s.node.Hierarchy.BlockState(id)
			if b.Parts.IsEmpty() {
				break
			}
			set[id] = b
			if stopsAt != nil && stopsAt(id) {
				break
			}
			id.Hash = b.Parent
		}
	}
	return set
}

// setToSave returns what Save stores of blocks and their ancestors. Spare pages would only displace better ones.
func (s *Store) setToSave(blocks []paging.BlockID) blockSet {
	set := s.withAncestors(blocks, nil /* stopsAt */)
	for id, b := range set {
		b.Parts = b.Parts.Minus(b.Spare)
		set[id] = b
	}
	return set
}

// isStored reports whether a pack has any page of a block.
func (s *Store) isStored(id paging.BlockID) (found bool) {
	generation := s.node.Hierarchy.Generation(id.Namespace)
	s.index.eachCopy(id.Namespace, generation, new(ids.KeyOfBlock(id)), func(*pack, int) { found = true })
	return found
}

// sleep waits, and reports whether ctx is still live.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
	return ctx.Err() == nil
}

// CapacityBytes returns the size of the pages that the store holds before it evicts. It leaves room for
// their tags, because an upload that is slightly too large would evict parts of itself.
func (s *Store) CapacityBytes() int64 {
	const tagDivisor = 32 // enough for pages of 2 KiB and more
	return s.cfg.BudgetBytes - s.cfg.BudgetBytes/headroomDivisor - s.cfg.BudgetBytes/tagDivisor
}

// Save uploads local blocks, whether or not they were reused, and reports for each whether the store keeps
// it. The result omits the blocks that have left the node. Save gives up as soon as the store hangs.
func (s *Store) Save(ctx context.Context, blocks []paging.BlockID) (isKept map[paging.BlockID]bool, err error) {
	ctx, cancel := s.watchdog.guard(ctx)
	defer cancel()

	for batch := range slices.Chunk(blocks, maxRoundBlocks) {
		if err := s.saveWithRetries(ctx, batch); err != nil && !concernsOnePack(err) {
			return nil, cmp.Or(context.Cause(ctx), err)
		}
	}

	if err := s.poll(ctx, true /* mustList */); err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return s.findKept(ctx, blocks), nil
}

// saveWithRetries repeats saveBatch until it succeeds, up to saveAttempts times.
func (s *Store) saveWithRetries(ctx context.Context, blocks []paging.BlockID) (err error) {
	for attempt := 1; ; attempt++ {
		// A listing shows what other nodes have stored, which may be only some of these blocks.
		if err = s.poll(ctx, true /* mustList */); err == nil {
			err = s.saveBatch(ctx, blocks)
		}

		delay := s.cfg.PollInterval
		if concernsOnePack(err) {
			delay = min(delay, retryDelay)
		}
		if err == nil || attempt == saveAttempts || !sleep(ctx, delay) {
			return err
		}
	}
}

// findKept implements the result of Save. The room for the last uploads may come from the first ones, so it
// counts neither evicted packs nor those that are next.
func (s *Store) findKept(ctx context.Context, blocks []paging.BlockID) map[paging.BlockID]bool {
	// Running deletes were chosen before the last uploads, and may differ from the victims below.
	for deadline := time.Now().Add(hangTimeout); s.isDeleting.Load() && time.Now().Before(deadline); {
		if !sleep(ctx, hangCheckInterval) {
			break
		}
	}
	victims := map[packID]bool{}
	for _, o := range s.keeper.victims() {
		id, _ := parsePackName(o.Name)
		victims[id] = true
	}

	isKept := make(map[paging.BlockID]bool, len(blocks))
	for batch := range slices.Chunk(blocks, maxRoundBlocks) {
		set := s.setToSave(batch)
		drafts, _ := s.cutPacks(set, victims)
		isMissing := map[paging.BlockID]bool{}
		for _, d := range drafts {
			for _, id := range d.blocks() {
				isMissing[id] = true
			}
		}
		for _, id := range batch {
			if _, isLocal := set[id]; isLocal {
				isKept[id] = !isMissing[id]
			}
		}
	}
	return isKept
}

// takeOver stops the tenants' uploads until release is called.
func (u *uploader) takeOver(ctx context.Context) (release func(), _ error) {
	u.saves.Add(1)
	defer u.saves.Add(-1)
	return func() { u.rounds.Release(allRounds) }, u.rounds.Acquire(ctx, allRounds)
}

// saveBatch stores blocks and their ancestors. The tenants' uploads give way to it. It returns an error that
// concerns one pack only if there is no other.
func (s *Store) saveBatch(ctx context.Context, blocks []paging.BlockID) error {
	release, err := s.uploader.takeOver(ctx)
	if err != nil {
		return err
	}
	defer release()

	drafts, used := s.cutPacks(s.setToSave(blocks), nil /* victims */)
	drafts = slices.DeleteFunc(drafts, func(d *draft) bool { return s.index.isExpired(&d.packID) })
	s.keeper.beginSave(time.Now())
	s.upload(ctx, fairslots.Operator, drafts, used)
	for _, d := range drafts {
		if d.err != nil && (err == nil || concernsOnePack(err)) {
			err = fmt.Errorf("upload a pack: %w", d.err)
		}
	}
	return err
}

// upload stores drafts on behalf of a tenant or of fairslots.Operator, and sets the err of each. It also tells the
// leader which stored packs were used.
func (s *Store) upload(ctx context.Context, owner string, drafts []*draft, used []byte) {
	used = s.uploader.takeReads(used)

	// Record the uses here too, so that findKept expects the same victims as the leader.
	now := time.Now()
	for anchor := range slices.Chunk(used, len(ids.BlockKey{})) {
		s.index.touch(ids.BlockKey(anchor), now)
	}
	for anchors := range slices.Chunk(used, maxUsedAnchors*len(ids.BlockKey{})) {
		if _, err := s.askLeader(ctx, &kvtierv1.ReservePackRequest{Used: anchors}); err != nil {
			break // uses are hints, which a new leader would forget anyway
		}
	}
	if len(drafts) == 0 {
		return
	}

	// Packs in an unmounted mount point would be lost, and hidden from purges.
	err := s.confirmEpoch(ctx)
	if err == nil {
		s.uploadPacks(ctx, owner, drafts)
		if err = s.confirmEpoch(ctx); !errors.Is(err, errNotWriter) {
			return
		}
	}
	s.failures.Add(1)
	for _, d := range drafts {
		d.err = err
	}
}

// uploadPacks uploads drafts within the owner's share of the bandwidth. It leaves the rest untried once several
// have failed in a row, or a drain needs the store.
func (s *Store) uploadPacks(ctx context.Context, owner string, drafts []*draft) {
	u := &s.uploader
	var uploads sync.WaitGroup
	defer uploads.Wait()

	var credit, failuresInARow atomic.Int64
	mustStop := func() bool {
		return failuresInARow.Load() >= concurrentUploads || (owner != fairslots.Operator && u.saves.Load() > 0)
	}
	var remaining int64
	for _, d := range drafts {
		remaining += d.bytes
		d.isUrgent = owner == fairslots.Operator
	}

	for _, d := range drafts {
		// The limiter serves its callers in order, and each owner asks for one quantum at a time. So they get
		// equal bandwidth, whatever the sizes of their packs.
		for credit.Load() < d.bytes {
			quantum := max(0, min(u.limiter.ChunkBytes(maxQuantumBytes), remaining-credit.Load()))
			if mustStop() || u.limiter.Wait(ctx, quantum) != nil {
				return
			}
			credit.Add(quantum)
		}
		credit.Add(-d.bytes)
		remaining -= d.bytes

		release, err := u.slots.Acquire(ctx, owner)
		if err != nil {
			return
		}
		if mustStop() {
			release()
			return
		}

		uploads.Go(func() {
			defer release()
			switch d.err = s.uploadPack(ctx, d); {
			case d.err == nil:
				failuresInARow.Store(0)
				u.clearProblems()
			case concernsOnePack(d.err), errors.Is(d.err, errUntried):
				credit.Add(d.bytes)
			case ctx.Err() == nil:
				failuresInARow.Add(1)
				s.failures.Add(1)
			}
		})
	}
}

// draft is a pack that has not been uploaded.
type draft struct {
	packID
	layout *paging.Layout
	hashes []paging.BlockHash
	bytes  int64 // of its pages
	err    error // the result of its upload
	isSent bool  // the store has been asked to take it

	isUrgent bool // see ReservePackRequest.urgent
}

// mayBeBad reports whether the store has refused d, and might take another pack. A full store does not,
// even if it has room for a probe.
func (d *draft) mayBeBad() bool {
	return d.isSent && d.err != nil && !errors.Is(d.err, paging.ErrNoSpace)
}

func (d *draft) blocks() []paging.BlockID {
	blocks := make([]paging.BlockID, len(d.hashes))
	for i, hash := range d.hashes {
		blocks[i] = paging.BlockID{Namespace: d.namespace, Hash: hash}
	}
	return blocks
}

// chainEnd says where the blocks that follow a block can be found or put.
type chainEnd struct {
	anchor ids.BlockKey // of a pack that has the block, or of draft
	draft  *draft       // nil if it is stored
}

// cutPacks returns the packs that would store the missing blocks of set, parents first, and the packed
// anchors of those that have the others. It ignores the packs in victims.
func (s *Store) cutPacks(set blockSet, victims map[packID]bool) (drafts []*draft, used []byte) {
	blocks := set.sorted()
	var ns *paging.Namespace
	var current scope
	limit := min(maxPackBytes, s.cfg.BudgetBytes/minPacks)
	ends := make(map[paging.BlockID]chainEnd, len(blocks))
	for _, b := range blocks {
		if id := b.ID.Namespace; ns == nil || id != current.namespace {
			if ns, _ = s.node.Hierarchy.Namespace(id); ns == nil {
				continue
			}
			current = scopeOf(id, ns, s.node.Hierarchy.Generation(id))
		}

		key, parent := ids.KeyOfBlock(b.ID), ends[paging.BlockID{Namespace: b.ID.Namespace, Hash: b.Parent}]
		missing, startsPack := b.Parts.Minus(b.Pageless), false
		var end chainEnd
		s.index.eachCopy(current.namespace, current.generation, &key, func(p *pack, offset int) {
			if !victims[p.packID] {
				missing, end.anchor = missing.Minus(p.parts), p.anchor
				startsPack = startsPack || offset == 0
			}
		})
		if startsPack {
			used = append(used, key[:]...)
		}
		if missing.IsEmpty() {
			ends[b.ID] = end
			continue
		}

		d, parts, bytes := parent.draft, missing.Union(b.Pageless), int64(ns.Layout.BytesOf(missing))
		continues := d != nil && !paging.StartsRun(int(b.Position)) && d.hashes[len(d.hashes)-1] == b.Parent &&
			int(b.Position) == int(d.position)+len(d.hashes) && d.parts == parts && d.bytes+bytes <= limit
		if !continues {
			id := packID{scope: current, anchor: key, position: b.Position, parts: parts}
			d = &draft{packID: id, layout: &ns.Layout, err: errUntried}
			d.previous = parent.anchor
			if seconds := s.index.limitsOf(current.tenant).MaxAgeSeconds; seconds != 0 {
				d.age = packAge{b.LastUsed, seconds}
			}
			drafts = append(drafts, d)
		}
		d.hashes, d.bytes = append(d.hashes, b.ID.Hash), d.bytes+bytes
		d.age.lastUsed = min(d.age.lastUsed, b.LastUsed)
		end.anchor, end.draft = d.anchor, d
		ends[b.ID] = end
	}
	return drafts, used
}

// uploadPack stores one pack.
func (s *Store) uploadPack(ctx context.Context, d *draft) error {
	// Each attempt has its own salt, because a block may have been recomputed with other bytes since the last.
	keys := s.index.keys()
	d.key, d.salt = keys.active, newSalt()
	clear(d.salt[len(d.salt)-ageBytes:])
	d.run = runs.MembersOf(cluster.ClaimKeys(d.namespace, d.hashes))
	_, size := d.offsets(d.layout)
	if size > s.cfg.inFlightBytes() {
		return errTooLarge
	}
	if err := s.uploader.inFlight.Acquire(ctx, size); err != nil {
		return err
	}
	defer s.uploader.inFlight.Release(size)

	if d.epoch = s.epoch.Load(); d.epoch == 0 {
		return errNotReady
	}
	latestPurge := s.node.Hierarchy.LatestPurge()
	defer s.uploader.track(latestPurge)()

	aead, err := keys.cipherFor(d.key, d.salt, d.name())
	if err != nil {
		return err
	}
	data, err := s.encode(ctx, d, aead)
	if err != nil {
		return fmt.Errorf("%w: %w", errOutdated, err)
	}
	if err := s.awaitRoom(ctx, d, len(data), latestPurge); err != nil {
		return err
	}

	if s.index.isExpired(&d.packID) {
		return errOutdated
	}

	// Once admitted, the pack counts against the budget whether or not it arrives.
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	d.isSent = true
	if err := s.cfg.Bucket.Put(ctx, d.name(), data); err != nil {
		return err
	}
	s.uploadedBytes.Add(int64(len(data)))
	s.index.add(&d.packID, int64(len(data)), time.Now(), false /* listed */)
	return nil
}

// encode returns the content of a pack, encrypted unless aead is nil. It fails if a page is gone or purged.
func (s *Store) encode(ctx context.Context, d *draft, aead cipher.AEAD) ([]byte, error) {
	blocks := make([]paging.BlockParts, len(d.hashes))
	for i, hash := range d.hashes {
		blocks[i] = paging.BlockParts{Hash: hash, Parts: d.layout.PagesAt(int(d.position)+i, d.parts)}
	}
	reader, err := s.node.Hierarchy.OpenBackupReader(d.namespace, blocks)
	if err != nil {
		return nil, err
	}
	defer reader.Close()
	if reader.Generation() != d.generation {
		return nil, paging.ErrNotFound
	}

	// The tag uses the checksum that the page was stored with, so damage in RAM is detected too.
	offsets, size := d.offsets(d.layout)
	data := make([]byte, size)
	put := func(page tier.PeerPage, bytes []byte, sum uint64) {
		offset := offsets[page.Part][page.Block]
		dst, tag := data[offset:], d.tag(d.hashes[page.Block], page.Part, offset, sum)
		copy(dst[copy(dst, bytes):], tag[:])
		if aead != nil {
			aead.Seal(dst[:0], nonceAt(offset), dst[:len(bytes)+tagBytes], nil)
		}
	}

	var toLoad []tier.PeerPage
	for i, block := range blocks {
		for _, part := range block.Parts.All() {
			page := tier.PeerPage{Block: i, Part: part}
			if bytes, sum, _, _ := reader.Page(i, part); bytes != nil {
				put(page, bytes, sum)
			} else {
				toLoad = append(toLoad, page)
			}
		}
	}

	type loaded struct {
		page  tier.PeerPage
		bytes []byte
		sum   uint64
		err   error
	}
	results := make(chan loaded, len(toLoad))
	reader.Load("object store", toLoad, func(i int, bytes []byte, sum uint64, err error) {
		results <- loaded{toLoad[i], bytes, sum, err}
	})
	for range toLoad {
		select {
		case r := <-results:
			if r.err != nil {
				return nil, r.err
			}
			put(r.page, r.bytes, r.sum)
			reader.Release(1)
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return data, nil
}

// awaitRoom waits until the leader admits a pack. It gives up at a purge after latestPurge, which may cover
// the pack and cannot complete while the upload runs.
func (s *Store) awaitRoom(ctx context.Context, d *draft, bytes int, latestPurge uint64) error {
	req := &kvtierv1.ReservePackRequest{Node: s.node.ID[:], Name: d.name(), Bytes: uint64(bytes), Urgent: d.isUrgent}
	for deadline := time.Now().Add(roomTimeout); time.Now().Before(deadline); {
		if s.node.Hierarchy.LatestPurge() != latestPurge {
			return errOutdated
		}

		switch resp, err := s.askLeader(ctx, req); {
		case err != nil:
			return err
		case resp.GetDuplicate():
			return errDuplicate
		case !resp.GetFull():
			return nil
		case !d.isUrgent && s.uploader.saves.Load() > 0:
			return errUntried // a drain is waiting for this upload to end
		case !sleep(ctx, min(retryDelay, s.cfg.PollInterval)):
			return ctx.Err()
		}
	}
	return fmt.Errorf("the leader has made no room; see its status: %w", paging.ErrNoSpace)
}

func (s *Store) askLeader(
	ctx context.Context,
	req *kvtierv1.ReservePackRequest,
) (*kvtierv1.ReservePackResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, reserveTimeout)
	defer cancel()

	leader, known := s.leader()
	switch {
	case !known:
		return nil, fmt.Errorf("the cluster has no leader: %w", paging.ErrUnavailable)
	case leader == s.node.ID:
		return s.ReservePack(ctx, req)
	}

	node := s.node.Cluster.Node()
	resp, err := node.Peer(leader).ReservePack(ctx, req)
	if err != nil {
		return nil, fmt.Errorf("ask the leader, %s (see its status): %w", node.Directory().NodeName(leader), err)
	}
	return resp, nil
}
