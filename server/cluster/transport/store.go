package transport

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/topology"
	"github.com/kvtier/kvtier/server/internal/fairslots"
	"github.com/kvtier/kvtier/tier"
	"github.com/kvtier/kvtier/tier/speed"
)

// StoreID stands for the object store among the holders of a page.
var StoreID = ids.NodeID([]byte("the object store"))

const (
	// StoreRequestBytes is about the most that one request reads from the store.
	StoreRequestBytes = 16 << 20

	// gatherDelay lets the pages that a peer fails one by one share a request to the store.
	gatherDelay = time.Millisecond

	// A rate is sampled over rateSampleTime. It needs minRateSamples one after the other, so that one stall
	// is not mistaken for a slow store.
	rateSampleTime = 100 * time.Millisecond
	minRateSamples = 3

	// The latency is the median of this many, so that neither one cached nor one throttled read decides it.
	latencySamples = 3

	storeEstimateLifetime = 30 * time.Second
	maxStorePause         = time.Minute
	storeProbeBytes       = 1 << 20
	storeProbeInterval    = time.Second // while the store works
)

// Store reads pages from an object store. It must be safe for concurrent use.
type Store interface {
	// Locate is like tier.Peers.Locate.
	Locate(ns paging.NamespaceID, hashes []paging.BlockHash, parts []paging.PartSet)
	// Split groups the indexes of pages by the request that would read them. It does no I/O.
	Split(ns paging.NamespaceID, pages []tier.RemotePage) [][]int
	// Read reads pages, and calls progress as bytes arrive. It calls done for each page that is verified,
	// missing or damaged. It returns an error if ctx ends or the store fails before the last one.
	Read(
		ctx context.Context, ns paging.NamespaceID, pages []tier.RemotePage,
		progress func(bytes int), done func(i int, sum uint64, err error),
	) error
}

// StoreCarrier is the carrier for an object store, and implements tier.Store. Each batch is one request.
// It belongs to at most one Transport, but may exist before that. It is safe for concurrent use.
type StoreCarrier struct {
	Store
	remote   *remote // its estimates are those of a single request
	requests fairslots.Pool

	// Guarded by remote.mu.
	health        topology.Health
	lastErr       error
	pausedAt      time.Time       // when it became unhealthy
	latencies     []time.Duration // the latest latencySamples, or none
	recovery      speed.Recovery
	rateSamples   int
	rateSampledAt time.Time
	sample        *PageRequest // what a probe requests
	wantsProbe    bool
	probing       bool
	probedAt      time.Time
}

// NewStoreCarrier returns a carrier that has at most the given number of requests in flight.
func NewStoreCarrier(store Store, requests int) *StoreCarrier {
	s := &StoreCarrier{Store: store, requests: fairslots.Pool{Slots: requests}}
	s.remote = &remote{id: StoreID, carrier: s}
	return s
}

// Problem returns why the store is not read at present, or nil.
func (s *StoreCarrier) Problem() error {
	s.remote.mu.Lock()
	defer s.remote.mu.Unlock()
	if !s.health.Unhealthy() {
		return nil
	}
	return fmt.Errorf("reads are paused until a probe succeeds: %w", s.lastErr)
}

// Estimate implements tier.Store. A load is spread over one request per run or StoreRequestBytes.
func (s *StoreCarrier) Estimate(blocks int, bytes int64) (latency, transfer time.Duration) {
	requests := 1 + max(int64(blocks-1)/paging.RunBlocks, (bytes-1)/StoreRequestBytes)
	s.remote.mu.Lock()
	defer s.remote.mu.Unlock()
	if rate := s.remote.mu.rate.BytesPerSecond() * float64(min(requests, int64(s.requests.Slots))); rate > 0 {
		transfer = (&topology.Source{BytesPerSecond: rate}).TimeFor(bytes)
	}
	return s.remote.mu.rtt, transfer
}

// Probe implements tier.Store.
func (s *StoreCarrier) Probe() {
	s.remote.mu.Lock()
	defer s.remote.mu.Unlock()
	s.wantsProbe = true
}

// isUnhealthy implements carrier.
func (s *StoreCarrier) isUnhealthy() bool { return s.Problem() != nil }

// remotePages returns the pages of b.
func (b *pageBatch) remotePages() []tier.RemotePage {
	pages := make([]tier.RemotePage, len(b.pages))
	for i, p := range b.pages {
		w := &b.call.req.Pages[p.index]
		pages[i] = tier.RemotePage{Hash: w.Hash, Part: w.Part, Dst: p.slot}
	}
	return pages
}

// split implements carrier.
func (s *StoreCarrier) split(b *pageBatch) (parts []*pageBatch) {
	for _, indexes := range s.Split(b.req.Namespace, b.remotePages()) {
		part := newBatch(b.call, b.queue)
		for _, i := range indexes {
			part.add(b.pages[i].index, b.pages[i].slot)
		}
		parts = append(parts, part)
	}
	return parts
}

// reserve implements carrier. Tenants share the requests equally.
func (s *StoreCarrier) reserve(ctx context.Context, b *pageBatch) (stream, error) {
	release, err := s.requests.Acquire(ctx, b.call.user.tenant)
	if err != nil {
		return nil, err
	}
	if err := s.Problem(); err != nil {
		release()
		return nil, err
	}
	return &storeStream{carrier: s, release: release}, nil
}

// check implements carrier. It forgets old estimates, and starts a probe if one is due.
func (s *StoreCarrier) check(now time.Time) {
	p := s.remote
	p.mu.Lock()
	defer p.mu.Unlock()

	if now.Sub(p.mu.lastUsed) > storeEstimateLifetime {
		p.mu.rtt, s.latencies = 0, nil
	}
	if now.Sub(s.rateSampledAt) > storeEstimateLifetime {
		p.mu.rate, s.rateSamples = speed.Rate{}, 0
	}

	// The fault may lie in the one object that the probes read, so let a fetch try another.
	if now.Sub(s.pausedAt) > maxStorePause {
		s.health = s.health.AfterProbe()
	}

	isDue := s.wantsProbe && now.Sub(s.probedAt) >= storeProbeInterval
	if s.health.Unhealthy() {
		isDue = s.health.ProbeDue(now)
	}
	if sample := s.sample; isDue && !s.probing && sample != nil {
		s.probing = true
		p.t.running.Go(func() { s.probe(sample) })
	}
}

// probe reads the first pages of sample again. Other requests, such as listings, may work while reads do not.
func (s *StoreCarrier) probe(sample *PageRequest) {
	var pages []tier.RemotePage
	for i, bytes := 0, uint32(0); i < sample.Len() && bytes < storeProbeBytes; i++ {
		block, part, length := sample.At(i)
		pages = append(pages, tier.RemotePage{Hash: sample.Blocks[block].Hash, Part: part, Dst: make([]byte, length)})
		bytes += length
	}
	answered := s.read(s.remote.t.ctx, sample, pages, func(int, uint64, error) {})

	s.remote.mu.Lock()
	defer s.remote.mu.Unlock()
	s.wantsProbe, s.probing, s.probedAt = false, false, time.Now()
	if !answered { // it failed, or the pages are gone; either way the estimates cannot be confirmed
		s.remote.mu.rtt, s.latencies, s.remote.mu.rate = 0, nil, speed.Rate{}
	}
}

// read reads pages of r, and updates the store's health and estimates. It reports whether any byte arrived.
func (s *StoreCarrier) read(
	ctx context.Context,
	r *PageRequest,
	pages []tier.RemotePage,
	done func(int, uint64, error),
) (answered bool) {
	var firstByteAt, sampleStart time.Time
	var bytes, sampledBytes float64 // after the first ones, whose time is the latency
	p, start := s.remote, time.Now()
	err := s.Read(ctx, r.Namespace, pages, func(n int) {
		now := time.Now()
		if !answered {
			answered, firstByteAt, sampleStart = true, now, now
			s.recordLatency(now.Sub(start))
		} else if bytes += float64(n); now.Sub(sampleStart) >= rateSampleTime {
			s.recordRate(sampleStart, now, bytes-sampledBytes)
			sampleStart, sampledBytes = now, bytes
		}
	}, done)

	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	hasFailed := err != nil && ctx.Err() == nil
	if !hasFailed || s.sample == nil {
		s.sample = r
	}

	switch {
	case hasFailed:
		if !s.health.Unhealthy() {
			s.pausedAt = now
		}
		s.health, s.lastErr = s.health.AfterFailure(now), err
	case err == nil:
		if s.health = s.health.AfterProbe(); !s.probing {
			s.health = s.health.AfterSuccess()
		}
		if bytes > 0 && sampledBytes == 0 && s.recovery.Disproves(&p.mu.rate, now.Sub(firstByteAt), int64(bytes)) {
			p.mu.rate, s.rateSamples = speed.Rate{}, 0 // it has become faster
		}
	case !answered && now.Sub(start) >= rateSampleTime:
		// The caller gave up. Expect as long a wait again, until a probe knows better.
		s.addLatencyLocked(2 * now.Sub(start))
		p.mu.rtt, s.wantsProbe = max(p.mu.rtt, 2*now.Sub(start)), true
	}
	return answered
}

func (s *StoreCarrier) recordLatency(latency time.Duration) {
	s.remote.mu.Lock()
	defer s.remote.mu.Unlock()
	s.remote.mu.rtt, s.remote.mu.lastUsed = s.addLatencyLocked(latency), time.Now()
}

// addLatencyLocked records a sample, and returns the new estimate.
func (s *StoreCarrier) addLatencyLocked(latency time.Duration) time.Duration {
	if s.latencies == nil {
		s.latencies = slices.Repeat([]time.Duration{latency}, latencySamples)
	}
	s.latencies = append(s.latencies[1:], latency)
	return slices.Sorted(slices.Values(s.latencies))[latencySamples/2]
}

// recordRate records what one request has received between two times.
func (s *StoreCarrier) recordRate(start, end time.Time, bytes float64) {
	p := s.remote
	p.mu.Lock()
	defer p.mu.Unlock()

	if !start.Before(s.rateSampledAt) {
		s.rateSampledAt = end
		s.rateSamples++
	}
	if s.rateSamples < minRateSamples {
		return
	}

	// A burst stays out of the average, which it would dominate, until it has proved to be a recovery.
	if s.recovery.Disproves(&p.mu.rate, end.Sub(start), int64(bytes)) {
		p.mu.rate = speed.Rate{}
	}
	if s.recovery.BytesToConfirm == 0 {
		p.mu.rate.Add(end.Sub(start), bytes)
	}
}

// storeStream is the stream of one request to the store.
type storeStream struct {
	carrier *StoreCarrier
	release func()

	mu      sync.Mutex
	stop    context.CancelFunc // nil until the batch is sent
	reading sync.WaitGroup
}

// send implements stream.
func (r *storeStream) send(b *pageBatch, _ time.Duration) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if b.cancelled.Load() {
		return false
	}

	ctx, stop := context.WithCancel(b.call.t.ctx)
	r.stop = stop
	r.reading.Add(1)
	b.call.t.running.Go(func() {
		defer stop()
		pages := b.remotePages()
		r.carrier.read(ctx, b.req, pages, func(i int, sum uint64, err error) {
			if p := &b.pages[i]; err != nil {
				b.fail(p, reasonOf(err))
			} else if b.finish(p) {
				b.call.finishPage(p.index, Result{Checksum: sum, From: StoreID, LastUsed: pages[i].LastUsed})
			}
		})
		r.reading.Done()
		r.release()
		b.close(paging.ReasonUnreachable)
	})
	return true
}

// unreserve implements stream.
func (r *storeStream) unreserve(*pageBatch) { r.release() }

// cancel implements stream.
func (r *storeStream) cancel(b *pageBatch) {
	r.mu.Lock()
	defer r.mu.Unlock()
	b.cancelled.Store(true)
	if r.stop != nil {
		r.stop()
		r.reading.Wait()
	}
}
