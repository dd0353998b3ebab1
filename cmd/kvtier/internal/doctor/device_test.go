package doctor

import (
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/kvtier/kvtier/server/config"
)

// Without CUDA, "auto" falls back to host memory. It warns only if the machine has a GPU.
func TestAutoWithoutCUDA(t *testing.T) {
	t.Setenv(config.CUDALibraryEnv, filepath.Join(t.TempDir(), "none.so"))
	for level, files := range map[string]fstest.MapFS{"INFO": {}, "WARN": {"proc/driver/nvidia/version": {}}} {
		var log strings.Builder
		d, err := OpenDevice(&Host{files: files}, config.Device{Kind: config.DeviceAuto}, 1<<20,
			slog.New(slog.NewTextHandler(&log, nil)))
		if err != nil {
			t.Fatal(err)
		}

		if d.Info().Driver != config.DeviceHost || !strings.Contains(log.String(), "level="+level) {
			t.Errorf("device %s, log %q, want level %s", d.Info().Driver, log.String(), level)
		}
		if err := d.Close(); err != nil {
			t.Error(err)
		}
	}
}
