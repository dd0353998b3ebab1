package tier

import (
	"context"
	"math"
	"time"

	"github.com/kvtier/kvtier/paging"
)

// readSource is a disk, a peer or the object store. Each has its own queue and its own speed.
type readSource struct {
	disk *lane
	peer PeerID
}

// objectStore is the source that is neither a disk nor a peer.
var objectStore = readSource{}

// bytesBySource holds amounts of page data.
type bytesBySource map[readSource]int64

func (b bytesBySource) add(more bytesBySource) {
	for from, bytes := range more {
		b[from] += bytes
	}
}

const (
	// readRateWindow is the waiting time over which a readRate is averaged.
	readRateWindow = 3 * time.Second

	// readRateLifetime is how long a readRate stays valid without reads. The first load after that is admitted
	// however slow its source is, so it must exceed the usual pause between hits.
	readRateLifetime = time.Minute

	// Limits on the read with which a declined load measures its source again.
	maxRemeasureBytes   = maxLoadingBytes / 4
	remeasureRAMDivisor = 32
)

// readRate measures the total throughput that one tenant's engines get from one source while they wait for it.
// Unlike a lane's rateMeter, it reflects what other tenants and peers take. Guarded by the indexLock.
type readRate struct {
	bytes, seconds float64 // both decay with the time spent waiting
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

	// A small or prompt read shows the source's latency, which says nothing about a long hit.
	if waited < slowReadTime || read.requestedBytes < slowReadBytes {
		return
	}
	if read.end.Sub(r.sampledAt) > readRateLifetime {
		*r = readRate{lastEnd: r.lastEnd}
	}

	decay := math.Exp(-seconds / readRateWindow.Seconds())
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
	if from == objectStore {
		h.cfg.Store.Probe()
		return
	}

	rate := f.ns.tenant.loads.rates[from]
	estimate := rate.bytesPerSecond(now)
	if estimate == 0 || now.Sub(rate.sampledAt) < rateLifetime || now.Sub(rate.remeasuredAt) < rateLifetime {
		return
	}
	rate.remeasuredAt = now

	// Read for as long as a rate needs. Windows and states exist only for a few rows, so leave them out.
	ramBytes := h.catalog.ram.shares[f.ns.tenant.num].limit
	bytes := min(int64(estimate*minRateTime.Seconds()), maxRemeasureBytes, ramBytes/remeasureRAMDivisor)
	rows = rows[:min(len(rows), maxLoadingPages, int(1+bytes/bytesPerRow))]
	req := FetchRequest{Namespace: f.req.Namespace, Mode: ModeSet, Parts: f.parts.Minus(f.ns.windowedParts)}
	for _, row := range rows {
		req.Hashes = append(req.Hashes, f.req.Hashes[row])
		req.Positions = append(req.Positions, uint32(f.position(int(row))))
	}
	req.Parents = make([]paging.BlockHash, len(rows)) // unknown, since the rows need not be adjacent

	h.lifecycle.workers.Go(func() {
		h.mu.Lock()
		defer h.mu.Unlock()

		// The read is a sample like any other, but a fast one is too short to outweigh the old average.
		loadedRows := h.loadUncountedLocked(req)
		expectedBytes := estimate * time.Since(now).Seconds()
		if float64(int64(loadedRows)*bytesPerRow) > 2*expectedBytes {
			*rate = readRate{lastEnd: rate.lastEnd}
		}
	})
}

// loadUncountedLocked loads blocks into RAM without counting an access, and returns how many it had to read. It
// releases the lock while it waits.
func (h *Hierarchy) loadUncountedLocked(req FetchRequest) (loadedRows int) {
	f := h.newFetch(req)
	defer h.recycleFetch(f)
	if err := f.beginLocked(); err != nil {
		return 0 // the namespace has been purged, or the node is stopping
	}

	ctx, cancel := context.WithTimeout(h.lifecycle.requestCtx, rateLifetime)
	defer cancel()

	f.pinRowsLocked()
	defer f.releaseLocked()
	l := newLoader(ctx, f)
	l.cutoff = cutoff{}
	l.runLocked()

	for _, row := range f.rows {
		if row.ready && row.from != paging.TierNone {
			loadedRows++
		}
	}
	return loadedRows
}
