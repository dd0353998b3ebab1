package harness

import (
	"os"
	"testing"
	"time"
)

// Processor time of a process is that of its work.
func TestProcessCPU(t *testing.T) {
	before, err := ProcessCPU(os.Getpid())
	if err != nil {
		t.Fatal(err)
	}
	own := SelfCPU()
	x := uint64(1)
	for SelfCPU()-own < 100*time.Millisecond {
		for range 1 << 20 {
			x = x*31 + 1
		}
	}
	if x == 0 {
		t.Log("kept")
	}
	after, err := ProcessCPU(os.Getpid())
	if took := after - before; err != nil || took < 80*time.Millisecond || took > 5*time.Second {
		t.Errorf("%v of work, %v (%v)", SelfCPU()-own, took, err)
	}
}
