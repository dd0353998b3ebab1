package transport

import (
	"errors"
	"io"
	"os"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/cluster/peer"
)

// One read fills both buffers. Deadlines and EOF behave as with a plain Read.
func TestScatter(t *testing.T) {
	network := peer.TCP{}
	listener, err := network.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()

	sender, err := network.Dial(t.Context(), listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer sender.Close()

	receiver, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer receiver.Close()

	reader := newScatterReader(receiver)
	if reader.raw == nil {
		t.Fatal("readv is not used on a TCP connection")
	}

	// Send nine bytes: six fill the first buffer, and the rest can spill into the second.
	first := make([]byte, 6)
	second := make([]byte, 4)
	if _, err := sender.Write([]byte("framehead")); err != nil {
		t.Fatal(err)
	}

	got := 0
	for got < 6 { // the kernel may deliver the bytes in pieces
		n, err := reader.readInto(first[got:], second)
		if err != nil {
			t.Fatal(err)
		}
		got += n
	}

	if string(first)+string(second[:got-6]) != "framehead"[:got] {
		t.Errorf("read %q and %q, %d bytes; want a prefix of framehead", first, second, got)
	}
	if reader.buffers[0] != nil || reader.buffers[1] != nil {
		t.Error("the reader retains the buffers")
	}

	// An expired deadline fails the read.
	if err := receiver.SetReadDeadline(time.Unix(1, 0)); err != nil {
		t.Fatal(err)
	}

	if n, err := reader.readInto(first, second); n != 0 || !errors.Is(err, os.ErrDeadlineExceeded) || !isTimeout(err) {
		t.Errorf("past the deadline: got %d bytes, %v; want a timeout", n, err)
	}
	if err := receiver.SetReadDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	if err := sender.Close(); err != nil {
		t.Fatal(err)
	}

	// Read the remaining bytes, and then EOF.
	for got < 9 {
		n, err := reader.readInto(first, second)
		if err != nil {
			t.Fatal(err)
		}
		got += n
	}

	if n, err := reader.readInto(first, second); n != 0 || !errors.Is(err, io.EOF) {
		t.Errorf("after the sender closed: got %d bytes, %v; want EOF", n, err)
	}
}
