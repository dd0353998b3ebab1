//go:build linux && amd64 && !nocuda

package cuda

import (
	"os"
	"os/exec"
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

// KVTIER_GPU selects the device. The stub driver only has device 0.
func TestRealDeviceNumber(t *testing.T) {
	for ordinal, wantSuccess := range map[string]bool{"0": true, "5": false} {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^TestRealDevice$/^Info$")
		cmd.Env = append(os.Environ(), "KVTIER_GPU="+ordinal, "KVTIER_CUDA_LIBRARY="+stub.path, stubPathEnv+"="+noStub)
		if out, err := cmd.CombinedOutput(); (err == nil) != wantSuccess {
			t.Errorf("KVTIER_GPU=%s: got %v, want success: %v\n%s", ordinal, err, wantSuccess, out)
		}
	}
}
