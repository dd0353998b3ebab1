//go:build platforms

package platforms

import (
	"bytes"
	"fmt"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/kvtier/kvtier/client"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/rdma"
	"github.com/kvtier/kvtier/tools/harness"
	"github.com/kvtier/kvtier/tools/harness/workload"
)

// TestRDMA runs the tests below over Soft-RoCE. They show that RDMA works, not how fast it is.
func TestRDMA(t *testing.T) {
	// The emulation of arm64 is too slow for a cluster.
	for p, tests := range map[platform]string{linux61: "^TestGuestRDMA", linux612: "^TestGuestRDMALateRead"} {
		t.Run(p.name, func(t *testing.T) {
			console, _ := newMachine(t, p, "kvtier").boot(t, "GUEST_RDMA=1 GUEST_TESTS="+tests, nil)
			if !passed(console) {
				t.Error("the tests in the guest failed")
			}
		})
	}
}

// testdata/init creates the interfaces link1 and link2, each with a Soft-RoCE device. All nodes share them.
const rdmaLinks = "10.1.0.0/16"

// rdmaBlocks fill several requests.
const rdmaBlocks = 320

// setLink has init, which runs as root, set a link up or down. Local TCP connections to its address go on
// working.
func setLink(t *testing.T, name, state string) {
	check(t, os.WriteFile("/tmp/set-link", []byte(name+" "+state+"\n"), 0))
}

// startMember starts a node that joins seed, or creates a cluster if that is nil.
func startMember(t *testing.T, seed *node, args ...string) *node {
	args = append(args, "--peer-listen", "127.0.0.1:0", "--gossip-listen", "127.0.0.1:0", "--peer-links", rdmaLinks,
		"--insecure-listener", "peer", "--peer-timeout", "20s", "--election-timeout", "2s", "--flush-after", "24h")
	if seed == nil {
		args = append(args, "--bootstrap")
	} else {
		args = append(args, "--join", seed.ReadyField("peers"))
	}
	return startNode(t, harness.NodeConfig{RAM: 96 << 20, NVMe: 64 << 20, Args: args})
}

func (n *node) hashes() (hashes []paging.BlockHash) {
	for block := range rdmaBlocks {
		hashes = append(hashes, n.pageID(block).Hash)
	}
	return hashes
}

// fill stores the blocks.
func (n *node) fill(t *testing.T) {
	request := client.ReserveRequest{Namespace: n.namespace, Hashes: n.hashes(), Timeout: workload.ReserveTimeout}
	_, err := n.client.WriteBlocks(t.Context(), request, client.CommitOptions{}, func(row, _ int, dst []byte) error {
		workload.Content{}.Fill(dst, n.pageID(row))
		return nil
	})
	check(t, err)
}

// fetchAll fetches the blocks, checks those that it gets, and drops them again. It returns their number,
// and the number of pages that RDMA has read meanwhile. during, if set, runs once RDMA has read a page.
func (n *node) fetchAll(t *testing.T, during func()) (hits int, byRDMA int64) {
	before := n.counter(t, "rdma_received_bytes")
	var lease *client.Lease
	fetched := make(chan error)
	go func() {
		var err error
		lease, err = n.client.Fetch(t.Context(), client.FetchRequest{
			Namespace: n.namespace, Hashes: n.hashes(), Timeout: time.Minute,
		})
		fetched <- err
	}()

	if during != nil {
		testutil.EventuallyWithin(
			t,
			timeout,
			"a read",
			func() bool { return n.counter(t, "rdma_received_bytes") > before },
		)
		during()
	}
	check(t, <-fetched)

	for row := range lease.UsableBlocks {
		view, _ := lease.Page(row, 0)
		if at := (workload.Content{}).Check(view.Bytes(), n.pageID(row)); at >= 0 {
			t.Errorf("wrong page: block %d differs at byte %d", row, at)
		}
		check(t, view.Close())
	}
	check(t, lease.Release(t.Context()))
	_, err := n.client.Drop(t.Context(), n.namespace, n.hashes())
	check(t, err)

	byRDMA = (n.counter(t, "rdma_received_bytes") - before) / pageBytes
	t.Logf("%d hits, %d pages by RDMA", lease.UsableBlocks, byRDMA)
	return lease.UsableBlocks, byRDMA
}

// awaitFetch fetches until all blocks hit and byRDMA of them come by RDMA. A new node needs time to learn
// of the blocks and the links.
func (n *node) awaitFetch(t *testing.T, byRDMA int64) {
	t.Helper()
	testutil.EventuallyWithin(t, timeout, fmt.Sprint("a fetch with ", byRDMA, " pages by RDMA"), func() bool {
		hits, got := n.fetchAll(t, nil)
		return hits == rdmaBlocks && got == byRDMA
	})
}

// counter returns a counter of the transport. A busy guest can exceed the timeout of the call.
func (n *node) counter(t *testing.T, name string) (value int64) {
	testutil.EventuallyWithin(t, timeout, "the counter "+name, func() bool {
		var err error
		value, err = harness.SumCounters(t.Context(), n.Socket(), "kvtier_transport_"+name+"_total")
		return err == nil
	})
	return value
}

// awaitStatus waits until "kvtier status" contains text.
func (n *node) awaitStatus(t *testing.T, text string) {
	t.Helper()
	testutil.EventuallyWithin(t, timeout, "status to show "+text, func() bool {
		out, _ := exec.Command(program, "status", "--socket", n.Socket()).CombinedOutput()
		return strings.Contains(string(out), text)
	})
}

// Each subtest has a cluster of two, whose first node is its only voter.
func TestGuestRDMACluster(t *testing.T) {
	requireGuest(t)
	doctorArgs := []string{"--rdma", "--peer-links", rdmaLinks, "--ram", "96MiB", "--nvme", "0"}

	t.Run("lost link and killed source", func(t *testing.T) {
		doctor(t, doctorArgs...)["RDMA"].want(t, "ok", "rxe2 port 1, GID 1 (10.1.2.1)")
		reader := startMember(t, nil, "--rdma")
		source := startMember(t, reader, "--rdma")
		source.fill(t)
		reader.awaitFetch(t, rdmaBlocks)

		// The fetch may end before the link goes down, and then the next one finds it down.
		hits, _ := reader.fetchAll(t, func() { setLink(t, "link1", "down") })
		testutil.EventuallyWithin(t, timeout, "RDMA to fail", func() bool {
			if hits != rdmaBlocks {
				t.Fatalf("%d of %d blocks hit when a link was lost", hits, rdmaBlocks)
			}
			if reader.counter(t, "rdma_failures") > 0 {
				return true
			}
			hits, _ = reader.fetchAll(t, nil)
			return false
		})
		reader.awaitStatus(t, "RDMA failed on link 10.1.1.1")
		setLink(t, "link1", "up")
		reader.awaitFetch(t, rdmaBlocks)

		// The pages that arrive are right, the rest miss, and the reader goes on working.
		reader.fetchAll(t, func() { check(t, source.Kill()) })
		if hits, _ := reader.fetchAll(t, nil); hits != 0 {
			t.Errorf("%d blocks hit without their source", hits)
		}
		reader.roundTrip(t, client.TierRAM)
	})

	// The pages exceed the source's buffers for one peer several times over.
	t.Run("pages on disk", func(t *testing.T) {
		reader := startMember(t, nil, "--rdma")
		source := startMember(t, reader, "--rdma")
		source.fill(t)
		testutil.EventuallyWithin(t, timeout, "a fetch with all pages from disk by RDMA", func() bool {
			_, err := source.client.Demote(t.Context(), source.namespace, source.hashes(), client.TierRAM)
			check(t, err)
			before := source.counter(t, "loaded_bytes")
			hits, byRDMA := reader.fetchAll(t, nil)
			loaded := (source.counter(t, "loaded_bytes") - before) / pageBytes
			return hits == rdmaBlocks && byRDMA == rdmaBlocks && loaded == rdmaBlocks
		})
	})

	// In both cases below, pages move in both directions. A node's first fetch may precede its links.
	exchangeOverTCP := func(t *testing.T, a, b *node) {
		a.fill(t)
		b.awaitFetch(t, 0)
		b.awaitFetch(t, 0)
		_, err := a.client.Drop(t.Context(), a.namespace, a.hashes())
		check(t, err)
		b.fill(t)
		a.awaitFetch(t, 0)
		a.awaitFetch(t, 0)
	}

	t.Run("mixed cluster", func(t *testing.T) {
		with := startMember(t, nil, "--rdma")
		exchangeOverTCP(t, with, startMember(t, with))
		if n := with.counter(t, "rdma_failures"); n != 0 {
			t.Errorf("%d failures, want none for a peer without RDMA", n)
		}
	})

	t.Run("memlock limit", func(t *testing.T) {
		unlimited := startMember(t, nil, "--rdma")
		setLimit := func(bytes uint64) {
			check(t, unix.Setrlimit(unix.RLIMIT_MEMLOCK, &unix.Rlimit{Cur: bytes, Max: unix.RLIM_INFINITY}))
		}
		setLimit(1 << 20)
		defer setLimit(unix.RLIM_INFINITY)

		doctor(t, doctorArgs...)["RDMA"].want(t, "warn", "with 2 devices needs 204 MiB")
		limited := startMember(t, unlimited, "--rdma")
		exchangeOverTCP(t, unlimited, limited)
		limited.awaitStatus(t, "raise the locked memory limit")
	})
}

// A reader that still has a region cannot read what another tenant stores in the same memory later.
func TestGuestRDMALateRead(t *testing.T) {
	requireGuest(t)
	host := rdma.Open(os.DirFS("/"), nil, slog.Default())
	port := host.PortAt(&net.TCPAddr{IP: net.IPv4(10, 1, 2, 1)})
	if port == nil {
		t.Fatal(host.Problems())
	}

	const size = 64 << 10
	memory, err := unix.Mmap(-1, 0, 2*size, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED|unix.MAP_ANON)
	check(t, err)
	slot, dst := memory[:size], memory[size:]
	defer host.Register(dst, 0)()
	release := host.Register(slot, 0)
	region, _ := port.Locate(slot)

	// read connects two queue pairs, calls before, and reports whether a read then returns the slot's bytes.
	read := func(from rdma.Region, role rdma.Role, before func(closeSource func())) bool {
		reader, err := port.NewQueuePair(rdma.Reader)
		check(t, err)
		defer reader.Close()
		source, err := port.NewQueuePair(role)
		check(t, err)
		closeSource := sync.OnceFunc(source.Close)
		defer closeSource()
		check(t, reader.Connect(source.Endpoint(), 2*time.Second))
		check(t, source.Connect(reader.Endpoint(), 2*time.Second))

		clear(dst)
		copy(slot, "a tenant's page")
		before(closeSource)
		check(t, reader.Read(dst, from))
		testutil.EventuallyWithin(t, timeout, "the read to end", func() bool {
			n, err := reader.Wait(time.Second)
			return n > 0 || err != nil
		})
		return bytes.Equal(dst, slot)
	}

	if !read(region, rdma.Source, func(func()) {}) {
		t.Fatal("an ordinary read failed")
	}
	if read(region, rdma.Source, func(closeSource func()) { closeSource() }) {
		t.Error("read through a queue pair that the source had destroyed")
	}
	if read(region, rdma.Reader, func(func()) {}) {
		t.Error("read from the reading end of a connection")
	}

	// The extent is recalled, and its successor has the same address.
	release()
	if read(region, rdma.Source, func(func()) {}) {
		t.Error("read a recalled extent")
	}
	defer host.Register(slot, 0)()
	successor, _ := port.Locate(slot)
	if !read(successor, rdma.Source, func(func()) {}) {
		t.Error("an ordinary read of the successor failed")
	}
	if read(rdma.Region{Address: region.Address, Key: successor.Key}, rdma.Source, func(func()) {}) {
		t.Error("read another tenant's extent, given that the device reuses the key")
	}
}
