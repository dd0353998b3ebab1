package transport

import (
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// linkedPair is a source with four links, and a node that has learnt of them. Each address carries
// 1 GB/s of fake time.
type linkedPair struct {
	network       *faultyNetwork
	source, local *node
	links         []string

	mu       sync.Mutex
	received map[string]int64                             // bytes on bulk connections, by address
	fault    func(address string, conn *faultyConn) error // optional
}

// The source holds this many pages, which fill 16 requests.
const linkedPages, linkedPageBytes = 32, 4 << 20

// withLinks gives each node four links.
func withLinks(mux *peer.MuxConfig, cfg *Config) {
	defaultTimeouts(mux, cfg)
	for i := range byte(4) {
		mux.Links = append(mux.Links, netip.AddrFrom4([4]byte{10, 0, i + 1, mux.ID[0]}))
	}
}

func newLinkedPair(t *testing.T, configure func(*peer.MuxConfig, *Config)) *linkedPair {
	p := &linkedPair{network: newFaultyNetwork(), received: map[string]int64{}}
	c := newCluster(t, p.network)
	p.source, p.local = c.add(1, configure), c.add(2, configure)
	p.links = p.source.mux.Links()
	for i := range linkedPages {
		p.source.src.put(hashOf(i), part0, linkedPageBytes, inRAM)
	}

	p.network.onRead(func(address string, conn *faultyConn, b []byte) (err error) {
		if conn.kind != peer.Bulk {
			return nil
		}
		time.Sleep(time.Duration(len(b)))
		p.mu.Lock()
		defer p.mu.Unlock()
		p.received[address] += int64(len(b))
		if p.fault != nil {
			err = p.fault(address, conn)
		}
		return err
	})

	if _, err := p.local.Monitor(t.Context(), p.source.id); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
	return p
}

func (p *linkedPair) setFault(fault func(address string, conn *faultyConn) error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.fault = fault
}

// fetch reads the first n pages, and returns the sink and the number of requests by address.
func (p *linkedPair) fetch(t *testing.T, n int) (*testSink, map[string]int64) {
	var pages []WantedPage
	for i := range n {
		pages = append(pages, wantedPage(i, part0, linkedPageBytes, p.source))
	}
	sink := newSink(t, pages...)
	mustFetch(t, p.local, sink)
	time.Sleep(time.Millisecond) // for the end frames

	p.mu.Lock()
	defer p.mu.Unlock()
	requests := map[string]int64{}
	for address, bytes := range p.received {
		requests[address] = bytes / maxBatchBytes
	}
	clear(p.received)
	return sink, requests
}

// downLinks returns the names of the links that the fetching node reports as down.
func (p *linkedPair) downLinks() (names []string) {
	for _, l := range p.local.Peers()[0].Links {
		if l.Err != nil {
			names = append(names, l.Name)
		}
	}
	return names
}

func TestPagesStripeOverLinks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newLinkedPair(t, withLinks)
		sink, requests := p.fetch(t, linkedPages)
		sink.checkAllPages()
		for _, link := range p.links {
			if requests[link] < 3 || requests[p.source.address()] != 0 {
				t.Fatalf("requests by address: %v, want about 4 on each of %v", requests, p.links)
			}
		}
	})
}

// A fetch outlives links that break or fall silent halfway. They are reported, and used again later.
func TestLinkLoss(t *testing.T) {
	testutil.SkipIfShort(t)
	for _, lost := range []int{1, 4} {
		for _, silent := range []bool{false, true} {
			t.Run(fmt.Sprintf("%d links, silent %t", lost, silent), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { testLinkLoss(t, lost, silent) })
			})
		}
	}
}

func testLinkLoss(t *testing.T, lost int, silent bool) {
	p := newLinkedPair(t, withLinks)
	p.setFault(func(address string, conn *faultyConn) error {
		for _, link := range p.links[:lost] {
			if address == link && conn.bytesRead.Load() > linkedPageBytes*3/2 {
				conn.blackHoled.Store(true)
				if !silent {
					return errInjectedDisconnect
				}
			}
		}
		return nil
	})

	start := time.Now()
	sink, _ := p.fetch(t, linkedPages)
	sink.checkAllPages()
	if took := time.Since(start); took > 2*time.Second {
		t.Errorf("the fetch took %v, want at most one stall", took)
	}
	if down := p.downLinks(); fmt.Sprint(down) != fmt.Sprint(p.links[:lost]) || !p.local.Reachable(p.source.id) {
		t.Errorf("links %v are down, want %v and a reachable peer", down, p.links[:lost])
	}

	p.setFault(nil)
	for _, link := range p.links {
		p.network.blackHole(link).Store(false)
	}
	time.Sleep(10 * time.Second)
	if _, requests := p.fetch(t, linkedPages); requests[p.links[0]] == 0 || p.downLinks() != nil {
		t.Errorf("after the repair: requests by address %v, links down %v", requests, p.downLinks())
	}
}

// Pages need neither the main address nor every link. With no address left, the peer fails as soon as
// one without links.
func TestPeerIsUnhealthyWithoutAnyLink(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newLinkedPair(t, withLinks)
		p.network.blackHole(p.source.address()).Store(true)
		p.network.blackHole(p.links[0]).Store(true)
		time.Sleep(2 * time.Second)
		sink, _ := p.fetch(t, 4)
		sink.checkAllPages()

		for _, link := range p.links {
			p.network.blackHole(link).Store(true)
		}
		start := time.Now()
		sink, _ = p.fetch(t, 4)
		if err := sink.result(0).Err; !errors.Is(err, paging.ErrUnavailable) || time.Since(start) > 2*time.Second {
			t.Errorf("got %v after %v, want ErrUnavailable within 2s", err, time.Since(start))
		}
		if p.local.Reachable(p.source.id) {
			t.Error("the peer is still healthy")
		}
	})
}

func TestConnectionsGrowWithLoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newLinkedPair(t, func(_ *peer.MuxConfig, cfg *Config) { cfg.BulkConns = 6 })
		for _, step := range []struct{ pages, want int }{{1, 1}, {1, 1}, {6, 3}, {linkedPages, 6}} {
			p.fetch(t, step.pages)
			if got := p.local.Peers()[0].Links[0].Connections; got != step.want {
				t.Errorf("%d connections after a fetch of %d pages, want %d", got, step.pages, step.want)
			}
		}
	})
}
