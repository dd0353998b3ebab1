package client_test

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/paging/shm"
	"github.com/kvtier/kvtier/proto/kvstatus"
	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
	"github.com/kvtier/kvtier/proto/wire"
)

// This file implements the PagesService RPCs of fakeNode. See fakenode_test.go for its state.

func (n *fakeNode) RegisterNamespace(
	_ context.Context,
	r *kvtierv1.RegisterNamespaceRequest,
) (*kvtierv1.RegisterNamespaceResponse, error) {
	l := r.GetLayout()
	ns := &paging.Namespace{Tenant: testTenant, Salt: r.GetSalt(), Layout: paging.Layout{
		Model:         l.GetModel(),
		Revision:      l.GetRevision(),
		DType:         l.GetDtype(),
		KVDType:       l.GetKvDtype(),
		Attention:     l.GetAttention(),
		Layers:        l.GetLayers(),
		KVHeads:       l.GetKvHeads(),
		HeadDim:       l.GetHeadDim(),
		EngineLayout:  l.GetEngineLayout(),
		EngineEpoch:   l.GetEngineEpoch(),
		TP:            l.GetTensorParallel(),
		PP:            l.GetPipelineParallel(),
		CP:            l.GetContextParallel(),
		ISA:           l.GetIsa(),
		HashAlgorithm: l.GetHashAlgorithm(),
		HashSeed:      l.GetHashSeed(),
		BlockTokens:   l.GetBlockTokens(),
	}}

	for _, p := range l.GetParts() {
		ns.Layout.Parts = append(ns.Layout.Parts, paging.Part{
			Name:          p.GetName(),
			PageBytes:     p.GetPageBytes(),
			BlocksPerPage: p.GetBlocksPerPage(),
			LastBlocks:    p.GetLastBlocks(),
			Ranks:         p.GetRanks(),
		})
	}

	if err := ns.Validate(); err != nil {
		return nil, kvstatus.Status(err)
	}

	id := ns.ID()
	n.mu.Lock()
	defer n.mu.Unlock()
	n.namespaces[id] = ns
	return &kvtierv1.RegisterNamespaceResponse{NamespaceId: id[:]}, nil
}

// splitHashes splits the wire encoding of a hash list, 32 bytes per hash, into block hashes.
func splitHashes(b []byte) []paging.BlockHash {
	var hashes []paging.BlockHash
	for ; len(b) >= 32; b = b[32:] {
		hashes = append(hashes, paging.BlockHash(b))
	}
	return hashes
}

// resolveNamespaceLocked returns a request's namespace ID, layout and part set. partWords is the
// wire encoding of the part set; if it is empty, all parts are selected.
func (n *fakeNode) resolveNamespaceLocked(
	id []byte,
	partWords []uint64,
) (paging.NamespaceID, *paging.Layout, paging.PartSet, error) {
	nsid := paging.NamespaceID(id)
	ns := n.namespaces[nsid]
	if ns == nil {
		return nsid, nil, paging.PartSet{}, fmt.Errorf("namespace %s: %w", nsid.Short(), paging.ErrUnknownNamespace)
	}
	if len(partWords) == 0 {
		return nsid, &ns.Layout, ns.Layout.AllParts(), nil
	}
	parts, err := paging.PartSetFromWords(partWords)
	return nsid, &ns.Layout, parts, err
}

// storedPartsLocked returns the parts of a block that the node stores.
func (n *fakeNode) storedPartsLocked(ns paging.NamespaceID, hash paging.BlockHash) paging.PartSet {
	var have paging.PartSet
	for part := range n.namespaces[ns].Layout.Parts {
		if n.pages[pageKey{ns, hash, part}] != nil {
			have = have.With(part)
		}
	}
	return have
}

func (n *fakeNode) Lookup(_ context.Context, r *kvtierv1.LookupRequest) (*kvtierv1.LookupResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	ns, layout, parts, err := n.resolveNamespaceLocked(r.GetNamespaceId(), r.GetParts())
	if err != nil {
		return nil, kvstatus.Status(err)
	}

	hashes := splitHashes(r.GetBlockHashes())
	usable := layout.UsablePrefix(0, len(hashes), parts,
		func(i int) paging.PartSet { return n.storedPartsLocked(ns, hashes[i]) })
	tiers := make([]byte, len(hashes))
	for i, hash := range hashes {
		if n.storedPartsLocked(ns, hash).Contains(layout.PagesAt(i, parts)) {
			tiers[i] = byte(kvtierv1.Tier_TIER_RAM)
		}
	}

	return &kvtierv1.LookupResponse{
		UsableBlocks: uint32(usable),
		UsableTokens: uint64(usable) * uint64(layout.BlockTokens),
		Tiers:        tiers,
	}, nil
}

// findAttachment returns the attachment with the given ID, or ErrUnknownAttachment as a gRPC
// status.
func (n *fakeNode) findAttachment(id []byte) (*fakeAttachment, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(id) == 16 && !n.stopping.Load() && n.attachments[shm.AttachmentID(id)] != nil {
		return n.attachments[shm.AttachmentID(id)], nil
	}
	return nil, kvstatus.Status(paging.ErrUnknownAttachment)
}

func (n *fakeNode) Ping(context.Context, *kvtierv1.PingRequest) (*kvtierv1.PingResponse, error) {
	return &kvtierv1.PingResponse{}, nil
}

// fetch leases the requested pages to a.
func (n *fakeNode) fetch(a *fakeAttachment, r *kvtierv1.FetchRequest) (*kvtierv1.FetchResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	ns, layout, parts, err := n.resolveNamespaceLocked(r.GetNamespaceId(), r.GetParts())
	if err != nil {
		return nil, err
	}

	hashes := splitHashes(r.GetBlockHashes())
	first := int(r.GetFirstBlock())
	resp, keys := n.selectPagesLocked(ns, layout, parts, hashes, first, r.GetMode())
	if len(keys) == 0 {
		resp.Slots = nil
		resp.Tiers = nil
		return resp, nil
	}

	n.lastLease++
	resp.LeaseId = n.lastLease
	resp.LeaseTtl = durationpb.New(n.ttl)
	if r.GetLeaseTtl() != nil {
		resp.LeaseTtl = r.GetLeaseTtl()
	}

	a.leases[n.lastLease] = keys
	if n.corruptResponse != nil {
		n.corruptResponse(resp)
	}
	return resp, nil
}

// selectPagesLocked builds the response to a fetch, without a lease, and returns the keys of the
// pages in it. first is the position of hashes[0] in its chain.
func (n *fakeNode) selectPagesLocked(
	ns paging.NamespaceID,
	layout *paging.Layout,
	parts paging.PartSet,
	hashes []paging.BlockHash,
	first int,
	mode kvtierv1.FetchMode,
) (*kvtierv1.FetchResponse, []pageKey) {
	storedParts := func(row int) paging.PartSet { return n.storedPartsLocked(ns, hashes[row]) }
	setMode := mode == kvtierv1.FetchMode_FETCH_MODE_SET
	resp := &kvtierv1.FetchResponse{Parts: parts.Words()}

	// A prefix fetch stops at the first missing block. A set fetch has a row for every block.
	usable := layout.UsablePrefix(first, len(hashes), parts, storedParts)
	rows := usable
	if setMode {
		rows = len(hashes)
	} else {
		resp.UsableBlocks = uint32(rows)
		resp.UsableTokens = uint64(rows) * uint64(layout.BlockTokens)
		if rows < len(hashes) {
			resp.Misses = []*kvtierv1.MissRange{
				{Block: uint32(rows), Count: uint32(len(hashes) - rows), Reason: kvtierv1.Reason_REASON_NOT_FOUND},
			}
		}
	}

	var keys []pageKey

	// Each row has one slot per requested part. The slot is empty if the page is missing or not
	// needed.
	for row := range rows {
		want := layout.NeededParts(first+usable, first+row, parts)
		if setMode {
			want = layout.PagesAt(first+row, parts)
			if storedParts(row).Contains(want) {
				resp.UsableBlocks++
			}
		}

		tier := byte(0)
		for part := range layout.Parts {
			if !parts.Has(part) {
				continue
			}
			slot := paging.Slot{}
			if p := n.pages[pageKey{ns, hashes[row], part}]; p != nil && want.Has(part) {
				slot = p.slot
				tier = byte(kvtierv1.Tier_TIER_RAM)
				keys = append(keys, pageKey{ns, hashes[row], part})
			}
			resp.Slots = paging.AppendSlot(resp.Slots, slot)
		}
		resp.Tiers = append(resp.Tiers, tier)
	}
	return resp, keys
}

// Reserve allocates staging slots for the blocks that are not stored yet.
func (n *fakeNode) Reserve(ctx context.Context, r *kvtierv1.ReserveRequest) (out *kvtierv1.ReserveResponse, err error) {
	a, err := n.findAttachment(r.GetAttachment())
	if err != nil {
		return nil, err
	}

	// Never deliver the response, even if this side notices the deadline first.
	if n.hangReserve.Load() {
		defer func() {
			n.hungReserves.Add(1)
			<-ctx.Done()
			out = nil
			err = status.FromContextError(ctx.Err()).Err()
		}()
	}

	n.mu.Lock()
	defer n.mu.Unlock()

	ns, layout, parts, err := n.resolveNamespaceLocked(r.GetNamespaceId(), r.GetParts())
	if err != nil {
		return nil, kvstatus.Status(err)
	}

	hashes := splitHashes(r.GetBlockHashes())
	resp := &kvtierv1.ReserveResponse{Outcomes: make([]byte, len(hashes)), Parts: parts.Words()}
	ttl := wire.DefaultReservationTTL
	if r.GetTtl() != nil {
		ttl = r.GetTtl().AsDuration()
	}

	// Reserve the blocks in order, skipping repeated and stored ones, until staging is full.
	reservation := &fakeReservation{deadline: time.Now().Add(ttl)}
	seen := map[paging.BlockHash]bool{}
	for i, hash := range hashes {
		pages := layout.PagesAt(int(r.GetFirstBlock())+i, parts)
		switch {
		case seen[hash]:
			resp.Outcomes[i] = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_REPEATED)
			continue
		case !pages.IsEmpty() && n.storedPartsLocked(ns, hash).Contains(pages):
			resp.Outcomes[i] = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_EXISTS)
			continue
		}

		seen[hash] = true
		if len(a.staging.free) < pages.Len() {
			resp.Outcomes[i] = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_STAGING_FULL)
			break
		}
		resp.Outcomes[i] = byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_RESERVED)
		resp.Slots = reservation.reserveRow(a, layout, parts, pages, pageKey{ns: ns, hash: hash}, resp.Slots)
	}

	if len(reservation.uncommitted) > 0 {
		token := r.GetReservation()
		resp.Reservation = token
		a.reservations[string(token)] = reservation
	}
	return resp, nil
}

// reserveRow appends a row to the reservation, with one of a's staging slots for each part in pages.
// It appends one encoded slot per part in parts to slotTable, and returns the result. key
// identifies the block; its part is ignored.
func (reservation *fakeReservation) reserveRow(
	a *fakeAttachment,
	layout *paging.Layout,
	parts, pages paging.PartSet,
	key pageKey,
	slotTable []byte,
) []byte {
	var keys []pageKey
	var slots []paging.Slot
	for part := range layout.Parts {
		if !parts.Has(part) {
			continue
		}

		slot := paging.Slot{}
		if pages.Has(part) {
			last := len(a.staging.free) - 1
			slot = paging.Slot{
				Extent: a.staging.id,
				Bytes:  uint32(layout.Parts[part].PageBytes),
				Offset: a.staging.free[last],
			}
			a.staging.free = a.staging.free[:last]
			key.part = part
			keys = append(keys, key)
			slots = append(slots, slot)
		}
		slotTable = paging.AppendSlot(slotTable, slot)
	}
	reservation.keys = append(reservation.keys, keys)
	reservation.slots = append(reservation.slots, slots)
	reservation.uncommitted = append(reservation.uncommitted, true)
	return slotTable
}

// Commit copies the given rows from staging into extents and frees their staging slots.
func (n *fakeNode) Commit(_ context.Context, r *kvtierv1.CommitRequest) (*kvtierv1.CommitResponse, error) {
	if n.overloaded.Load() {
		err := fmt.Errorf("calls in flight: %w", paging.ErrUnavailable)
		return nil, kvstatus.Status(kvstatus.WithRetry(err, time.Millisecond))
	}

	a, err := n.findAttachment(r.GetAttachment())
	if err != nil {
		return nil, err
	}

	n.mu.Lock()
	reservation := a.reservations[string(r.GetReservation())]
	if reservation == nil {
		n.mu.Unlock()
		return nil, kvstatus.Status(fmt.Errorf("reservation: %w", paging.ErrClosed))
	}

	// Row numbers are encoded as little-endian uint32s.
	var rows []int
	for b := r.GetRows(); len(b) >= 4; b = b[4:] {
		rows = append(rows, int(binary.LittleEndian.Uint32(b)))
	}

	// A row's outcome is the highest-numbered outcome of its pages, so that a duplicate page shows.
	resp := &kvtierv1.CommitResponse{}
	for _, row := range rows {
		outcome := kvtierv1.WriteOutcome_WRITE_OUTCOME_COMMITTED
		if time.Now().After(reservation.deadline) {
			resp.Outcomes = append(resp.Outcomes, byte(kvtierv1.WriteOutcome_WRITE_OUTCOME_EXPIRED))
			continue
		}

		for i, key := range reservation.keys[row] {
			s := reservation.slots[row][i]
			pageOutcome, err := n.storeLocked(key, a.staging.mem.Bytes()[s.Offset:s.Offset+uint64(s.Bytes)])
			if err != nil {
				n.mu.Unlock()
				return nil, kvstatus.Status(err)
			}
			outcome = max(outcome, pageOutcome)
			a.staging.free = append(a.staging.free, s.Offset)
		}
		reservation.uncommitted[row] = false
		resp.Outcomes = append(resp.Outcomes, byte(outcome))
	}
	n.mu.Unlock()
	n.sendExtents(a)
	return resp, nil
}

// storeLocked copies a page into an extent, unless it is already stored.
func (n *fakeNode) storeLocked(key pageKey, src []byte) (kvtierv1.WriteOutcome, error) {
	if p := n.pages[key]; p != nil {
		if p.slot.Checksum == paging.Checksum(src) {
			return kvtierv1.WriteOutcome_WRITE_OUTCOME_DUPLICATE, nil
		}
		return kvtierv1.WriteOutcome_WRITE_OUTCOME_DUPLICATE_DIVERGENT, nil
	}

	e, offset, err := n.allocLocked()
	if err != nil {
		return 0, err
	}

	mem := e.mem.Bytes()[offset : offset+uint64(len(src))]
	sum := paging.CopyChecksum(mem, src)
	n.pages[key] = &storedPage{mem: mem, slot: paging.Slot{
		Extent:     e.id,
		Bytes:      uint32(len(src)),
		Offset:     offset,
		Checksum:   sum,
		Generation: shm.GenerationsOf(e.mem.Bytes()).Load(offset),
	}}
	return kvtierv1.WriteOutcome_WRITE_OUTCOME_COMMITTED, nil
}

func (n *fakeNode) Abort(_ context.Context, r *kvtierv1.AbortRequest) (*kvtierv1.AbortResponse, error) {
	a, err := n.findAttachment(r.GetAttachment())
	if err != nil {
		return nil, err
	}
	a.abort(r.GetReservation())
	return &kvtierv1.AbortResponse{}, nil
}

// abort deletes the reservation with the given token and frees the slots of its uncommitted rows.
func (a *fakeAttachment) abort(token []byte) {
	a.node.mu.Lock()
	defer a.node.mu.Unlock()

	if reservation := a.reservations[string(token)]; reservation != nil {
		for row, uncommitted := range reservation.uncommitted {
			for _, s := range reservation.slots[row] {
				if uncommitted {
					a.staging.free = append(a.staging.free, s.Offset)
				}
			}
		}
		delete(a.reservations, string(token))
	}
}

// Prefetch reports half of the blocks as ready in an event that may arrive before the response. It
// reports the rest, and completion, only if the request has a positive priority.
func (n *fakeNode) Prefetch(_ context.Context, r *kvtierv1.PrefetchRequest) (*kvtierv1.PrefetchResponse, error) {
	a, err := n.findAttachment(r.GetAttachment())
	if err != nil {
		return nil, err
	}

	n.mu.Lock()
	n.lastTicket++
	ticket := n.lastTicket
	n.mu.Unlock()

	blockCount := len(splitHashes(r.GetBlockHashes()))
	var ready []byte
	for i := range blockCount {
		ready = binary.LittleEndian.AppendUint32(ready, uint32(i))
	}

	half := len(ready) / 8 * 4 // rounded down to a whole uint32
	if err := a.sendPrefetchProgress(ticket, ready[:half], false); err != nil {
		return nil, err
	}
	if r.GetPriority() > 0 {
		if err := a.sendPrefetchProgress(ticket, ready[half:], true); err != nil {
			return nil, err
		}
	}
	return &kvtierv1.PrefetchResponse{Ticket: ticket, AdmittedBlocks: uint32(blockCount)}, nil
}

// sendPrefetchProgress sends a progress event. ready holds row numbers as little-endian uint32s.
func (a *fakeAttachment) sendPrefetchProgress(ticket uint64, ready []byte, done bool) error {
	return a.send(&kvtierv1.AttachResponse{Message: &kvtierv1.AttachResponse_Prefetch{
		Prefetch: &kvtierv1.PrefetchProgress{Ticket: ticket, Ready: ready, Done: done},
	}})
}

func (n *fakeNode) Cancel(context.Context, *kvtierv1.CancelRequest) (*kvtierv1.CancelResponse, error) {
	return &kvtierv1.CancelResponse{}, nil
}

func (n *fakeNode) Drop(_ context.Context, r *kvtierv1.DropRequest) (*kvtierv1.DropResponse, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	resp := &kvtierv1.DropResponse{}
	for _, hash := range splitHashes(r.GetBlockHashes()) {
		outcome := kvtierv1.ItemOutcome_ITEM_OUTCOME_MISSING
		for part := range 64 {
			if key := (pageKey{paging.NamespaceID(r.GetNamespaceId()), hash, part}); n.pages[key] != nil {
				delete(n.pages, key)
				outcome = kvtierv1.ItemOutcome_ITEM_OUTCOME_ACCEPTED
			}
		}
		resp.Outcomes = append(resp.Outcomes, byte(outcome))
	}
	return resp, nil
}

// ReadPages streams a header followed by the selected pages, in chunks.
func (n *fakeNode) ReadPages(
	r *kvtierv1.ReadPagesRequest,
	stream grpc.ServerStreamingServer[kvtierv1.ReadPagesResponse],
) error {
	if n.onRead != nil {
		n.onRead(stream.Context())
	}

	n.mu.Lock()
	ns, layout, parts, err := n.resolveNamespaceLocked(r.GetNamespaceId(), r.GetParts())
	if err != nil {
		n.mu.Unlock()
		return kvstatus.Status(err)
	}

	hashes := splitHashes(r.GetBlockHashes())
	first := int(r.GetFirstBlock())

	resp, keys := n.selectPagesLocked(ns, layout, parts, hashes, first, r.GetMode())
	pages := map[pageKey]*storedPage{}
	for _, key := range keys {
		pages[key] = n.pages[key]
	}

	if n.corruptResponse != nil {
		n.corruptResponse(resp)
	}
	n.mu.Unlock()

	err = stream.Send(
		&kvtierv1.ReadPagesResponse{Message: &kvtierv1.ReadPagesResponse_Header{Header: &kvtierv1.ReadPagesHeader{
			UsableBlocks: resp.GetUsableBlocks(), UsableTokens: resp.GetUsableTokens(), Tiers: resp.GetTiers(),
			Misses: resp.GetMisses(), Parts: parts.Words(),
		}}},
	)

	const chunkBytes = 10_000
	for block, hash := range hashes {
		for part := range layout.Parts {
			p := pages[pageKey{ns, hash, part}]
			for offset := 0; p != nil && offset < len(p.mem) && err == nil; offset += chunkBytes {
				err = stream.Send(
					&kvtierv1.ReadPagesResponse{Message: &kvtierv1.ReadPagesResponse_Chunk{Chunk: &kvtierv1.PageChunk{
						Block:     uint32(block),
						Part:      uint32(part),
						Offset:    uint64(offset),
						Data:      p.mem[offset:min(offset+chunkBytes, len(p.mem))],
						PageBytes: uint64(len(p.mem)),
						Checksum:  p.slot.Checksum,
					}}},
				)
			}
		}
	}
	return err
}

// WritePages reassembles streamed pages and stores those whose checksum matches.
func (n *fakeNode) WritePages(
	stream grpc.ClientStreamingServer[kvtierv1.WritePagesRequest, kvtierv1.WritePagesResponse],
) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}

	header := first.GetHeader()
	hashes := splitHashes(header.GetBlockHashes())
	resp := &kvtierv1.WritePagesResponse{Outcomes: make([]byte, len(hashes))}
	var page []byte
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return stream.SendAndClose(resp)
		}
		if err != nil {
			return err
		}

		chunk := m.GetChunk()
		if chunk.GetOffset() == 0 {
			page = nil
		}

		page = append(page, chunk.GetData()...)
		if uint64(len(page)) < chunk.GetPageBytes() {
			continue
		}

		outcome := kvtierv1.WriteOutcome_WRITE_OUTCOME_CORRUPT
		if paging.Checksum(page) == chunk.GetChecksum() {
			key := pageKey{paging.NamespaceID(header.GetNamespaceId()), hashes[chunk.GetBlock()], int(chunk.GetPart())}
			n.mu.Lock()
			outcome, err = n.storeLocked(key, page)
			n.mu.Unlock()
			if err != nil {
				return kvstatus.Status(err)
			}
		}
		resp.Outcomes[chunk.GetBlock()] = max(resp.Outcomes[chunk.GetBlock()], byte(outcome))
	}
}
