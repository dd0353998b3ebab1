package transport

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
	"github.com/kvtier/kvtier/server/cluster/rdma"
)

// These tests use a simulated fabric, whose reads land as late as the contract of rdma.QueuePair allows.
// test/platforms tests real queue pairs.

// fabricFault is how a fakeFabric misbehaves.
type fabricFault int

const (
	noFault     fabricFault = iota
	readsHang               // until landReads
	readerHangs             // likewise, and Wait returns only after a minute, like a paused process
	readsFail
	readsCorrupt
	noReaderPair // creating the queue pair fails
	noSourcePair
	notRegistered
)

// fakeFabric is the rdma.Network of all nodes. The device of a link 10.0.N.x is on NUMA node N%2, and a
// page on the node that its size modulo 2 gives.
type fakeFabric struct {
	readerCloseTime time.Duration // set before the first request

	mu       sync.Mutex
	fault    fabricFault
	regions  [][]byte // by key
	pairs    []*fakePair
	farReads int // reads into a page on another NUMA node than the device
}

// heapPageBytes is the size of the pages that a source has in memory that is not registered.
const heapPageBytes = 6000

type fakePort struct {
	*fakeFabric
	numaNode int
	isSource bool
}

type fakePair struct {
	fakePort
	index  int
	role   rdma.Role
	remote *fakePair
	closed bool
	reads  []fakeRead // outstanding
}

type fakeRead struct{ dst, src []byte }

func (f *fakeFabric) setFault(fault fabricFault) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.fault = fault
}

func (f *fakeFabric) PortAt(local net.Addr) rdma.Port {
	if address, ok := local.(*net.TCPAddr); ok {
		return fakePort{fakeFabric: f, numaNode: int(address.IP.To4()[2] % 2)}
	}
	return fakePort{fakeFabric: f}
}

// sourceFabric is the source's view of a fakeFabric.
type sourceFabric struct{ *fakeFabric }

func (f sourceFabric) PortAt(net.Addr) rdma.Port {
	return fakePort{fakeFabric: f.fakeFabric, isSource: true}
}

func (f *fakeFabric) NUMANode(page []byte) int { return len(page) % 2 }
func (f *fakeFabric) Problems() []string       { return nil }
func (p fakePort) NUMANode() int               { return p.numaNode }

func (p fakePort) Locate(page []byte) (rdma.Region, bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.regions = append(p.regions, page)
	isOnHeap := p.isSource && len(page) == heapPageBytes
	return rdma.Region{Key: uint32(len(p.regions) - 1)}, p.fault != notRegistered && !isOnHeap
}

func (p fakePort) NewQueuePair(role rdma.Role) (rdma.QueuePair, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if (p.fault == noReaderPair && role == rdma.Reader) || (p.fault == noSourcePair && role == rdma.Source) {
		return nil, errors.New("no queue pair")
	}
	q := &fakePair{fakePort: p, index: len(p.pairs), role: role}
	p.pairs = append(p.pairs, q)
	return q, nil
}

func (q *fakePair) Endpoint() []byte { return []byte{byte(q.index)} }

func (q *fakePair) Connect(endpoint []byte, _ time.Duration) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.remote = q.pairs[endpoint[0]]
	return nil
}

func (q *fakePair) Read(dst []byte, from rdma.Region) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	page := q.regions[from.Key]
	q.reads = append(q.reads, fakeRead{dst, page[from.Address:]})
	if len(page)%2 != q.numaNode {
		q.farReads++
	}
	return nil
}

// Wait completes one read.
func (q *fakePair) Wait(timeout time.Duration) (int, error) {
	q.mu.Lock()
	defer q.mu.Unlock()

	switch {
	case q.fault == readsFail || q.remote.closed || q.remote.role != rdma.Source:
		return 0, errors.New("the read failed")
	case q.fault == readsHang || q.fault == readerHangs:
		if q.fault == readerHangs {
			timeout = time.Minute
		}
		q.mu.Unlock()
		time.Sleep(timeout)
		q.mu.Lock()
		return 0, nil
	}

	read := q.reads[0]
	q.reads = q.reads[1:]
	copy(read.dst, read.src)
	if q.fault == readsCorrupt {
		read.dst[0]++
	}
	return 1, nil
}

func (q *fakePair) Close() {
	if q.role == rdma.Reader {
		time.Sleep(q.readerCloseTime)
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = true
}

// landReads runs every read that is still possible, and returns the bytes that they have read.
func (f *fakeFabric) landReads() (landed []byte) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, q := range f.pairs {
		for _, read := range q.reads {
			if !q.closed && !q.remote.closed {
				landed = append(landed, read.src[:copy(read.dst, read.src)]...)
			}
		}
	}
	return landed
}

// mayWrite reports whether a read into a slot is still possible.
func (f *fakeFabric) mayWrite(slot []byte) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	isIntoSlot := func(read fakeRead) bool { return len(slot) > 0 && &read.dst[0] == &slot[0] }
	return slices.ContainsFunc(f.pairs, func(q *fakePair) bool {
		return slices.ContainsFunc(q.reads, isIntoSlot) && !q.closed && !q.remote.closed
	})
}

// rdmaPair is a source and a fetching node on a fakeFabric.
type rdmaPair struct {
	fabric        *fakeFabric
	network       *faultyNetwork
	source, local *node
	pages         []WantedPage
	rdmaBytes     int64
}

// newRDMAPair gives RDMA to the nodes with the given IDs: 1 is the source, and 2 fetches. The source has
// pages in RAM that need more reads than a queue pair holds, and more pages on disk than buffers.
func newRDMAPair(t *testing.T, configure func(*peer.MuxConfig, *Config), withRDMA ...byte) *rdmaPair {
	p := &rdmaPair{fabric: &fakeFabric{}, network: newFaultyNetwork()}
	t.Cleanup(func() {
		if slices.ContainsFunc(p.fabric.pairs, func(q *fakePair) bool { return !q.closed }) {
			t.Error("a queue pair was not destroyed")
		}
	})

	c := newCluster(t, p.network)
	configureNode := func(mux *peer.MuxConfig, cfg *Config) {
		configure(mux, cfg)
		if slices.Contains(withRDMA, mux.ID[0]) {
			cfg.RDMA = map[byte]rdma.Network{1: sourceFabric{p.fabric}, 2: p.fabric}[mux.ID[0]]
		}
	}
	p.source, p.local = c.add(1, configureNode), c.add(2, configureNode)

	for i := range 2 * rdma.MaxReads {
		part, size := i%2, 4096+i%2
		if i == 0 {
			part, size = 2, 2*framePageBytes+2
		}
		p.source.src.put(hashOf(i/2+1), part, size, inRAM)
		p.pages = append(p.pages, wantedPage(i/2+1, part, size, p.source))
		p.rdmaBytes += int64(size)
	}
	p.pages = append(p.pages, p.putOnDisk(2*maxFakeBuffers)...)
	p.rdmaBytes += 2 * maxFakeBuffers * 4096
	return p
}

// putOnDisk stores blocks of two pages, of which only the first is loaded into registered memory.
func (p *rdmaPair) putOnDisk(blocks int) (pages []WantedPage) {
	for i := range blocks {
		p.source.src.put(hashOf(100+i), part0, 4096, onDisk)
		p.source.src.put(hashOf(100+i), 3, heapPageBytes, onDisk)
		pages = append(pages, wantedPage(100+i, part0, 4096, p.source), wantedPage(100+i, 3, heapPageBytes, p.source))
	}
	return pages
}

// fetch reads and checks all pages within the default timeout of a fetch, and returns the bytes that came
// by RDMA.
func (p *rdmaPair) fetch(t *testing.T) int64 {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()

	before, sink := p.local.Metrics().RDMABytesReceived, newSink(t, p.pages...)
	if err := p.local.Fetch(ctx, sink.req); err != nil {
		t.Fatal(err)
	}
	sink.checkAllPages()
	synctest.Wait()
	p.source.src.checkNoPins(t)
	return p.local.Metrics().RDMABytesReceived - before
}

func (p *rdmaPair) rdmaErr() error { return p.local.Peers()[0].Links[0].RDMAErr }

func TestRDMANeedsBothEnds(t *testing.T) {
	for _, nodes := range [][]byte{{1, 2}, {1}, {2}} {
		synctest.Test(t, func(t *testing.T) {
			p := newRDMAPair(t, defaultTimeouts, nodes...)
			want := p.rdmaBytes * int64(len(nodes)-1)
			for range 2 {
				if got := p.fetch(t); got != want || p.rdmaErr() != nil {
					t.Errorf("RDMA on nodes %v: read %d bytes with error %v, want %d", nodes, got, p.rdmaErr(), want)
				}
			}
		})
	}
}

func TestRDMAPassesOnLastUses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newRDMAPair(t, defaultTimeouts, 1, 2)
		sink := newSink(t, p.pages...)
		sink.req.Terms.Limits.MaxAgeSeconds = 60
		mustFetch(t, p.local, sink)
		for i, page := range p.pages {
			if got := sink.result(i); got.LastUsed != lastUseOf(page.Hash) || p.local.Metrics().RDMABytesReceived == 0 {
				t.Errorf("page %d: %+v", i, got)
			}
		}
	})
}

func TestRDMAFallsBackToTCP(t *testing.T) {
	for _, fault := range []fabricFault{readsHang, readsFail, readsCorrupt, noReaderPair, noSourcePair, notRegistered} {
		synctest.Test(t, func(t *testing.T) {
			p := newRDMAPair(t, defaultTimeouts, 1, 2)
			p.fabric.setFault(fault)
			got := p.fetch(t) + p.fetch(t)

			// Memory that is not registered is reported by the rdma.Network instead.
			m, wantFailures := p.local.Metrics(), int64(1)
			if fault == notRegistered {
				wantFailures = 0
			}
			if got != 0 || m.RDMAFailures != wantFailures || (p.rdmaErr() != nil) != (wantFailures > 0) ||
				m.PeerFailures != 0 {
				t.Errorf("fault %d: read %d bytes, with error %v and metrics %+v", fault, got, p.rdmaErr(), m)
			}

			p.fabric.setFault(noFault)
			time.Sleep(minRDMABackoff)
			if got := p.fetch(t); got != p.rdmaBytes || p.rdmaErr() != nil {
				t.Errorf("after fault %d: read %d bytes with error %v", fault, got, p.rdmaErr())
			}
		})
	}
}

// However a request ends, no read is left that could fetch the next content of the source's slots or
// buffers, or land in a slot that the fetch has given back.
func TestNoLateRead(t *testing.T) {
	otherTenant := bytes.Repeat([]byte("another tenant's"), 256)
	for name, test := range map[string]struct {
		fault fabricFault
		end   func(p *rdmaPair, cancel func())
	}{
		"cancelled":                {readsHang, func(_ *rdmaPair, cancel func()) { cancel() }},
		"reads time out":           {readsHang, func(*rdmaPair, func()) {}},
		"reader paused":            {readerHangs, func(*rdmaPair, func()) {}},
		"cancelled, reader paused": {readerHangs, func(_ *rdmaPair, cancel func()) { cancel() }},
		"source stops":             {readerHangs, func(p *rdmaPair, _ func()) { _ = p.source.Close() }},
	} {
		for place, diskBlocks := range map[string]int{"in RAM": 0, "on disk": 1, "out of buffers": maxFakeBuffers} {
			t.Run(name+", "+place, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					p := newRDMAPair(t, defaultTimeouts, 1, 2)
					p.fabric.setFault(test.fault)
					p.fabric.readerCloseTime = time.Millisecond // exposes a slot that is given back meanwhile
					slot := p.source.src.put(hashOf(block0), part0, len(otherTenant), inRAM).bytes
					reuse := func(slot []byte) {
						own := bytes.Clone(slot)
						copy(slot, otherTenant)
						if bytes.Contains(p.fabric.landReads(), otherTenant) {
							t.Error("a late read returned another tenant's bytes")
						}
						copy(slot, own)
					}
					p.source.src.afterUnpin = func() { reuse(slot) }
					p.source.src.onFree = reuse

					pages := []WantedPage{wantedPage(block0, part0, len(slot), p.source)}
					if diskBlocks > 0 {
						pages = p.putOnDisk(diskBlocks)
					}
					sink := newSink(t, pages...)
					sink.onDone = func(i int, _ Result) {
						if p.fabric.mayWrite(sink.slots[i]) {
							t.Error("a read can land in a slot that was given back")
						}
					}

					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()
					var fetch sync.WaitGroup
					fetch.Go(func() { _ = p.local.Fetch(ctx, sink.req) })
					synctest.Wait()
					if p.fabric.landReads() == nil || p.source.src.pins.Load() == 0 {
						t.Fatal("want an outstanding read of a pinned page")
					}

					// The source does not wait for a paused reader.
					test.end(p, cancel)
					time.Sleep(20 * time.Second)
					p.source.src.checkNoPins(t)
					fetch.Wait()
				})
			})
		}
	}
}

// The kernel of a paused reader goes on accepting heartbeats, so no write times out.
func TestSourceStopsWaitingForAReceipt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newRDMAPair(t, defaultTimeouts, 1, 2)
		var pages []pageSpec
		for i := range 2 * maxFakeBuffers {
			pages = append(pages, pageSpec{block: 100 + i, bytes: 4096})
		}
		request := requestOf(pages...)
		frames := appendFrame(nil, header{kind: frameOffer}, []byte{0})
		frames = appendFrame(frames, header{kind: frameRequest, flags: requestAllowsRDMA}, request.encode(maxServeTime))

		conn := dialRawBulk(t, p.local, p.source)
		go func() { _, _ = io.Copy(io.Discard, conn) }()
		if _, err := conn.Write(frames); err != nil {
			t.Fatal(err)
		}
		time.Sleep(20 * time.Second)
		p.source.src.checkNoPins(t)
		if m := p.source.Metrics(); m.PagesSent != maxFakeBuffers || m.Timeouts != 1 {
			t.Errorf("got %+v, want a timeout after %d pages", m, maxFakeBuffers)
		}
	})
}

// A source cannot make the reader write a slot after its page was delivered.
func TestRepeatedDescriptorIsRefused(t *testing.T) {
	entry := appendDescriptor(nil, descriptor{})
	d := &download{}
	d.conn = connWithInput(slices.Concat(entry, entry))
	d.mu.open = map[uint64]*pageBatch{0: {allowsRDMA: true, pages: []batchPage{{slot: make([]byte, 64)}}}}
	d.rdma.connected = true
	h := header{length: 2 * descriptorBytes, value: paging.Checksum(slices.Concat(entry, entry))}
	if err := d.handleDescriptorFrame(&h); !errors.Is(err, paging.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}

func TestRDMAUsesNearestDevice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newRDMAPair(t, withLinks, 1, 2)
		if _, err := p.local.Monitor(t.Context(), p.source.id); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if got := p.fetch(t); got != p.rdmaBytes || p.fabric.farReads != 0 {
			t.Errorf("read %d of %d bytes, with %d reads across NUMA nodes", got, p.rdmaBytes, p.fabric.farReads)
		}
	})
}
