package peer

import (
	"bytes"
	"context"
	"errors"
	"io"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvtier/kvtier/internal/ids"
	"github.com/kvtier/kvtier/internal/release"
	"github.com/kvtier/kvtier/internal/testutil"
	"github.com/kvtier/kvtier/paging"
	"github.com/kvtier/kvtier/server/cluster/peer/peertest"
)

// TestMuxConfigIsValidated checks that OpenMux reports every problem of a config in one error.
func TestMuxConfigIsValidated(t *testing.T) {
	_, err := OpenMux(MuxConfig{Cluster: strings.Repeat("x", 256), Listen: "nowhere", MaxConns: -1, TLS: &TLS{}})
	if !errors.Is(err, paging.ErrInvalid) {
		t.Fatalf("OpenMux: got %v, want %v", err, paging.ErrInvalid)
	}
	for _, what := range []string{"ID", "256 bytes", "Resolve", "nowhere", "negative", "certificate"} {
		if !strings.Contains(err.Error(), what) {
			t.Errorf("%q is not mentioned in: %v", what, err)
		}
	}
}

// A Raft connection carries data both ways and is forgotten once closed.
func TestRaftConnections(t *testing.T) {
	forEachNetwork(t, func(t *testing.T, c *cluster) {
		acceptor, dialer := c.addNode(1, nil), c.addNode(2, nil)

		// The acceptor echoes five bytes.
		var wg sync.WaitGroup
		wg.Go(func() {
			conn, err := acceptor.mux.Accept(t.Context())
			if err != nil {
				t.Error(err)
				return
			}
			defer closeQuietly(conn)
			if _, err := io.CopyN(conn, conn, 5); err != nil {
				t.Error(err)
			}
		})

		conn, err := dialer.mux.Dial(t.Context(), acceptor.id)
		if err != nil {
			t.Fatal(err)
		}
		defer closeQuietly(conn)

		if _, err := conn.Write([]byte("hello")); err != nil {
			t.Fatal(err)
		}

		var got [5]byte
		if _, err := io.ReadFull(conn, got[:]); err != nil || string(got[:]) != "hello" {
			t.Errorf("echo: got %q, %v; want hello", got, err)
		}

		wg.Wait()
		testutil.Eventually(t, "the connection to be forgotten",
			func() bool { return acceptor.mux.Metrics().Conns == 0 })
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if _, err := acceptor.mux.Accept(ctx); !errors.Is(err, context.Canceled) {
			t.Errorf("Accept with a cancelled context: got %v, want context.Canceled", err)
		}
	})
}

// Close is idempotent, drops queued connections and fails later calls.
func TestClosedMux(t *testing.T) {
	c := newCluster(t, new(peertest.Pipes))
	closing, running := c.addNode(1, nil), c.addNode(2, nil)
	queued, err := running.mux.Dial(t.Context(), closing.id) // never accepted
	if err != nil {
		t.Fatal(err)
	}

	for range 2 {
		if err := closing.mux.Close(); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := queued.Read(make([]byte, 1)); err == nil {
		t.Error("a queued connection survived Close")
	}
	if _, err := closing.mux.Accept(t.Context()); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("accept: %v, want %v", err, paging.ErrClosed)
	}
	if _, err := closing.mux.Dial(t.Context(), running.id); !errors.Is(err, paging.ErrClosed) {
		t.Errorf("dial: %v, want %v", err, paging.ErrClosed)
	}

	if _, err := running.mux.Dial(t.Context(), closing.id); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("dial a closed node: %v, want %v", err, paging.ErrUnavailable)
	}
	if _, err := running.mux.Dial(t.Context(), ids.NodeID{77}); !errors.Is(err, paging.ErrUnavailable) {
		t.Errorf("dial an unknown node: %v, want %v", err, paging.ErrUnavailable)
	}
}

// TestRefusals dials node 1 with each kind of invalid handshake.
func TestRefusals(t *testing.T) {
	valid := hello{
		kind:     Raft,
		versions: release.Supported(),
		from:     ids.NodeID{2},
		to:       ids.NodeID{1},
		cluster:  "test",
	}

	for _, test := range []struct {
		reason  Refusal
		corrupt func(h *hello)
		want    error
	}{
		{WrongCluster, func(h *hello) { h.cluster = "another" }, paging.ErrDenied},
		{WrongCluster, func(h *hello) { h.cluster = "" }, paging.ErrDenied},
		{WrongVersion, func(h *hello) { h.versions = newerVersions() }, paging.ErrIncompatible},
		{WrongVersion, func(h *hello) { h.versions = release.Range{} }, paging.ErrIncompatible},
		{WrongNode, func(h *hello) { h.to = ids.NodeID{3} }, paging.ErrDenied},
		{WrongName, func(h *hello) { h.from = ids.NodeID{} }, paging.ErrDenied},
		{SameNode, func(h *hello) { h.from = ids.NodeID{1} }, paging.ErrDenied},
		{WrongKind, func(h *hello) { h.kind = 77 }, paging.ErrUnavailable},
	} {
		c := newCluster(t, new(peertest.Pipes))
		n := c.addNode(1, nil)
		h := valid
		test.corrupt(&h)
		conn, err := c.net.Dial(t.Context(), n.mux.Addr().String())
		if err != nil {
			t.Fatal(err)
		}

		if _, err := conn.Write(h.encode()); err != nil {
			t.Fatal(err)
		}

		reply, err := readWelcome(conn)
		if err != nil || reply.refusal != test.reason {
			t.Errorf("got welcome %+v, %v; want refusal %s", reply, err, test.reason)
		}
		if test.reason == WrongCluster && reply.node != (ids.NodeID{}) {
			t.Errorf("node %s revealed its ID to another cluster", reply.node)
		}
		if test.reason == SameNode && reply.node != n.mux.processID {
			t.Errorf("process ID %s, want %s", reply.node, n.mux.processID)
		}

		if e := (&RefusedError{Reason: reply.refusal}); !errors.Is(e, test.want) {
			t.Errorf("%s: %v, want %v", test.reason, e, test.want)
		}
		if _, err := conn.Read(make([]byte, 1)); err == nil {
			t.Errorf("%s: the connection stays open", test.reason)
		}

		testutil.Eventually(t, "the refusal to be counted",
			func() bool { return n.mux.Metrics().Refused[test.reason.String()] == 1 })
		closeQuietly(conn)
	}
}

func newerVersions() release.Range {
	return release.Range{Oldest: release.Current + 1, Newest: release.Current + 2}
}

// Dial returns the reason for which the other node refused the handshake.
func TestDialerSeesRefusals(t *testing.T) {
	c := newCluster(t, new(peertest.Pipes))
	a := c.addNode(1, nil)
	otherCluster := c.addNode(2, func(m *MuxConfig) { m.Cluster = "another" })
	newer := c.addNode(3, func(m *MuxConfig) { m.Versions = newerVersions })
	c.setAddress(ids.NodeID{4}, a.mux.Addr().String()) // node 1 now has node 4's address
	b := c.addNode(5, nil)
	var refused *RefusedError
	_, err := otherCluster.mux.Dial(t.Context(), a.id)
	if !errors.As(err, &refused) || refused.Reason != WrongCluster || !errors.Is(err, paging.ErrDenied) {
		t.Errorf("another cluster: got %v, want WrongCluster", err)
	}

	_, err = newer.mux.Dial(t.Context(), a.id)
	if !errors.As(err, &refused) || refused.Reason != WrongVersion || !errors.Is(err, paging.ErrIncompatible) {
		t.Errorf("another version: got %v, want WrongVersion", err)
	}
	_, err = b.mux.Dial(t.Context(), ids.NodeID{4})
	if !errors.As(err, &refused) || refused.Reason != WrongNode || !errors.Is(err, paging.ErrDenied) {
		t.Errorf("address reused by another node: got %v, want WrongNode", err)
	}

	testutil.Eventually(t, "the refusals to be counted", func() bool {
		got := a.mux.Metrics().Refused
		return got["wrong_cluster"] == 1 && got["wrong_version"] == 1 && got["wrong_node"] == 1
	})
}

// Connections that speak another protocol are closed without a reply and counted.
func TestForeignBytes(t *testing.T) {
	forEachNetwork(t, func(t *testing.T, c *cluster) {
		node := c.addNode(1, nil)
		reason := "malformed"
		if c.ca != nil {
			reason = "tls"
		}

		network := node.mux.cfg.Network
		rng := rand.New(rand.NewPCG(1, 2))
		random := make([]byte, 1<<16)
		for i := range random {
			random[i] = byte(rng.Uint32())
		}

		// A valid hello with one bit flipped.
		hello := (&hello{kind: Bulk, from: ids.NodeID{2}, to: node.id, cluster: "test"}).encode()
		hello[20] ^= 1

		// Random bytes, an HTTP request, the start of a Python pickle and the corrupt hello.
		inputs := [][]byte{random, []byte("GET / HTTP/1.1\r\n\r\n"), []byte("\x80\x04\x95\x10\x00\x00\x00"), hello}
		if c.ca == nil {
			// The start of a TLS handshake. A TLS listener would wait for the rest.
			inputs = append(inputs, []byte{0x16, 3, 1, 2, 0, 1})
		}

		const rounds = 20
		for range rounds {
			for _, input := range inputs {
				conn, err := network.Dial(t.Context(), node.mux.Addr().String())
				if err != nil {
					t.Fatal(err)
				}
				_, _ = conn.Write(input) // the node may close the connection first
				if got, _ := io.ReadAll(conn); len(got) != 0 && c.ca == nil {
					t.Errorf("%.20q was answered with %q, want no reply", input, got)
				}
				closeQuietly(conn)
			}
		}

		testutil.Eventually(t, "every connection to be counted", func() bool {
			return node.mux.Metrics().Refused[reason] == rounds*int64(len(inputs)) && node.mux.Metrics().Conns == 0
		})
	})
}

// An incomplete hello times out.
func TestSlowHandshake(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, new(peertest.Pipes))
		n := c.addNode(1, func(m *MuxConfig) { m.HandshakeTimeout = 3 * time.Second })
		for _, prefix := range []string{"", "kvtp", "kvtp\x02"} {
			start := time.Now()
			conn, err := c.net.Dial(t.Context(), n.mux.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			if _, err := conn.Write([]byte(prefix)); err != nil {
				t.Fatal(err)
			}

			if _, err := conn.Read(make([]byte, 1)); err == nil {
				t.Error("an incomplete hello got a response")
			}
			if took := time.Since(start); took != 3*time.Second {
				t.Errorf("%q timed out after %v, want 3s", prefix, took)
			}
			closeQuietly(conn)
		}

		synctest.Wait()
		if got := n.mux.Metrics().Refused["slow"]; got != 3 {
			t.Errorf("got %d slow refusals, want 3", got)
		}
	})
}

// The mux enforces its limits on concurrent handshakes, the Raft backlog and total connections.
func TestTooManyConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, new(peertest.Pipes))
		n := c.addNode(1, func(m *MuxConfig) { m.MaxConns = maxHandshakes + 40 })
		helloFor := func(kind Kind) []byte {
			h := hello{kind: kind, versions: release.Supported(), from: ids.NodeID{2}, to: n.id, cluster: "test"}
			return h.encode()
		}

		// dial connects to the node and sends encodedHello, unless it is nil.
		dial := func(encodedHello []byte) net.Conn {
			conn, err := c.net.Dial(t.Context(), n.mux.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { closeQuietly(conn) })
			if encodedHello != nil {
				_, _ = conn.Write(encodedHello)
			}
			return conn
		}

		// Silent connections fill the handshake limit, but do not lock out a real peer.
		for range maxHandshakes + 1 {
			dial(nil)
		}

		synctest.Wait()
		if got := n.mux.Metrics(); got.Conns != maxHandshakes || got.Refused["overloaded"] != 1 {
			t.Errorf("got %d open and %d refused connections, want %d and 1",
				got.Conns, got.Refused["overloaded"], maxHandshakes)
		}
		w, err := readWelcome(dial(helloFor(Control)))
		if err != nil || w.refusal != NotRefused {
			t.Errorf("dial while idle connections fill the handshake limit: %+v, %v; want it accepted", w, err)
		}

		// Let the silent connections time out.
		time.Sleep(n.mux.cfg.HandshakeTimeout)
		synctest.Wait()

		// Raft connections that are never accepted fill the backlog.
		raftHello := helloFor(Raft)
		for range raftBacklog {
			if w, err := readWelcome(dial(raftHello)); err != nil || w.refusal != NotRefused {
				t.Fatalf("got welcome %+v, %v; want the connection accepted", w, err)
			}
			synctest.Wait()
		}

		if w, err := readWelcome(dial(raftHello)); err != nil || w.refusal != WrongKind {
			t.Errorf("with a full Raft backlog: got %+v, %v; want WrongKind", w, err)
		}

		// Control connections fill the remaining capacity. The next one is closed without a reply.
		controlHello := helloFor(Control)
		for synctest.Wait(); n.mux.Metrics().Conns < int64(n.mux.cfg.MaxConns); synctest.Wait() {
			if w, err := readWelcome(dial(controlHello)); err != nil || w.refusal != NotRefused {
				t.Fatalf("got welcome %+v, %v; want the connection accepted", w, err)
			}
		}

		if got, err := io.ReadAll(dial(nil)); (err != nil && !errors.Is(err, io.ErrClosedPipe)) || len(got) > 0 {
			t.Errorf("over MaxConns: read %q, %v; want the connection closed without a reply", got, err)
		}
		if got := n.mux.Metrics().Refused["overloaded"]; got != 3 {
			t.Errorf("got %d overloaded refusals, want 3", got)
		}
	})
}

// The handshake encoding must never change.
func TestHelloIsStable(t *testing.T) {
	h := hello{
		kind:     Bulk,
		versions: release.Range{Oldest: 1, Newest: 2},
		from:     ids.NodeID{0xaa},
		to:       ids.NodeID{0xbb},
		cluster:  "c1",
	}

	b := h.encode()
	want := append([]byte("kvtp\x03\x02\x01\x00\x02\x00\x00\x00\x00\x00\x00\x00\xaa"), make([]byte, 15)...)
	want = append(append(want, 0xbb), make([]byte, 15)...)
	if !bytes.Equal(b[:48], want) || string(b[helloBytes:]) != "c1" {
		t.Errorf("hello encodes to %x, want %x", b, want)
	}

	w := welcome{refusal: WrongNode, versions: release.Range{Oldest: 2, Newest: 3}, node: ids.NodeID{0xcc}}
	if b := w.encode(); string(b[:17]) != "kvtw\x03\x00\x02\x00\x03\x00\x00\x00\x00\x00\x00\x00\xcc" ||
		len(b) != welcomeBytes {
		t.Errorf("the encoding of a welcome has changed to %x", b)
	}
}

// FuzzHandshake checks that the handshake decoders never panic and accept only their own magic.
func FuzzHandshake(f *testing.F) {
	f.Add(
		(&hello{
			kind: Bulk, versions: release.Supported(), from: ids.NodeID{1}, to: ids.NodeID{2}, cluster: "c",
		}).encode(),
	)
	f.Add((&welcome{versions: release.Supported(), node: ids.NodeID{2}}).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		if h, err := readHello(bytes.NewReader(b)); err == nil && !bytes.HasPrefix(b, h.encode()[:4]) {
			t.Errorf("hello %x encodes to %x", b, h.encode())
		}
		_, _ = readWelcome(bytes.NewReader(b))
	})
}
