package harness

import (
	"os"
	"testing"
	"time"
)

func TestProcessCPU(t *testing.T) {
	before, err := ProcessCPU(os.Getpid())
	if err != nil {
		t.Fatal(err)
	}

	start := SelfCPU()
	x := uint64(1)
	for SelfCPU()-start < 100*time.Millisecond {
		for range 1 << 20 {
			x = x*31 + 1
		}
	}

	if x == 0 {
		t.Log("using x keeps the loop from being optimized away")
	}

	after, err := ProcessCPU(os.Getpid())
	if elapsed := after - before; err != nil || elapsed < 80*time.Millisecond || elapsed > 5*time.Second {
		t.Errorf("used %v of CPU, ProcessCPU reported %v (error: %v)", SelfCPU()-start, elapsed, err)
	}
}
