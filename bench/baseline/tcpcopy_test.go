package baseline

import (
	"bytes"
	"errors"
	"os"
	"testing"

	"github.com/kvtier/kvtier/paging"
)

// unevenCopy has pages that are not a multiple of the checksum chunk size, and a page count that
// does not divide evenly among the connections.
var unevenCopy = TCPCopyConfig{PageBytes: 100_000, Bytes: 1_000_000, Connections: 3}

func TestTCPCopyDeliversEveryByte(t *testing.T) {
	for _, useTLS := range []bool{false, true} {
		cfg := unevenCopy
		cfg.TLS = useTLS
		c, err := NewTCPCopy(t.Context(), cfg)
		if err != nil {
			t.Fatal(err)
		}

		if err := c.Run(); err != nil || !bytes.Equal(c.src, c.dst) {
			t.Errorf("TLS %v: the copy differs, error %v", useTLS, err)
		}
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	}
}

func TestTCPCopyDetectsCorruption(t *testing.T) {
	c, err := NewTCPCopy(t.Context(), unevenCopy)
	if err != nil {
		t.Fatal(err)
	}
	if err := c.Run(); err != nil {
		t.Error(err)
	}

	c.src[70_000] ^= 1
	if err := c.Run(); !errors.Is(err, paging.ErrCorrupt) {
		t.Errorf("corrupted byte: got %v, want %v", err, paging.ErrCorrupt)
	}
	if err := c.Close(); err != nil {
		t.Error(err)
	}
}

func TestIPerfRate(t *testing.T) {
	rate, err := parseIPerfRate([]byte(`{"end":{"sum_received":{"bits_per_second":8000}}}`), nil)
	if rate != 1000 || err != nil {
		t.Errorf("got %v bytes/s, error %v; want 1000", rate, err)
	}

	for _, report := range []string{"", "{}", `{"end":{},"error":"unable to connect to server"}`} {
		if rate, err := parseIPerfRate([]byte(report), nil); err == nil {
			t.Errorf("%q: got %v bytes/s, want an error", report, rate)
		}
	}

	if _, err := parseIPerfRate(nil, os.ErrNotExist); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("got %v, want the command's error", err)
	}
}
