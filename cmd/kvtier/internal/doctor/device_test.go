package doctor

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/kvtier/kvtier/server/node/config"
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

// The fake machine has two L3 caches of 96 MiB. UncachedBytes assumes that each thread can use a
// different cache, and returns four times the total size of the caches in use.
func TestUncachedBytes(t *testing.T) {
	const cpu = "sys/devices/system/cpu/"
	files := fstest.MapFS{cpu + "cpu0/cache/index3/size": {Data: []byte("98304K\n")}}
	for i, shared := range []string{"0-1\n", "0-1\n", "2-3\n", "2-3\n"} {
		files[fmt.Sprintf("%scpu%d/cache/index3/shared_cpu_list", cpu, i)] = &fstest.MapFile{Data: []byte(shared)}
	}

	for _, test := range []struct {
		files   fstest.MapFS
		threads int
		want    int64
	}{
		{files, 1, 384 << 20},
		{files, 2, 768 << 20},
		{files, 4, 768 << 20},
		{fstest.MapFS{}, 4, 0}, // the cache size is unknown
	} {
		if got := (&Host{files: test.files}).UncachedBytes(test.threads); got != test.want {
			t.Errorf("%d threads, %d files: %d bytes, want %d", test.threads, len(test.files), got, test.want)
		}
	}
}
