package tier

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// readSource is a disk, a peer or the object store. Each has its own queue and its own speed. Exactly one
// field is set.
type readSource struct {
	disk          *lane
	peer          PeerID
	isObjectStore bool
}

// bytesBySource holds amounts of page data.
type bytesBySource map[readSource]int64

func (b bytesBySource) add(more bytesBySource) {
	for from, bytes := range more {
		b[from] += bytes
	}
}

const (
	// A rate needs this much evidence, so that one stall is not mistaken for a slow source.
	minRateTime    = 250 * time.Millisecond
	minRateSamples = 4

	// rateLifetime is how long a read says something about the present state of its source.
	rateLifetime = 5 * time.Second

	// A read this large and this slow indicates saturation even if nothing is queued behind it.
	slowReadBytes = 128 << 10
	slowReadTime  = 10 * time.Millisecond

	// readRateWindow is the waiting time over which a readRate is averaged. Idle time ages the samples too,
	// more slowly, or light traffic would keep one stall in the average for many minutes.
	readRateWindow     = 3 * time.Second
	readRateIdleWindow = 15 * time.Second

	// readRateLifetime is how long a readRate stays valid without reads. The first load after that may be
	// admitted however slow its source is, so it must exceed the usual pause between hits.
	readRateLifetime = time.Minute

	// Limits on a read that measures a source.
	maxSampleBytes   = maxLoadingBytes
	sampleRAMDivisor = 16

	// A hit of at least minTrialHitBytes waits up to trialTime to find out whether unmeasured disks are far too slow.
	// So short a trial is rough, so the disks are assumed to be trialMargin times as fast.
	minTrialHitBytes = 64 << 20
	trialTime        = 300 * time.Millisecond
	trialMargin      = 2
)

// readRate measures the total throughput that one tenant's engines get from one source while they wait for it.
// It therefore reflects what other tenants and peers take. Guarded by the indexLock.
type readRate struct {
	bytes, seconds float64 // both decay; see readRateWindow
	samples        int
	sampledAt      time.Time
	lastEnd        time.Time // of the latest read, whether or not it was a sample
	remeasuredAt   time.Time // when remeasureLocked last started a read
}

// completedRead describes pages that have arrived from a source.
type completedRead struct {
	queued, end    time.Time
	bytes          int64
	requestedBytes int64 // that were waiting for the source together with these
}

// recordRead adds a read of the flow to its tenant's rate, if an engine on this node has waited for it.
func (f *flow) recordRead(from readSource, read completedRead) {
	if f.priority != demandPriority || f.tenant == nil || f.peer != "" {
		return
	}

	rates := f.tenant.loads.rates
	if rates[from] == nil {
		rates[from] = new(readRate)
	}
	rates[from].record(read)
}

func (r *readRate) record(read completedRead) {
	// Count only the time that no earlier read has covered, so that concurrent reads add up.
	waited := read.end.Sub(read.queued)
	seconds := max(0, min(waited, read.end.Sub(r.lastEnd))).Seconds()
	if read.end.After(r.lastEnd) {
		r.lastEnd = read.end
	}

	// A small or prompt read mostly shows the source's latency, so it is only a lower bound on the throughput.
	isLowerBound := waited < slowReadTime || read.requestedBytes < slowReadBytes
	raisesRate := float64(read.bytes)*r.seconds > r.bytes*seconds
	if isLowerBound && !raisesRate {
		return
	}

	idleSeconds := max(0, read.end.Sub(r.sampledAt).Seconds()-seconds)
	decay := math.Exp(-seconds/readRateWindow.Seconds() - idleSeconds/readRateIdleWindow.Seconds())
	r.bytes = r.bytes*decay + float64(read.bytes)
	r.seconds = r.seconds*decay + seconds
	r.samples++
	r.sampledAt = read.end
}

// bytesPerSecond returns the rate, or 0 if it is unknown. r may be nil.
func (r *readRate) bytesPerSecond(now time.Time) float64 {
	if r == nil || now.Sub(r.sampledAt) > readRateLifetime {
		return 0
	}
	if r.seconds < minRateTime.Seconds() || r.samples < minRateSamples {
		return 0
	}
	return r.bytes / r.seconds
}

// remeasureLocked reads the first of the given rows in the background, unless their source has been measured
// recently. A source that is too slow for every load could otherwise not show that it has recovered, nor confirm
// its rate before that expires.
func (f *fetch) remeasureLocked(from readSource, rows []int32, bytesPerRow int64) {
	h, now := f.h, time.Now()
	if from.isObjectStore {
		h.cfg.Store.Probe()
		return
	}

	rate := f.ns.tenant.loads.rates[from]
	estimate := rate.bytesPerSecond(now)
	if estimate == 0 {
		return // the wait is a peer's forecast, or that of a failedTrial
	}
	isBusy := now.Sub(rate.sampledAt) < rateLifetime && rate.seconds >= readRateWindow.Seconds()/2
	if isBusy || now.Sub(rate.remeasuredAt) < rateLifetime {
		return
	}
	rate.remeasuredAt = now

	// Read for as long as a rate needs.
	bytes := min(int64(estimate*minRateTime.Seconds()), f.maxSampleBytesLocked())
	req := f.sampleRequest(rows[:min(len(rows), int(1+bytes/bytesPerRow))])

	h.lifecycle.workers.Go(func() {
		h.mu.Lock()
		defer h.mu.Unlock()

		// The read is a sample like any other, but a fast one is too short to outweigh the old average.
		loadedRows := h.loadUncountedLocked(h.lifecycle.requestCtx, req, rateLifetime)
		expectedBytes := estimate * time.Since(now).Seconds()
		if float64(int64(loadedRows)*bytesPerRow) > 2*expectedBytes {
			*rate = readRate{lastEnd: rate.lastEnd}
		}
	})
}

// failedTrial stands in for a disk's readRate, which a trial of a slow disk is too short to establish. The disk is
// still busy with that trial when the other hits of a burst are decided, so they cannot run their own.
type failedTrial struct {
	bytesPerSecond float64
	expires        time.Time
}

// estimateRate returns the tenant's throughput from a source, or 0 if it is unknown.
func (t *loadTable) estimateRate(from readSource, now time.Time) float64 {
	if rate := t.rates[from].bytesPerSecond(now); rate > 0 {
		return rate
	}
	if trial := t.trials[from]; now.Before(trial.expires) {
		return trial.bytesPerSecond
	}
	return 0
}

// tryDisksLocked reads the beginning of a large hit if its disks are idle and have no rate, and records a failedTrial
// if they fall behind. A load is never revised, so the first one from a slow disk could otherwise take many times
// as long as its prefill. Fast disks lose no time, since the load needs those pages anyway. It releases the lock.
func (f *fetch) tryDisksLocked(ctx context.Context, reads *readPlan, maxWait time.Duration) {
	var disks []readSource
	var hitBytes int64
	for _, l := range f.h.scheduler.disks {
		from := readSource{disk: l}
		if reads.bytes[from] == 0 {
			continue
		}
		if l.busy() || f.ns.tenant.loads.estimateRate(from, time.Now()) > 0 {
			return
		}
		disks = append(disks, from)
		hitBytes += reads.bytes[from]
	}
	if hitBytes < minTrialHitBytes {
		return
	}

	// Disks that are just fast enough deliver this share of the hit during the trial.
	share := trialTime.Seconds() / trialMargin / maxWait.Seconds()
	share = min(share, float64(f.maxSampleBytesLocked())/float64(hitBytes), 1)
	var rows []int32
	for _, from := range disks {
		count := math.Ceil(share * float64(len(reads.rows[from])))
		rows = append(rows, reads.rows[from][:min(int(count), maxLoadingPages/len(disks))]...)
	}
	slices.Sort(rows)
	rows = slices.Compact(rows)

	start, loadedBefore := time.Now(), f.h.metrics.LoadedBytes
	f.h.loadUncountedLocked(ctx, f.sampleRequest(rows), trialTime)
	if time.Since(start) < trialTime {
		return
	}

	// Count a page that has almost arrived. A disk without a running read has not caused the delay.
	delivered := f.h.metrics.LoadedBytes - loadedBefore + int64(slices.Max(f.ns.pageBytes))
	totalRate := trialMargin * float64(delivered) / trialTime.Seconds()
	for _, from := range disks {
		if from.disk.busy() {
			rate := totalRate * float64(reads.bytes[from]) / float64(hitBytes)
			f.ns.tenant.loads.trials[from] = failedTrial{bytesPerSecond: rate, expires: time.Now().Add(rateLifetime)}
		}
	}
}

func (f *fetch) maxSampleBytesLocked() int64 {
	return min(maxSampleBytes, f.h.catalog.ram.shares[f.ns.tenant.num].limit/sampleRAMDivisor)
}

// sampleRequest returns a request for some of the fetch's rows. Only a few rows have windows and states, so it leaves
// those out.
func (f *fetch) sampleRequest(rows []int32) FetchRequest {
	req := FetchRequest{
		Namespace: f.req.Namespace,
		Mode:      ModeSet,
		Parts:     f.parts.Minus(f.ns.windowedParts),
		NUMANodes: f.req.NUMANodes,
	}
	for _, row := range rows[:min(len(rows), maxLoadingPages)] {
		req.Hashes = append(req.Hashes, f.req.Hashes[row])
		req.Positions = append(req.Positions, uint32(f.position(int(row))))
	}
	req.Parents = make([]paging.BlockHash, len(req.Hashes)) // unknown, since the rows need not be adjacent
	return req
}

// loadUncountedLocked loads blocks into RAM without counting an access, and returns how many it had to read. It
// releases the lock while it waits.
func (h *Hierarchy) loadUncountedLocked(ctx context.Context, req FetchRequest, timeout time.Duration) (loadedRows int) {
	f := h.newFetch(req)
	defer h.recycleFetch(f)
	if err := f.beginLocked(); err != nil {
		return 0 // the namespace has been purged, or the node is stopping
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	f.pinRowsLocked()
	defer f.releaseLocked()
	l := newLoader(ctx, f)
	l.onReady = f.notePrefetchedLocked
	l.runLocked()

	for _, row := range f.rows {
		if row.ready && row.from != paging.TierNone {
			loadedRows++
		}
	}
	return loadedRows
}
