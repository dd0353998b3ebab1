package harness

import (
	"os"
	"runtime"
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

	runtime.KeepAlive(x) // keeps the compiler from removing the loop

	after, err := ProcessCPU(os.Getpid())
	if elapsed := after - before; err != nil || elapsed < 80*time.Millisecond || elapsed > 5*time.Second {
		t.Errorf("used %v of CPU, ProcessCPU reported %v (error: %v)", SelfCPU()-start, elapsed, err)
	}
}
