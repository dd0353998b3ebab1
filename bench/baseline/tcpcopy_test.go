package baseline

import (
	"errors"
	"os"
	"testing"

	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/paging"
)

func TestTCPCopyDetectsCorruption(t *testing.T) {
	c, err := NewTCPCopy(t.Context(), workload.Content{}, 100_000, 1_000_000) // neither is a multiple of a chunk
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
	if rate, err := parseIPerfRate(
		[]byte(`{"end":{"sum_received":{"bits_per_second":8000}}}`),
		nil,
	); rate != 1000 ||
		err != nil {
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
