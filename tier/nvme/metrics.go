package nvme

import (
	"sync/atomic"
	"time"

	"github.com/kvtier/kvtier/tier/storage"
)

// Metrics holds counters since Open, and gauges where marked.
type Metrics struct {
	StoredBytes      int64 // page bytes made durable
	WrittenBytes     int64 // page bytes written, rounded up to units
	IndexBytes       int64 // written by the index: log, tables, manifest
	ReadBytes        int64 // page bytes loaded
	Writes           int64 // writes to segments; one may hold several pages
	Reads            int64 // reads of segments; one may cover several pages
	GroupCommits     int64 // group commits
	GroupCommitPages int64 // pages in those commits

	WriteTime Latency // segment writes, including pacing
	ReadTime  Latency // loads, including queueing but not verification

	ReadErrors      int64
	WriteErrors     int64 // segments, syncs and index
	GrowErrors      int64 // segments that could not be added
	CorruptPages    int64 // checksum failures, including WrongPages
	WrongPages      int64 // slots that held the bytes of another page
	HungReads       int64 // gauge
	HungWrites      int64 // gauge
	Uncommitted     int64 // gauge: writes that are waiting for a group commit
	UnalignedReads  int64 // pages that needed a bounce buffer
	UnalignedWrites int64
	Bypasses        int64

	SegmentsAdded   int64
	SegmentsRemoved int64
	RecordsDropped  int64 // corrupt or orphaned records found by Recover
}

// IO returns the driver-independent subset of Metrics.
func (t *Tier) IO() storage.IO {
	m := t.Metrics()
	return storage.IO{
		Reads:        m.ReadTime.Count,
		Writes:       m.WriteTime.Count,
		ReadBytes:    m.ReadBytes,
		WrittenBytes: m.WrittenBytes + m.IndexBytes,
		ReadTime:     m.ReadTime.Sum,
		WriteTime:    m.WriteTime.Sum,
		HungReads:    m.HungReads,
		HungWrites:   m.HungWrites,
		ReadErrors:   m.ReadErrors,
		WriteErrors:  m.WriteErrors,
	}
}

// LatencyBounds are the upper bounds of Latency's buckets. A final bucket holds the rest.
var LatencyBounds = [...]time.Duration{
	50 * time.Microsecond, 100 * time.Microsecond, 200 * time.Microsecond, 500 * time.Microsecond,
	time.Millisecond, 2 * time.Millisecond, 5 * time.Millisecond, 10 * time.Millisecond,
	20 * time.Millisecond, 50 * time.Millisecond, 100 * time.Millisecond, 500 * time.Millisecond, 2 * time.Second,
}

// Latency is a histogram.
type Latency struct {
	Count  int64
	Sum    time.Duration
	Counts [len(LatencyBounds) + 1]int64
}

// latency is the concurrently updated form of Latency.
type latency struct {
	sum    atomic.Int64
	counts [len(LatencyBounds) + 1]atomic.Int64
}

func (l *latency) observe(d time.Duration) {
	i := 0
	for i < len(LatencyBounds) && d > LatencyBounds[i] {
		i++
	}
	l.counts[i].Add(1)
	l.sum.Add(int64(d))
}

func (l *latency) load() Latency {
	out := Latency{Sum: time.Duration(l.sum.Load())}
	for i := range l.counts {
		out.Counts[i] = l.counts[i].Load()
		out.Count += out.Counts[i]
	}
	return out
}

// counters holds the live values behind Metrics.
type counters struct {
	storedBytes, writeBytes, readBytes             atomic.Int64
	writes, reads, groups, groupPages              atomic.Int64
	readErrors, writeErrors, growErrors            atomic.Int64
	corrupt, wrongPages                            atomic.Int64
	hungReads, hungWrites, bypasses                atomic.Int64
	segmentsAdded, segmentsRemoved, recordsDropped atomic.Int64
	writeTime, readTime                            latency
}

// Metrics returns the current values. It also works after Close.
func (t *Tier) Metrics() Metrics {
	c := &t.counters
	t.queue.mu.Lock()
	uncommitted := len(t.queue.runs)
	t.queue.mu.Unlock()

	return Metrics{
		StoredBytes:      c.storedBytes.Load(),
		WrittenBytes:     c.writeBytes.Load(),
		IndexBytes:       t.index.Counts.WrittenBytes.Load(),
		ReadBytes:        c.readBytes.Load(),
		Writes:           c.writes.Load(),
		Reads:            c.reads.Load(),
		GroupCommits:     c.groups.Load(),
		GroupCommitPages: c.groupPages.Load(),
		WriteTime:        c.writeTime.load(),
		ReadTime:         c.readTime.load(),
		ReadErrors:       c.readErrors.Load(),
		WriteErrors:      c.writeErrors.Load(),
		GrowErrors:       c.growErrors.Load(),
		CorruptPages:     c.corrupt.Load(),
		WrongPages:       c.wrongPages.Load(),
		HungReads:        c.hungReads.Load(),
		HungWrites:       c.hungWrites.Load(),
		Uncommitted:      int64(uncommitted),
		UnalignedReads:   t.bounceBuffers.reads.Load(),
		UnalignedWrites:  t.bounceBuffers.writes.Load(),
		Bypasses:         c.bypasses.Load(),
		SegmentsAdded:    c.segmentsAdded.Load(),
		SegmentsRemoved:  c.segmentsRemoved.Load(),
		RecordsDropped:   c.recordsDropped.Load(),
	}
}
