package transport

import (
	"errors"
	"io"
	"os"
	"testing"
	"time"

	"github.com/kvtier/kvtier/server/peer"
)

// One read fills both buffers. Deadlines and EOF behave as with a plain Read.
func TestScatter(t *testing.T) {
	n := peer.TCP{}
	l, err := n.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	sender, err := n.Dial(t.Context(), l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer sender.Close()

	receiver, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer receiver.Close()

	s := newScatterReader(receiver)
	if s.raw == nil {
		t.Fatal("readv is not used on a TCP connection")
	}

	a := make([]byte, 6)
	b := make([]byte, 4)
	if _, err := sender.Write([]byte("framehead")); err != nil {
		t.Fatal(err)
	}

	got := 0
	for got < 6 { // the kernel may give them in pieces
		k, err := s.readInto(a[got:], b)
		if err != nil {
			t.Fatal(err)
		}
		got += k
	}

	if string(a)+string(b[:got-6]) != "framehead"[:got] {
		t.Errorf("read %q and %q, %d bytes", a, b, got)
	}
	if s.to[0] != nil || s.to[1] != nil {
		t.Error("the reader retains the buffers")
	}
	if err := receiver.SetReadDeadline(time.Unix(1, 0)); err != nil {
		t.Fatal(err)
	}

	if k, err := s.readInto(a, b); k != 0 || !errors.Is(err, os.ErrDeadlineExceeded) || !isTimeout(err) {
		t.Errorf("past the deadline: %d bytes, %v", k, err)
	}
	if err := receiver.SetReadDeadline(time.Time{}); err != nil {
		t.Fatal(err)
	}
	if err := sender.Close(); err != nil {
		t.Fatal(err)
	}

	for got < 9 {
		k, err := s.readInto(a, b)
		if err != nil {
			t.Fatal(err)
		}
		got += k
	}

	if k, err := s.readInto(a, b); k != 0 || !errors.Is(err, io.EOF) {
		t.Errorf("at the end: %d bytes, %v", k, err)
	}
}
