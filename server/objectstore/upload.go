package objectstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/server/cluster"
	"github.com/kvtier/kvtier/server/cluster/runs"
	"github.com/kvtier/kvtier/tier"
)

const (
	// A pack is copied out of the tiers before it is sent, so that a slow store pins no page.
	maxPackBytes      = 64 << 20
	concurrentUploads = 4
	maxInFlightBytes  = 1 << 30

	// minPacks keeps a pack smaller than the room that eviction makes.
	minPacks = 2 * headroomDivisor

	maxRoundBlocks = 1 << 17 // considered at once
	maxUsedAnchors = 1 << 14 // in one request
	saveAttempts   = 3

	reserveTimeout = 5 * time.Second
	roomTimeout    = 3 * reservationTTL
)

// These errors concern one pack, and do not stop the others.
var (
	errOutdated = errors.New("the blocks have changed, or another node is uploading them")
	errTooLarge = errors.New("a block exceeds 1 GiB, or a tenth of object-store-size; raise that")
)

func stopsUploads(err error) bool {
	return err != nil && !errors.Is(err, errOutdated) && !errors.Is(err, errTooLarge)
}

// uploader is the state of a node's uploads.
type uploader struct {
	running  chan struct{} // holds a token during a round
	limiter  *cluster.RateLimiter
	inFlight *semaphore.Weighted // see Config.inFlightBytes

	mu     sync.Mutex
	purges []uint64 // the node's latest purge at the start of each running upload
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

func (s *Store) withAncestors(blocks []paging.BlockID) blockSet {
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
			set[id], id.Hash = b, b.Parent
		}
	}
	return set
}

// uploadLoop uploads the blocks that were reused or retained since its last complete pass. It does not
// upload an evicted pack again until its blocks are used again.
func (s *Store) uploadLoop(ctx context.Context) {
	var since uint32
	var retained map[ids.BlockKey]bool
	for rest := s.cfg.PollInterval; sleep(ctx, rest); {
		h := s.node.Hierarchy
		isLoading := slices.ContainsFunc(h.Disks(), func(d tier.DiskStatus) bool { return d.State == tier.Loading })
		if status := s.Status(); isLoading || status.GetEpoch() == 0 {
			continue
		}

		// The scan holds no lock during a call, so it can wait for a full batch to be uploaded.
		var err error
		var batch []paging.BlockID
		var uploading time.Duration
		flush := func() {
			start := time.Now()
			if len(batch) > 0 && !stopsUploads(err) {
				err = cmp.Or(s.upload(ctx, batch), err)
			}
			batch, uploading = batch[:0], uploading+time.Since(start)
		}

		start, nowRetained := time.Now(), map[ids.BlockKey]bool{}
		h.ScanBlocks(func(b tier.BlockState) {
			isNew := b.Reused && b.LastUsed >= since
			if b.Retained {
				key := ids.KeyOfBlock(b.ID)
				nowRetained[key], isNew = true, isNew || !retained[key]
			}
			if isNew {
				batch = append(batch, b.ID)
			}
			if len(batch) == maxRoundBlocks {
				flush()
			}
		})
		flush()

		// A hit has the time at which its fetch began, which may be well before it is recorded.
		if err == nil {
			since, retained = uint32(start.Add(-2*s.cfg.PollInterval-time.Second).Unix()), nowRetained
		}
		if ctx.Err() == nil && !errors.Is(err, errOutdated) {
			s.report(&s.uploadErr, err)
		}
		rest = max(s.cfg.PollInterval, restFactor*(time.Since(start)-uploading))
	}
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
	const tagDivisor = 32 // enough for pages of 1 KiB and more
	return s.cfg.BudgetBytes - s.cfg.BudgetBytes/headroomDivisor - s.cfg.BudgetBytes/tagDivisor
}

// Save uploads local blocks, whether or not they were reused, and reports for each whether the store keeps
// it. The result omits the blocks that have left the node. Save gives up as soon as the store hangs.
func (s *Store) Save(ctx context.Context, blocks []paging.BlockID) (isKept map[paging.BlockID]bool, err error) {
	ctx, cancel := s.watchdog.guard(ctx)
	defer cancel()

	for batch := range slices.Chunk(blocks, maxRoundBlocks) {
		// A listing shows what other nodes have stored, which may be only some of these blocks.
		for attempt := 1; ; attempt++ {
			if err = s.poll(ctx, true /* mustList */); err == nil {
				err = s.upload(ctx, batch)
			}
			if err == nil || attempt == saveAttempts || !sleep(ctx, s.cfg.PollInterval) {
				break
			}
		}
		if err != nil {
			return nil, cmp.Or(context.Cause(ctx), err)
		}
	}

	if err := s.poll(ctx, true /* mustList */); err != nil {
		return nil, cmp.Or(context.Cause(ctx), err)
	}
	return s.findKept(ctx, blocks), nil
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
		set := s.withAncestors(batch)
		drafts, _ := s.cutPacks(set, victims)
		isMissing := map[paging.BlockID]bool{}
		for _, d := range drafts {
			for _, hash := range d.hashes {
				isMissing[paging.BlockID{Namespace: d.namespace, Hash: hash}] = true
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

// upload stores blocks and their ancestors, and tells the leader which stored packs they use.
func (s *Store) upload(ctx context.Context, blocks []paging.BlockID) error {
	select {
	case s.uploader.running <- struct{}{}:
		defer func() { <-s.uploader.running }()
	case <-ctx.Done():
		return ctx.Err()
	}

	// Record the uses here too, so that findKept expects the same victims as the leader.
	drafts, used := s.cutPacks(s.withAncestors(blocks), nil /* victims */)
	now := time.Now()
	for anchor := range slices.Chunk(used, len(ids.BlockKey{})) {
		s.index.touch(ids.BlockKey(anchor), now)
	}
	for anchors := range slices.Chunk(used, maxUsedAnchors*len(ids.BlockKey{})) {
		if _, err := s.askLeader(ctx, &kvtierv1.ReservePackRequest{Used: anchors}); err != nil {
			return err
		}
	}

	if len(drafts) == 0 {
		return nil
	}

	// Packs in an unmounted mount point would be lost, and hidden from purges.
	if err := s.confirmEpoch(ctx); err != nil {
		return err
	}

	errs := make([]error, len(drafts))
	uploads, uploadCtx := errgroup.WithContext(ctx)
	uploads.SetLimit(concurrentUploads)
	for i, d := range drafts {
		uploads.Go(func() error {
			if errs[i] = s.uploadPack(uploadCtx, d); stopsUploads(errs[i]) {
				return fmt.Errorf("upload a pack: %w", errs[i])
			}
			return nil
		})
	}
	if err := uploads.Wait(); err != nil {
		return err
	}
	return cmp.Or(s.confirmEpoch(ctx), cmp.Or(errs...))
}

// draft is a pack that has not been uploaded.
type draft struct {
	packID
	layout *paging.Layout
	hashes []paging.BlockHash
	bytes  int64 // of its pages
}

// chainEnd says where the blocks that follow a block can be found or put.
type chainEnd struct {
	anchor ids.BlockKey // of a pack that has the block, or of draft
	draft  *draft       // nil if it is stored
}

// cutPacks returns the packs that would store the missing blocks of set, parents first, and the packed
// anchors of those that have the others. It ignores the packs in victims.
func (s *Store) cutPacks(set blockSet, victims map[packID]bool) (drafts []*draft, used []byte) {
	blocks := slices.SortedFunc(maps.Values(set), func(a, b tier.BlockState) int {
		return cmp.Or(slices.Compare(a.ID.Namespace[:], b.ID.Namespace[:]), cmp.Compare(a.Position, b.Position))
	})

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
			id := packID{scope: current, anchor: key, position: b.Position, parts: parts, nonce: rand.Uint32()}
			d = &draft{packID: id, layout: &ns.Layout}
			d.previous = parent.anchor
			drafts = append(drafts, d)
		}
		d.hashes, d.bytes = append(d.hashes, b.ID.Hash), d.bytes+bytes
		end.anchor, end.draft = d.anchor, d
		ends[b.ID] = end
	}
	return drafts, used
}

// uploadPack stores one pack.
func (s *Store) uploadPack(ctx context.Context, d *draft) error {
	d.run = runs.MembersOf(cluster.ClaimKeys(d.namespace, d.hashes))
	_, size := d.offsets(d.layout)
	if size > s.cfg.inFlightBytes() {
		return errTooLarge
	}
	if err := s.uploader.inFlight.Acquire(ctx, size); err != nil {
		return err
	}
	defer s.uploader.inFlight.Release(size)

	if err := s.uploader.limiter.Wait(ctx, d.bytes); err != nil {
		return err
	}
	if d.epoch = s.epoch.Load(); d.epoch == 0 {
		return errNotReady
	}
	latestPurge := s.node.Hierarchy.LatestPurge()
	defer s.uploader.track(latestPurge)()

	data, err := s.encode(ctx, d)
	if errors.Is(err, paging.ErrNotFound) || errors.Is(err, paging.ErrUnknownNamespace) {
		return errOutdated
	} else if err != nil {
		return err
	}
	if err := s.awaitRoom(ctx, d.name(), len(data), latestPurge); err != nil {
		return err
	}

	// Once admitted, the pack counts against the budget whether or not it arrives.
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	if err := s.cfg.Bucket.Put(ctx, d.name(), data); err != nil {
		return err
	}
	s.uploadedBytes.Add(int64(len(data)))
	s.index.add(&d.packID, int64(len(data)), time.Now(), false /* listed */)
	return nil
}

// encode returns the content of a pack. It returns paging.ErrNotFound if a page is gone or purged.
func (s *Store) encode(ctx context.Context, d *draft) ([]byte, error) {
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
func (s *Store) awaitRoom(ctx context.Context, name string, bytes int, latestPurge uint64) error {
	req := &kvtierv1.ReservePackRequest{Node: s.node.ID[:], Name: name, Bytes: uint64(bytes)}
	for deadline := time.Now().Add(roomTimeout); time.Now().Before(deadline); {
		if s.node.Hierarchy.LatestPurge() != latestPurge {
			return errOutdated
		}

		switch resp, err := s.askLeader(ctx, req); {
		case err != nil:
			return err
		case resp.GetDuplicate():
			return errOutdated
		case !resp.GetFull():
			return nil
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
	leader, known := s.leader()
	switch {
	case !known:
		return nil, fmt.Errorf("the cluster has no leader: %w", paging.ErrUnavailable)
	case leader == s.node.ID:
		return s.ReservePack(req)
	}

	ctx, cancel := context.WithTimeout(ctx, reserveTimeout)
	defer cancel()
	return s.node.Cluster.Node().Peer(leader).ReservePack(ctx, req)
}
