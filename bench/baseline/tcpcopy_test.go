package baseline

import (
	"errors"
	"os"
	"testing"

	"github.com/kvtier/kvtier/bench/workload"
	"github.com/kvtier/kvtier/paging"
)

// The plain copy checks what it gets.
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
		t.Errorf("a changed byte: %v, want %v", err, paging.ErrCorrupt)
	}
	if err := c.Close(); err != nil {
		t.Error(err)
	}
}

// A report of iperf3 without a rate is no measurement.
func TestIPerfRate(t *testing.T) {
	if rate, err := parseIPerfRate([]byte(`{"end":{"sum_received":{"bits_per_second":8000}}}`), nil); rate != 1000 || err != nil {
		t.Errorf("%v bytes a second, %v", rate, err)
	}
	for _, report := range []string{"", "{}", `{"end":{},"error":"unable to connect to server"}`} {
		if rate, err := parseIPerfRate([]byte(report), nil); err == nil {
			t.Errorf("%q: %v bytes a second", report, rate)
		}
	}
	if _, err := parseIPerfRate(nil, os.ErrNotExist); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("a program that failed: %v", err)
	}
}
