//go:build linux && (amd64 || arm64) && !nocuda

package cuda

import (
	"os"
	"strconv"
	"testing"

	"github.com/kvtier/kvtier/gpu"
	"github.com/kvtier/kvtier/gpu/gputest"
)

// TestRealDevice runs the suite on the GPU with ordinal KVTIER_GPU. "make gpu-check" packages it.
func TestRealDevice(t *testing.T) {
	if os.Getenv("KVTIER_GPU") == "" {
		t.Skip("KVTIER_GPU is not set: the suite runs on the stub driver only")
	}

	ordinal, err := strconv.Atoi(os.Getenv("KVTIER_GPU"))
	if err != nil {
		t.Fatal(err)
	}

	open := func(t *testing.T) gpu.Device {
		d, err := Open(Config{Library: os.Getenv("KVTIER_CUDA_LIBRARY"), Ordinal: ordinal})
		if err != nil {
			t.Fatal(err)
		}
		return d
	}
	gputest.Run(t, gputest.Target{Open: open, Tolerance: 1e-4, Operations: 2000})
}
