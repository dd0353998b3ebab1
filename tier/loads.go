package tier

import (
	"context"
	"time"

	"github.com/kvtier/kvtier/tier/internal/container"
)

// This file tracks loads. A load is all the reads of one hit: its prefetch, and the fetches of every rank and
// chunk. forecast.go decides whether it should start, lane.go serves it in order, and ramqueue.go limits the RAM
// that it holds while it waits. ADR 44 has the reasons.

// Load identifies the reads of one hit. The zero value stands for a read that belongs to none.
type Load struct {
	ID uint64 // chosen by the client; unique within its tenant
	// Due is the request's arrival plus the hit's own prefill time, unless the engine's priorities move it. It orders
	// the loads of one tenant, and is not a deadline.
	Due time.Time
}

const (
	// A client that never ends its loads must neither fill the table nor lengthen the forecasts forever.
	maxAdmittedLoads = 1024
	maxLoadLifetime  = 10 * time.Minute

	// maxLoadPause covers the time from a load's admission to its first fetch, and from one chunk to the next.
	maxLoadPause = 2 * time.Second

	// maxEndedLoads is how many of a tenant's ended loads are remembered.
	maxEndedLoads = 4096
)

// loadTable holds one tenant's loads. Guarded by the indexLock.
type loadTable struct {
	admitted map[uint64]*admittedLoad
	readers  map[*fetch]context.CancelFunc // the waiting fetches and prefetches of loads, admitted here or not

	// The scheduler of an engine ends a load, but its workers fetch. So a fetch may arrive after the end.
	ended      map[uint64]bool
	endedOrder container.FIFO[uint64] // the keys of ended, oldest first

	rates  map[readSource]*readRate
	trials map[readSource]failedTrial // at most one for each disk
}

// admittedLoad is a load whose bytes count towards the forecasts of those that are due later.
type admittedLoad struct {
	due      time.Time
	engine   EngineID  // the load is forgotten when this engine detaches
	since    time.Time // of its first admission
	activeAt time.Time // when it was last admitted, or seen with a reader
	unread   bytesBySource
	chain    chainSample // of its latest admission

	lastRead *transfer // the latest that was deducted from unread
}

func newLoadTable() loadTable {
	return loadTable{
		admitted: map[uint64]*admittedLoad{},
		readers:  map[*fetch]context.CancelFunc{},
		ended:    map[uint64]bool{},
		rates:    map[readSource]*readRate{},
		trials:   map[readSource]failedTrial{},
	}
}

// EndLoad removes a tenant's load from the forecasts, and ends the waits of its fetches and prefetches, including
// those that arrive soon afterwards. It is idempotent.
func (h *Hierarchy) EndLoad(tenant string, id uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, t := range h.namespaces.tenants {
		if t.name == tenant {
			t.loads.end(id)
		}
	}
}

func (t *loadTable) end(id uint64) {
	if t.ended[id] {
		return
	}

	delete(t.admitted, id)
	for f, cancel := range t.readers {
		if f.req.Load.ID == id {
			cancel()
		}
	}

	t.ended[id] = true
	t.endedOrder.Push(id)
	if t.endedOrder.Len() > maxEndedLoads {
		delete(t.ended, t.endedOrder.Pop())
	}
}

// admit adds bytes to a load. If the table is full, the load still runs, but the forecasts do not count it.
func (t *loadTable) admit(req *FetchRequest, chain chainSample, bytes bytesBySource, now time.Time) {
	id := req.Load.ID
	if t.admitted[id] == nil {
		if len(bytes) == 0 || t.ended[id] || len(t.admitted) >= maxAdmittedLoads {
			return
		}
		t.admitted[id] = &admittedLoad{
			due:    req.Load.Due,
			engine: req.Engine,
			since:  now,
			unread: bytesBySource{},
		}
	}

	t.admitted[id].activeAt = now
	t.admitted[id].chain = chain
	t.admitted[id].unread.add(bytes)
}

// expire forgets the loads that no engine will end, and the rates of sources that are no longer read.
func (t *loadTable) expire(now time.Time, isAttached func(EngineID) bool) {
	for id, load := range t.admitted {
		if now.Sub(load.since) > maxLoadLifetime || !isAttached(load.engine) {
			delete(t.admitted, id)
		}
	}
	for from, rate := range t.rates {
		if now.Sub(rate.lastEnd) > readRateLifetime {
			delete(t.rates, from)
		}
	}
}

// addReader arranges for the end of f's load, if it has one, to call cancel. The caller must call removeReader.
func (t *loadTable) addReader(f *fetch, cancel context.CancelFunc) {
	switch {
	case !f.belongsToLoad():
	case t.ended[f.req.Load.ID]:
		cancel()
	default:
		t.readers[f] = cancel
	}
}

func (t *loadTable) removeReader(f *fetch) {
	t.markActive(f, time.Now())
	delete(t.readers, f)
}

// isPrefetching reports whether a load has a reader that goes on without waiting for the engine, as its prefetch does.
func (t *loadTable) isPrefetching(load Load) bool {
	for f := range t.readers {
		if f.req.Load.ID == load.ID && !f.req.Chunked {
			return true
		}
	}
	return false
}

func (t *loadTable) markActive(reader *fetch, now time.Time) {
	if load := t.admitted[reader.req.Load.ID]; load != nil {
		load.activeAt = now
	}
}

// around returns the admitted loads that the load of req would wait for, and those that it would overtake.
func (t *loadTable) around(req *FetchRequest, now time.Time) (ahead, overtaken []*admittedLoad) {
	for f := range t.readers {
		t.markActive(f, now)
	}

	for _, load := range t.admitted {
		// A load that nothing reads for is waiting for room in its engine. It delays only that engine's later loads.
		isActive := now.Sub(load.activeAt) <= maxLoadPause
		isLater := load.due.After(req.Load.Due)
		switch {
		case !isLater && (isActive || load.engine == req.Engine):
			ahead = append(ahead, load)
		case isLater && isActive:
			overtaken = append(overtaken, load)
		}
	}
	return ahead, overtaken
}

// belongsToLoad reports whether the fetch waits for the turn of a load.
func (f *fetch) belongsToLoad() bool { return f.req.Load.ID != 0 }

// isDueBefore reports whether both fetches belong to loads, and f's goes first.
func (f *fetch) isDueBefore(other *fetch) bool {
	return f.belongsToLoad() && other.belongsToLoad() && f.req.Load.Due.Before(other.req.Load.Due)
}

// countAsRead deducts a page that has arrived from the loads that wait for it.
func (t *transfer) countAsRead(from readSource) {
	for _, w := range t.waiters {
		if w.flow.load.ID == 0 {
			continue
		}

		// A load's prefetch and several of its ranks may all wait for the page, which counts once.
		load := w.flow.tenant.loads.admitted[w.flow.load.ID]
		if load == nil || load.lastRead == t {
			continue
		}
		load.lastRead = t
		load.unread[from] = max(0, load.unread[from]-t.bytes)
	}
}
