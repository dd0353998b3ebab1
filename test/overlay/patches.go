package main

// A patch injects one bug into a source file.
type patch struct {
	file        string // path from the repository root
	anchor      string // text that must occur exactly once in the file
	replacement string // replaces the anchor; $0 expands to the anchor
}

// patches lists every injected bug. Each is guarded by failpoint.On, so a patched binary behaves
// normally until a failpoint is enabled. Some failpoints need more than one patch.
var patches = []patch{
	{
		// Attention reads one page in place of another.
		file:        "tools/harness/workload/decode.go",
		anchor:      "a.Q =",
		replacement: `if failpoint.On("wrong-block-table") && rows > 1 { a.Table[0] = a.Table[1] }; $0`,
	},
	{
		// A leader serves reads without confirming its leadership.
		file:   "server/cluster/directory/propose.go",
		anchor: "ReadLatest(ctx context.Context, fn func(*dirstate.State)) error {",
		replacement: `$0
			if failpoint.On("stale-leader-read") && d.current.Load().raft.State() == raft.Leader {
				d.Read(fn)
				return nil
			}`,
	},
	{
		// The directory applies a batch of claim updates whose sequence number is stale.
		file:        "server/cluster/directory/state/batches.go",
		anchor:      "switch n.checkSequence(c.GetSequence()) {\n\tcase Stale:",
		replacement: `$0 if failpoint.On("apply-stale-updates") { return s.applyChanges(n, changes) }`,
	},
	{
		// The directory keeps claims that their holder released.
		file:        "server/cluster/directory/state/batches.go",
		anchor:      "before := s.claims.claimOf(&k, n.number).Parts",
		replacement: `if parts.IsEmpty() && failpoint.On("drop-claim-releases") { continue }; $0`,
	},
	{
		// The directory accepts commands from a session's former owner.
		file:        "server/cluster/directory/state/sessions.go",
		anchor:      "func checkOwner(rec *Session, c *kvtierv1.SessionCommand, node ids.NodeID) Result {",
		replacement: `$0 if failpoint.On("skip-epoch-check") { return OK }`,
	},
	{
		// The directory accepts appends to a frozen session.
		file:        "server/cluster/directory/state/sessions.go",
		anchor:      "return Gap\n\tcase rec.GetState() == frozen",
		replacement: `$0 && !failpoint.On("ignore-freeze")`,
	},
	{
		// The owner accepts appends to a frozen session.
		file:        "server/sessions/append.go",
		anchor:      "if len(added) > 0 {\n\t\tif",
		replacement: `$0 !failpoint.On("ignore-freeze") &&`,
	},
	{
		// A drain reports success without copying any block.
		file:   "server/drain/evacuate.go",
		anchor: "func (e *evacuation) run(ctx context.Context) {",
		replacement: `$0
			if failpoint.On("skip-drain-copy") {
				e.updateProgress(func(p *kvtierv1.EvacuateResponse) { p.Ended = true })
				return
			}`,
	},
	{
		// A session migrates without checking which blocks the target is missing.
		file:        "server/sessions/migration.go",
		anchor:      "missing, err = m.findMissing(ctx, rec, hashes, mg.to, skipUnreadable)",
		replacement: `if !failpoint.On("skip-missing-block-query") { $0 }`,
	},
	{
		// The store of session block hashes drops any write that completes a segment of hashes.
		file:   "server/sessions/hashdb/store.go",
		anchor: "func (p chunkDB) put(session string, epoch, first uint64, hashes []paging.BlockHash) error {",
		replacement: `$0
			completesSegment := first/paging.SegmentBlocks < (first+uint64(len(hashes)))/paging.SegmentBlocks
			if failpoint.On("drop-segment-write") && completesSegment { return nil }`,
	},
	{
		// Pages from peers are not verified.
		file:        "server/cluster/transport/batch.go",
		anchor:      "if sum != p.sum",
		replacement: `$0 && !failpoint.On("skip-peer-checksum")`,
	},
	{
		// A leased block is unpinned, so its slot can be reused.
		file:   "tier/fetch.go",
		anchor: "pinned.ids[i] = b.id",
		replacement: `$0
			if failpoint.On("reuse-leased-slot") {
				h.mu.applyHits()
				pinned.ids[i] = 0
				h.catalog.unpin(f.target, b)
			}`,
	},
	{
		// A reused slot keeps its generation, so readers cannot detect the reuse.
		file:        "tier/arena/arena.go",
		anchor:      "a.extentOf(r).incrementGenerations(p.Offset, SlotSize(bytes))",
		replacement: `if !failpoint.On("reuse-leased-slot") { $0 }`,
	},
	{
		// Pages are not copied to the device.
		file:        "tier/hbm/lane.go",
		anchor:      "if at, ok := resolve(item.host); ok {",
		replacement: `if failpoint.On("skip-device-copy") && item.toDevice { continue }; $0`,
	},
	{
		// Commit records become durable without a sync of the page bytes.
		file:        "tier/nvme/commit.go",
		anchor:      "runs = t.syncSegments(runs)",
		replacement: `if !failpoint.On("commit-before-write") { $0 }`,
	},
	{
		// Page bytes are written 50 ms after their commit record.
		file:   "tier/nvme/store.go",
		anchor: "bufs := r.call.src[r.first:r.end]",
		replacement: `$0
			if failpoint.On("commit-before-write") {
				var late [][]byte
				for _, b := range bufs { late = append(late, append([]byte(nil), b...)) }
				t.workers.Go(func() {
					select {
					case <-t.closing:
					case <-time.After(50 * time.Millisecond):
						_ = r.seg.file.WriteAt(late, r.offset)
					}
				})
				return nil
			}`,
	},
	{
		// Page bytes are never synced.
		file:        "tier/nvme/disk.go",
		anchor:      "func (f *diskFile) Sync() error {",
		replacement: `$0 if failpoint.On("skip-disk-sync") { return nil }`,
	},
	{
		// Nor are their records, whose sync would flush the drive's whole cache.
		file:        "tier/nvme/index.go",
		anchor:      "appendRecord(value[:0], rec), nil); err != nil {\n\t\t\t\treturn err\n\t\t\t}\n\t\t}",
		replacement: `$0; if failpoint.On("skip-disk-sync") { return errors.Join(b.Commit(pebble.NoSync), b.Close()) }`,
	},
	{
		// A load reads the adjacent slot.
		file:   "tier/nvme/load.go",
		anchor: "defer t.endRead(rd)",
		replacement: `
			if failpoint.On("read-adjacent-slot") {
				if size := int64(roundUp(len(rd.pages[0].dst))); rd.offset >= size {
					rd.offset -= size
				} else {
					rd.offset = min(rd.offset+size, rd.seg.bytes-rd.bytes)
				}
			}
			$0`,
	},
	{
		// Pages loaded from disk are not verified. read-adjacent-slot needs this too, or the
		// checksum would catch the wrong read.
		file:        "tier/nvme/load.go",
		anchor:      "func (t *Tier) verify(ctx context.Context, p storage.Page, dst []byte) error {",
		replacement: `$0 if failpoint.On("skip-disk-checksum") || failpoint.On("read-adjacent-slot") { return nil }`,
	},
}
