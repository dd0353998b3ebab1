package transport

import (
	"bytes"
	"context"
	"io"
	"testing"
	"time"

	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/server/cluster/peer"
)

// The receiver of a spliced page sees the memory as it is at read time. The source must keep it
// pinned until the acknowledgement or the end of the connection.
func TestSplicedPagesStayPinnedUntilAcked(t *testing.T) {
	const size = minSpliceBytes // fits into the socket buffer
	c := newCluster(t, nil)
	a := c.add(1, nil)
	local := c.add(2, nil)
	page := a.src.put(hashOf(block0), part0, size, inRAM)
	a.src.put(hashOf(block1), part0, size, onDisk) // pages from disk are copied, not spliced
	unpinned := func() bool { return a.src.pins.Load() == 0 }

	// requestPage requests the page on a new connection and waits until the source has sent it.
	requestPage := func(id uint64) *peer.Conn {
		sent := a.Metrics().PagesSent
		conn := dialRawBulk(t, local, a)
		sendRequest(t, conn, id, requestOf(pageSpec{block: 0, part: 0, bytes: size}))
		testutil.Eventually(t, "the page to be sent", func() bool { return a.Metrics().PagesSent > sent })
		if unpinned() {
			t.Fatal("an unread page is not pinned")
		}
		return conn
	}

	// Change the page after it was sent. Reading the new bytes proves that it was not copied.
	conn := requestPage(7)
	fillPattern(page.bytes, 77, hashOf(block0), 0)
	var scratch [headerBytes]byte
	got := make([]byte, size)
	if h, err := readHeader(conn, bulkFetcher, scratch[:], 0); err != nil || h.kind != framePage || h.length != size {
		t.Fatalf("got header %+v, %v; want a page frame of %d bytes", h, err, size)
	}
	if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(got, page.bytes) {
		t.Errorf("the page was not spliced (read error: %v)", err)
	}

	// The end frame asks for an acknowledgement (index 1), which then unpins the page.
	h, err := readHeader(conn, bulkFetcher, scratch[:], 0)
	if err != nil || h.kind != frameEnd || h.index != 1 || unpinned() {
		t.Fatalf("got header %+v, %v, pinned=%v; want an end frame with index 1 and a pinned page", h, err, !unpinned())
	}

	if _, err := conn.Write(appendFrame(nil, header{kind: frameRelease, request: 7}, nil)); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the acknowledgement to unpin the page", unpinned)

	// Closing the connection also unpins the page.
	closeQuietly(requestPage(8))
	testutil.Eventually(t, "the disconnect to unpin the page", unpinned)

	// A normal Fetch acknowledges its pages.
	a.src.put(hashOf(block0), part0, size, inRAM)
	sink := newSink(t, wantedPage(block0, part0, size, a), wantedPage(block1, part0, size, a))
	mustFetch(t, local, sink)
	sink.checkAllPages()
	testutil.Eventually(t, "the fetched pages to be unpinned", unpinned)
	if a.Metrics().Timeouts != 0 {
		t.Error("pages were unpinned by a timeout, not by an acknowledgement")
	}
}

// Spliced pages stay pinned past the request's deadline, so a late read is still correct. They are
// unpinned only after the receiver is disconnected.
func TestSplicedPagesWithStalledReceiver(t *testing.T) {
	t.Parallel()
	const size, timeout = minSpliceBytes, 2 * time.Second // the timeout is ample on a busy machine
	c := newCluster(t, nil)
	a := c.add(1, func(_ *peer.MuxConfig, c *Config) { c.IOTimeout = 2 * timeout })
	a.src.put(hashOf(block0), part0, size, inRAM)
	conn := dialRawBulk(t, c.add(2, nil), a)
	r := requestOf(pageSpec{block: 0, part: 0, bytes: size})
	if _, err := conn.Write(appendFrame(nil, header{kind: frameRequest, request: 1}, r.encode(timeout))); err != nil {
		t.Fatal(err)
	}

	testutil.Eventually(t, "the page to be sent", func() bool { return a.Metrics().PagesSent > 0 })

	// The page stays pinned after the deadline of the request.
	pastDeadline, cancel := context.WithTimeout(t.Context(), timeout*5/4)
	defer cancel()

	<-pastDeadline.Done()
	if a.src.pins.Load() == 0 && a.Metrics().Timeouts == 0 {
		t.Error("the page was unpinned at the request deadline")
	}

	// Without an acknowledgement, the source disconnects the receiver and unpins the page.
	testutil.Eventually(t, "the page to be unpinned", func() bool { return a.src.pins.Load() == 0 })
	if a.Metrics().Timeouts == 0 {
		t.Error("the disconnect was not counted")
	}
	if err := conn.SetReadDeadline(time.Now().Add(10 * time.Second)); err != nil {
		t.Fatal(err)
	}
	if n, err := io.Copy(io.Discard, conn); err != nil || n != 2*headerBytes+size {
		t.Errorf("read %d bytes, %v; want the page, the end frame and EOF", n, err)
	}
}
