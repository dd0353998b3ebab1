package transport

import (
	"bytes"
	"context"
	"io"
	"testing"
	"time"

	"github.com/kvtier/kvtier/paging/testutil"
	"github.com/kvtier/kvtier/server/peer"
)

// Long pages in memory are lent to a socket: the other side reads what they hold then.
// So the source keeps them until it hears that they are read, or the connection ends.
func TestLentPagesAreKeptUntilRead(t *testing.T) {
	const size = lendBytes // fits a socket that nobody reads
	c := newCluster(t, nil)
	a, me := c.add(1, nil), c.add(2, nil)
	page := a.src.put(nameOf(0), 0, size, false)
	a.src.put(nameOf(1), 0, size, true) // on disk: its buffer is used for others at once, so it is copied
	unpinned := func() bool { return a.src.pins.Load() == 0 }
	ask := func(id uint64) *peer.Conn {
		sent := a.Metrics().PagesSent
		l := rawBulk(t, me, a)
		sendRequest(t, l, id, requestOf([3]int{0, 0, size}))
		testutil.Eventually(t, "the page to be sent", func() bool { return a.Metrics().PagesSent > sent })
		if unpinned() {
			t.Fatal("a page that nobody has read is not pinned")
		}
		return l
	}
	l := ask(7)
	pattern(page.bytes, 77, nameOf(0), 0)
	var scratch [headerBytes]byte
	got := make([]byte, size)
	if h, err := readHeader(l, bulkTarget, scratch[:], 0); err != nil || h.kind != framePage || h.length != size {
		t.Fatal(h, err)
	}
	if _, err := io.ReadFull(l, got); err != nil || !bytes.Equal(got, page.bytes) {
		t.Errorf("a copy was sent, or %v", err)
	}
	if h, err := readHeader(l, bulkTarget, scratch[:], 0); err != nil || h.kind != frameEnd || h.index != 1 || unpinned() {
		t.Fatal(h, err, "pinned:", !unpinned())
	}
	if _, err := l.Write(appendFrame(nil, header{kind: frameCancel, request: 7}, nil)); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the pins to end with what the reader says", unpinned)

	closeQuietly(ask(8))
	testutil.Eventually(t, "the pins to end with the connection", unpinned)

	a.src.put(nameOf(0), 0, size, false)
	tr := newTray(t, want(0, 0, size, a), want(1, 0, size, a))
	fetch(t, me, tr)
	tr.allGood()
	testutil.Eventually(t, "the pins of a fetch to end", unpinned)
	if a.Metrics().Timeouts != 0 {
		t.Error("they ended only because the reader did not say that it had read")
	}
}

// Who asks for pages and then stops does not keep them for long, but longer than it wanted to wait: what it
// reads at the last moment is still right.
func TestLentPagesOfAReaderThatStops(t *testing.T) {
	const size, patience = lendBytes, 20 * time.Millisecond
	c := newCluster(t, nil)
	a := c.add(1, func(_ *peer.MuxConfig, c *Config) { c.IOTimeout = 500 * time.Millisecond })
	a.src.put(nameOf(0), 0, size, false)
	l := rawBulk(t, c.add(2, nil), a)
	r := requestOf([3]int{0, 0, size})
	if _, err := l.Write(appendFrame(nil, header{kind: frameRequest, request: 1}, r.encode(patience))); err != nil {
		t.Fatal(err)
	}
	testutil.Eventually(t, "the page to be sent", func() bool { return a.Metrics().PagesSent > 0 })
	over, cancel := context.WithTimeout(t.Context(), 2*patience)
	defer cancel()
	<-over.Done()
	if a.src.pins.Load() == 0 {
		t.Error("the pins ended with the reader's patience, before it had read")
	}
	testutil.Eventually(t, "the pins to end", func() bool { return a.src.pins.Load() == 0 })
	if a.Metrics().Timeouts == 0 {
		t.Error("a reader that was cut is not counted")
	}
	if err := l.SetReadDeadline(time.Now().Add(10 * time.Second)); err != nil {
		t.Fatal(err)
	}
	if n, err := io.Copy(io.Discard, l); err != nil || n != 2*headerBytes+size {
		t.Errorf("then %d bytes and %v, want the page, its end and the end of the connection", n, err)
	}
}
