package tier

import (
	"context"
	"fmt"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// This file decides whether an engine should load a hit or compute it. The engine says how long it is willing to
// wait. The node forecasts the wait, because only the node sees the loads of all engines.
//
// Sources work in parallel, so the forecast is that of the slowest one. Each must deliver the hit's own bytes after
// those of the tenant's loads that are due earlier, at the tenant's readRate. Whatever is unknown counts as no
// wait, because a needless prefill costs GPU time, which is scarcer than bandwidth.

const (
	// A forecast divides a hit into this many spans, to find out what it shares with other loads.
	forecastSpans = 32

	// noisyWait is a forecast that a pause of the node or of a peer could explain.
	noisyWait = time.Second

	// maxOvertakenWait is how long a load may take, from its admission, once more urgent ones have overtaken it.
	// Engines accept a forecast of up to four minutes, and give up after eight.
	maxOvertakenWait = 6 * time.Minute

	// maxForecast keeps a rate near zero from overflowing a Duration.
	maxForecast = 24 * time.Hour
)

// LoadDecision is the result of AdmitLoad.
type LoadDecision struct {
	Declined bool          // the engine should compute the blocks after Blocks
	Blocks   int           // the usable prefix to load
	Forecast time.Duration // the predicted wait for the whole hit
}

// AdmitLoad decides whether a hit would arrive within maxWait, or admits it regardless if that is 0. It always admits
// the leading blocks that are in memory. Later forecasts count the admitted bytes until they have been read,
// or until EndLoad or RemoveEngine.
//
// It uses the request's Namespace, Hashes, FirstBlock, Parts, NUMANodes, Engine and Load. It leaves nothing pinned,
// and waits for less than half a second. It returns the errors of Lookup.
func (h *Hierarchy) AdmitLoad(ctx context.Context, req FetchRequest, maxWait time.Duration) (LoadDecision, error) {
	if req.Load.ID == 0 {
		return LoadDecision{}, fmt.Errorf("a load needs an id other than 0: %w", paging.ErrInvalid)
	}

	f := h.newFetch(req)
	defer h.recycleFetch(f)

	h.mu.Lock()
	defer h.mu.Unlock()
	if err := f.beginLocked(); err != nil {
		return LoadDecision{}, err
	}

	reads := f.planReadsLocked(ctx)
	certainRows := f.planLocked(reads.firstRow)
	if maxWait > 0 && certainRows < f.plannedRows {
		f.tryDisksLocked(ctx, reads, maxWait)
	}
	if h.lifecycle.closed { // the lock may have been released
		return LoadDecision{}, paging.ErrClosed
	}

	decision := f.decideLocked(reads, certainRows, maxWait)
	if decision.Declined {
		h.metrics.DeclinedLoads++
	} else {
		h.metrics.AdmittedLoads++
	}
	f.expectLoadLocked(decision.Blocks, decision.Forecast)
	return decision, nil
}

// decideLocked decides whether the engine should load all planned rows, or only the first certainRows,
// which are in memory already. It records the admitted bytes for later forecasts.
//
// Many engines may ask at the same moment. If each decision only looked at the disks' present queues,
// all of them would find idle disks and be admitted, because none has started to read. The invariant is
// that a decision sees the tenant's loads that were admitted before it, whether or not they have
// started. This function therefore forecasts and records without releasing the lock, and the slow work
// of finding each page's source has been done before, by planReadsLocked.
//
// The forecast counts only the loads that are due no later than this one; see loadTable.around. The
// load is also declined if it could make one of the later loads time out; see wouldStarveLocked.
//
// maxWait is what the whole hit is worth to the engine, or 0 to admit the load regardless. The engine
// gets the certain rows whatever the decision is. Comparing the forecast with maxWait would make a hit
// that is mostly in memory wait that long for its last few blocks, which the engine could compute much
// sooner. So the extra wait for the remaining rows is compared with their share of maxWait. A wait
// below noisyWait is accepted even for a tiny share, unless maxWait itself is shorter, because so small
// a forecast may only reflect a pause of the node.
//
// A declined load reads nothing, and so yields no new measurement. A source that was slow once would be
// declined until its rate has expired, so a decline also starts a small read that measures the slowest
// source again, unless that source has been measured recently.
func (f *fetch) decideLocked(reads *readPlan, certainRows int, maxWait time.Duration) LoadDecision {
	loads, now := &f.ns.tenant.loads, time.Now()
	earlier, overtaken := loads.around(&f.req, now)
	f.markSharedSpans(reads, earlier)
	ahead := f.bytesAheadLocked(reads, earlier)
	slowest, wait := f.longestWaitLocked(reads, ahead, f.plannedRows)
	decision := LoadDecision{Blocks: f.plannedRows, Forecast: wait}

	// The certain rows are loaded either way, so compare only the rest.
	if maxWait > 0 && certainRows < f.plannedRows {
		_, certainWait := f.longestWaitLocked(reads, ahead, certainRows)
		restShare := float64(f.plannedRows-certainRows) / float64(f.plannedRows)
		limit := max(time.Duration(float64(maxWait)*restShare), min(maxWait, noisyWait))
		decision.Declined = wait-certainWait > limit || f.wouldStarveLocked(reads, ahead, overtaken)
	}

	if decision.Declined {
		decision.Blocks = certainRows
	}

	// A load can be declined for the sake of an overtaken one although no source has a measured rate. No source is
	// the slowest then, and there is no rate to correct.
	if rows := reads.rows[slowest]; decision.Declined && len(rows) > 0 {
		f.remeasureLocked(slowest, rows, reads.bytes[slowest]/int64(len(rows)))
	}
	loads.admit(&f.req, f.sampleChain(reads, decision.Blocks), reads.ownBytes(decision.Blocks), now)
	return decision
}

// wouldStarveLocked reports whether admitting the fetch's load could make one that it overtakes time out. Its own
// forecast cannot show that: in a stream of ever more urgent hits, each would find no load ahead of it.
//
// It assumes the worst for each source, which is that the oldest overtaken load is read last.
func (f *fetch) wouldStarveLocked(reads *readPlan, ahead bytesBySource, overtaken []*admittedLoad) bool {
	now := time.Now()
	for from, own := range reads.ownBytes(f.plannedRows) {
		var behind int64
		var waited time.Duration
		for _, load := range overtaken {
			if load.unread[from] > 0 {
				behind += load.unread[from]
				waited = max(waited, now.Sub(load.since))
			}
		}

		delaysOthers := own > 0 && behind > 0
		if delaysOthers && waited+f.waitLocked(reads, from, ahead[from]+own+behind) > maxOvertakenWait {
			return true
		}
	}
	return false
}

// ForecastPeerLoad predicts when this node's disks would have read blocks for a peer's load that is due at the given
// time. Meanwhile, eviction avoids those blocks. It returns the errors of Lookup.
func (h *Hierarchy) ForecastPeerLoad(
	ctx context.Context,
	ns paging.NamespaceID,
	hashes []paging.BlockHash,
	due time.Time,
) (time.Duration, error) {
	f := h.newFetch(FetchRequest{Namespace: ns, Hashes: hashes, Mode: ModeSet, Load: Load{Due: due}})
	defer h.recycleFetch(f)

	h.mu.Lock()
	defer h.mu.Unlock()
	if err := f.validateLocked(); err != nil {
		return 0, err
	}

	f.plannedRows = len(hashes)
	reads := f.planReadsLocked(ctx)
	earlier, _ := f.ns.tenant.loads.around(&f.req, time.Now())
	f.markSharedSpans(reads, earlier)
	_, wait := f.longestWaitLocked(reads, f.bytesAheadLocked(reads, earlier), f.plannedRows)
	f.expectLoadLocked(f.plannedRows, wait)
	return wait, nil
}

// readPlan says what a load must read from each source.
type readPlan struct {
	firstRow int // the first that is not in memory
	spanRows int
	spans    [forecastSpans]readSpan

	bytes    bytesBySource                // of all spans
	rows     map[readSource][]int32       // in ascending order
	minWaits map[readSource]time.Duration // what a peer expects for its disks
}

// readSpan is the reads of consecutive rows.
type readSpan struct {
	bytes    bytesBySource
	isShared bool // an earlier load reads these rows too
}

func (p *readPlan) add(row int, from readSource, bytes int64) {
	span := &p.spans[row/p.spanRows]
	if span.bytes == nil {
		span.bytes = bytesBySource{}
	}
	span.bytes[from] += bytes
	p.bytes[from] += bytes
	p.firstRow = min(p.firstRow, row)

	if rows := p.rows[from]; len(rows) == 0 || rows[len(rows)-1] != int32(row) {
		p.rows[from] = append(rows, int32(row))
	}
}

// ownBytes returns what the first rows add to the queue of each source that they need, in whole spans. Spans that
// markSharedSpans has marked add nothing.
func (p *readPlan) ownBytes(rows int) bytesBySource {
	own := bytesBySource{}
	if rows <= p.firstRow {
		return own
	}

	for _, span := range p.spans[:1+(rows-1)/p.spanRows] {
		for from, bytes := range span.bytes {
			if span.isShared {
				bytes = 0 // but the load still waits for the source
			}
			own[from] += bytes
		}
	}
	return own
}

// planReadsLocked finds the source of each planned page that is not in memory. It releases the lock.
func (f *fetch) planReadsLocked(ctx context.Context) *readPlan {
	c := f.h.catalog
	plan := &readPlan{
		firstRow: f.plannedRows,
		spanRows: max(1, (f.plannedRows+forecastSpans-1)/forecastSpans),
		bytes:    bytesBySource{},
		rows:     map[readSource][]int32{},
		minWaits: map[readSource]time.Duration{},
	}

	var remote []remoteRow
	for i := range f.plannedRows {
		f.h.mu.maybeYield((2 + 2*f.parts.Len()) * lookupCost)
		wanted := f.wantedPartsLocked(i)
		if f.req.Mode == ModeSet { // a peer gives no positions, so assume that it wants every stored page
			wanted = f.availablePartsLocked(i)
		}

		b, remoteBytes := f.blockLocked(i), int64(0)
		for _, part := range f.slowPartsLocked(i, wanted).All() {
			switch bytes := int64(f.ns.pageBytes[part]); {
			case b != nil && c.servedFromDisks(b).Has(part):
				d := c.disks.diskOf(c.disk.ref(b, part))
				plan.add(i, readSource{disk: f.h.scheduler.disks[d.num]}, bytes)
			case f.storeParts != nil && f.storeParts[i].Has(part):
				plan.add(i, readSource{isObjectStore: true}, bytes)
			case f.peerParts != nil:
				remoteBytes += bytes
			}
		}
		if remoteBytes > 0 {
			remote = append(remote, remoteRow{i, remoteBytes})
		}
	}

	if len(remote) > 0 {
		f.h.mu.Unlock()
		f.planRemoteReads(ctx, plan, remote)
		f.h.mu.Lock()
	}
	return plan
}

// remoteRow is a row with pages that only peers have.
type remoteRow struct {
	row   int
	bytes int64
}

// planRemoteReads adds rows to the plan, together with the forecasts of the peers that hold them.
func (f *fetch) planRemoteReads(ctx context.Context, plan *readPlan, remote []remoteRow) {
	hashes := make([]paging.BlockHash, len(remote))
	for i, r := range remote {
		hashes[i] = f.req.Hashes[r.row]
	}

	forecast := f.h.cfg.Peers.Forecast(ctx, f.req.Namespace, hashes, f.req.Load.Due)
	for peer, wait := range forecast.Waits {
		plan.minWaits[readSource{peer: peer}] = wait
	}
	for i, peer := range forecast.Holders {
		if peer != (PeerID{}) {
			plan.add(remote[i].row, readSource{peer: peer}, remote[i].bytes)
		}
	}
}

// chainSample describes the blocks of a load in constant space. A hash depends on all earlier blocks, so two loads
// with the same hash at one position share the blocks before it.
type chainSample struct {
	namespace paging.NamespaceID
	first     int                // chain position of the load's first block
	spanRows  int                // as in readPlan
	hashes    []paging.BlockHash // the first of each span
}

func (f *fetch) sampleChain(reads *readPlan, rows int) chainSample {
	sample := chainSample{namespace: f.req.Namespace, first: f.req.FirstBlock, spanRows: reads.spanRows}
	for row := 0; row < rows; row += reads.spanRows {
		sample.hashes = append(sample.hashes, f.req.Hashes[row])
	}
	return sample
}

// markSharedSpans marks the spans of reads that the earlier loads cover, which ownBytes then leaves out. A page is
// read once, however many engines want it.
func (f *fetch) markSharedSpans(reads *readPlan, earlier []*admittedLoad) {
	for _, load := range earlier {
		f.markSpansSharedWith(reads, &load.chain)
	}
}

// markSpansSharedWith marks the spans of reads that one other load covers.
func (f *fetch) markSpansSharedWith(reads *readPlan, other *chainSample) {
	if other.namespace != f.req.Namespace {
		return
	}

	firstRow, endRow := other.first-f.req.FirstBlock, 0
	for i := range other.hashes {
		row := firstRow + i*other.spanRows
		if row < 0 {
			continue
		}
		if row >= f.plannedRows || f.req.Hashes[row] != other.hashes[i] {
			break
		}
		endRow = row + 1
	}

	for row := 0; row < endRow; row += reads.spanRows {
		if row >= firstRow {
			reads.spans[row/reads.spanRows].isShared = true
		}
	}
}

// bytesAheadLocked returns what the sources will read for the tenant before the fetch's load is complete, apart from
// that load's own bytes.
func (f *fetch) bytesAheadLocked(reads *readPlan, earlier []*admittedLoad) bytesBySource {
	ahead := bytesBySource{}
	for _, load := range earlier {
		ahead.add(load.unread)
	}

	// A fetch without a load, such as that of a direct client, takes turns with each rank.
	for _, l := range f.h.scheduler.disks {
		from := readSource{disk: l}
		for _, q := range l.waiting {
			isEngines := q.flow.tenant == f.ns.tenant && q.flow.priority == demandPriority && q.flow.peer == ""
			if isEngines && q.flow.load.ID == 0 {
				ahead[from] += min(q.queuedBytes, reads.bytes[from]/int64(f.parts.Len()))
			}
		}
	}
	return ahead
}

// longestWaitLocked returns the source that would be the last to deliver its share of the first rows, and when.
func (f *fetch) longestWaitLocked(
	reads *readPlan,
	ahead bytesBySource,
	rows int,
) (slowest readSource, longest time.Duration) {
	for from, own := range reads.ownBytes(rows) {
		if wait := f.waitLocked(reads, from, ahead[from]+own); wait > longest {
			slowest, longest = from, wait
		}
	}
	return slowest, longest
}

// waitLocked returns how long one of the load's sources needs to deliver bytes to the tenant.
func (f *fetch) waitLocked(reads *readPlan, from readSource, bytes int64) time.Duration {
	var wait time.Duration
	if from.isObjectStore {
		latency, transfer := f.h.cfg.Store.Estimate(len(reads.rows[from]), bytes)
		wait = latency + transfer
	} else if rate := f.ns.tenant.loads.estimateRate(from, time.Now()); rate > 0 {
		wait = timeToRead(bytes, rate)
	}

	// The rate from a peer includes past waits for its disks, so adding the present one would count it twice.
	return max(wait, reads.minWaits[from])
}

func timeToRead(bytes int64, bytesPerSecond float64) time.Duration {
	seconds := min(float64(bytes)/bytesPerSecond, maxForecast.Seconds())
	return time.Duration(seconds * float64(time.Second))
}
